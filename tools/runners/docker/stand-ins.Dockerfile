# Built by stand_ins.sh. Both compile with little optimisation, to save time.
FROM debian:bookworm-slim AS rust
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates gcc libc6-dev make
COPY rust /usr/local/rustup/toolchains/local-gnu
COPY crates.crt /
ENV PATH=/usr/local/rustup/toolchains/local-gnu/bin:$PATH CARGO_HTTP_CAINFO=/crates.crt \
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_MODULE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off

# Debian 13's nginx has upstream's structures. Its curl answers `-fsSL -o FILE URL` from a folder.
FROM debian:trixie-slim AS nginx
RUN apt-get update && apt-get install -y --no-install-recommends nginx && \
    printf '#!/bin/sh\ncp "/downloads/${4##*/}" "$3"\n' >/usr/local/bin/curl && \
    chmod +x /usr/local/bin/curl
COPY nginx_1.26.3.orig.tar.gz /downloads/nginx-1.26.3.tar.gz
COPY crates.crt /
ENV CARGO_HTTP_CAINFO=/crates.crt \
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_MODULE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off

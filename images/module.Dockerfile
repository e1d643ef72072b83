# Adds the module to an official nginx or OpenResty image, based on Debian, Ubuntu or Alpine:
#
#   docker build -f images/module.Dockerfile --build-arg BASE=nginx:stable-alpine -t nginx-gabion .
#
# The module is built inside BASE, for its exact version, C library and processor. An nginx.conf
# that replaces the image's needs: load_module /usr/lib/nginx/modules/ngx_http_gabion_module.so;
ARG BASE=nginx:stable

FROM ${BASE} AS build
RUN if command -v apk; then \
        apk add --no-cache build-base clang-dev curl linux-headers openssl-dev pcre2-dev perl \
            zlib-dev; \
    else \
        apt-get update && apt-get install -y --no-install-recommends build-essential \
            ca-certificates curl libclang-dev libpcre2-dev libssl-dev perl zlib1g-dev; \
    fi
COPY --from=rust:1-slim-bookworm /usr/local/rustup/toolchains /toolchains
COPY --from=rust:1-alpine /usr/local/rustup/toolchains /toolchains
RUN if command -v apk; then ln -s /toolchains/*-musl /rust; else ln -s /toolchains/*-gnu /rust; fi
WORKDIR /server
# OpenResty up to 1.25 insists on PCRE 1; the module uses neither version.
RUN release="$(nginx -v 2>&1 | cut -d ' ' -f 3 | tr / -)" && \
    case "$release" in \
        openresty-*) site=https://openresty.org/download ;; \
        *) site=https://nginx.org/download ;; \
    esac && \
    curl -fsSL -o /server.tar.gz "$site/$release.tar.gz" && \
    tar -xzf /server.tar.gz --strip-components=1 && \
    sed -i '/push.*--without-pcre2/d' configure && \
    ./configure --with-compat --with-threads --with-http_ssl_module --with-http_v2_module --with-stream
WORKDIR /src
COPY . .
# On musl, both the module and bindgen need dynamic linking.
ENV PATH=/rust/bin:$PATH RUSTFLAGS=-Ctarget-feature=-crt-static
RUN NGINX_BUILD_DIR="$(dirname "$(find /server -name ngx_auto_config.h)")" \
        cargo rustc --locked --profile module -p gabion-nginx --features ngx-module --lib \
        --crate-type cdylib -- -Cstrip=symbols

FROM ${BASE}
ARG MODULE=/usr/lib/nginx/modules/ngx_http_gabion_module.so
COPY --from=build /src/target/module/libgabion_nginx.so ${MODULE}
COPY --from=build /src/LICENSE /src/THIRD-PARTY-NOTICES /usr/share/doc/gabion/
# A lookup at an https URL needs CA roots, which not every BASE has.
RUN if command -v apk; then \
        apk add --no-cache ca-certificates-bundle libgcc; \
    elif [ ! -s /etc/ssl/certs/ca-certificates.crt ]; then \
        apt-get update && apt-get install -y --no-install-recommends ca-certificates && \
        rm -rf /var/lib/apt/lists/*; \
    fi && \
    conf="$(nginx -t 2>&1 | sed -n 's/.* file \(.*\) syntax is ok/\1/p')" && \
    sed -i "1i load_module ${MODULE};" "$conf" && nginx -t
# Where an nginx whose master is root keeps its state file and its generated admin token.
VOLUME /var/lib/gabion-nginx

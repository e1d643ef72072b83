# The images, without Bazel. The targets are gabiond (the default), nginx and envoy-module:
#
#   docker build --target gabiond -t localhost/gabion/gabiond:0.5.0 .
FROM rust:1-bookworm AS source
RUN apt-get update && apt-get install -y --no-install-recommends \
    git libclang-dev libpcre2-dev libssl-dev nginx-core nginx-dev python3 zlib1g-dev
WORKDIR /src
COPY . .

# The load generator of k8s-tests/kind/run.
FROM source AS build-loader
RUN cargo build --release --locked -p gabion-loader --bin gabion-loader

FROM debian:bookworm-slim AS loader
COPY images/passwd images/group /etc/
COPY --from=build-loader /src/target/release/gabion-loader /usr/bin/
USER 65532:65532
ENTRYPOINT ["/usr/bin/gabion-loader"]

FROM source AS build-envoy-module
RUN cargo build --release --locked -p gabion-envoy

FROM debian:bookworm-slim AS envoy-module
COPY --from=build-envoy-module /src/target/release/copy-module \
    /src/target/release/libgabion_envoy.so /gabion/
COPY LICENSE THIRD-PARTY-NOTICES /usr/share/doc/gabion/
USER 65532:65532
ENTRYPOINT ["/gabion/copy-module"]
CMD ["/modules"]

FROM source AS build-nginx
RUN tools/nginx-module build && python3 images/ca_roots.py target/ca-certificates.crt

FROM debian:bookworm-slim AS nginx
RUN apt-get update && apt-get install -y --no-install-recommends nginx-core
COPY images/passwd images/group /etc/
COPY images/nginx.conf /etc/nginx/
COPY images/index.html /usr/share/nginx/html/
COPY --from=build-nginx /src/target/nginx/ngx_http_gabion_module.so /usr/lib/nginx/modules/
COPY --from=build-nginx /src/target/ca-certificates.crt /etc/ssl/certs/
COPY LICENSE THIRD-PARTY-NOTICES /usr/share/doc/gabion/
# Any user may write there, because Envoy Gateway and OpenShift choose their own.
RUN install -d -m 1777 /var/lib/gabion
ENV STATE_DIRECTORY=/var/lib/gabion
VOLUME /var/lib/gabion
USER 65532:65532
STOPSIGNAL SIGQUIT
ENTRYPOINT ["/usr/sbin/nginx", "-e", "stderr"]
CMD ["-g", "daemon off;"]

FROM source AS build-gabiond
# For `gabiond --version`: the build context has no .git.
ARG GABION_COMMIT
RUN cargo build --release --locked -p gabion-server --bin gabiond && \
    python3 images/ca_roots.py target/ca-certificates.crt

FROM debian:bookworm-slim AS gabiond
COPY images/passwd images/group /etc/
COPY images/gabiond.yaml /etc/gabion/
COPY --from=build-gabiond /src/target/release/gabiond /usr/bin/
COPY --from=build-gabiond /src/target/ca-certificates.crt /etc/ssl/certs/
RUN ln -s /usr/bin/gabiond /bin/ratelimit
COPY LICENSE THIRD-PARTY-NOTICES /usr/share/doc/gabiond/
# Any user may write there, because Envoy Gateway and OpenShift choose their own.
RUN install -d -m 1777 /var/lib/gabion
ENV STATE_DIRECTORY=/var/lib/gabion
VOLUME /var/lib/gabion
USER 65532:65532
ENTRYPOINT ["/usr/bin/gabiond"]
CMD ["/etc/gabion/gabiond.yaml"]

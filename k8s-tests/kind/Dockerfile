# The images of k8s-tests/kind/run where there is no Bazel: `docker build --target IMAGE .` at the root.
FROM rust:1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends \
    git libclang-dev libpcre2-dev libssl-dev nginx-core nginx-dev python3 zlib1g-dev
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p gabion-server --bin gabiond -p gabion-loader --bin gabion-loader
RUN cargo build --release --locked -p gabion-envoy
RUN tools/nginx-module build && python3 images/ca_roots.py target/ca-certificates.crt

FROM debian:bookworm-slim AS gabiond
COPY images/passwd images/group /etc/
COPY images/gabiond.yaml /etc/gabion/
COPY --from=build /src/target/release/gabiond /usr/bin/
COPY --from=build /src/target/ca-certificates.crt /etc/ssl/certs/
RUN ln -s /usr/bin/gabiond /bin/ratelimit
USER 65532:65532
ENTRYPOINT ["/usr/bin/gabiond"]
CMD ["/etc/gabion/gabiond.yaml"]

FROM debian:bookworm-slim AS loader
COPY images/passwd images/group /etc/
COPY --from=build /src/target/release/gabion-loader /usr/bin/
USER 65532:65532
ENTRYPOINT ["/usr/bin/gabion-loader"]

FROM debian:bookworm-slim AS envoy-module
COPY --from=build /src/target/release/copy-module /src/target/release/libgabion_envoy.so /gabion/
USER 65532:65532
ENTRYPOINT ["/gabion/copy-module"]
CMD ["/modules"]

FROM debian:bookworm-slim AS nginx
RUN apt-get update && apt-get install -y --no-install-recommends nginx-core
COPY images/passwd images/group /etc/
COPY images/nginx.conf /etc/nginx/
COPY images/index.html /usr/share/nginx/html/
COPY --from=build /src/target/nginx/ngx_http_gabion_module.so /usr/lib/nginx/modules/
USER 65532:65532
STOPSIGNAL SIGQUIT
ENTRYPOINT ["/usr/sbin/nginx", "-e", "stderr"]
CMD ["-g", "daemon off;"]

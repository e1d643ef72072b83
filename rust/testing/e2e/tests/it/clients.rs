//! Limits hold through both of real Envoy's gRPC clients, whatever a request makes them send.

use std::net::SocketAddr;

use gabion_envoy_e2e::start_alone;
use gabion_testkit::RunDir;
use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::process::Process;
use gabion_testkit::raw::Connection;
use gabion_testkit::wait::wait_for;

const GABIOND: &str = "envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
dynamic_metadata: [always, reference]
limits: [{name: user, domain: edge, rate: 2r/d, descriptors: [{key: user}]}]
";

/// Tracing copies `tracestate` into each call, and `initial_metadata` copies `baggage`.
const ENVOY: &str = r#"
admin:
  address:
    socket_address:
      address: 127.0.0.1
      port_value: 0 # port: admin
static_resources:
  listeners:
  - name: edge
    address:
      socket_address:
        address: 127.0.0.1
        port_value: 0 # port: listener
    filter_chains:
    - filters:
      - name: manager
        typed_config:
          "@type": TYPE.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: edge
          max_request_headers_kb: 8192
          tracing:
            provider:
              name: envoy.tracers.opentelemetry
              typed_config:
                "@type": type.googleapis.com/envoy.config.trace.v3.OpenTelemetryConfig
                grpc_service: {envoy_grpc: {cluster_name: collector}}
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              rate_limits:
              - actions: [{request_headers: {header_name: x-user, descriptor_key: user}}]
              routes: [{match: {prefix: /}, route: {cluster: upstream}}]
          http_filters:
          - name: ratelimit
            typed_config:
              "@type": TYPE.filters.http.ratelimit.v3.RateLimit
              domain: edge
              timeout: TIMEOUT
              rate_limit_service:
                grpc_service:
                  CLIENT
                  initial_metadata:
                  - {key: baggage, value: "%REQ(baggage)%"}
                  - {key: tenant-bin, value: "\x01\x02"}
          - name: router
            typed_config: {"@type": TYPE.filters.http.router.v3.Router}
  clusters:
  - name: collector
  - name: upstream
  - name: "outbound|8081||gabion"
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": TYPE.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
    load_assignment:
      cluster_name: gabion
      endpoints:
      - lb_endpoints:
        - endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: PORT}}}
"#;

const ENVOY_GRPC: &str = "envoy_grpc: {cluster_name: 'outbound|8081||gabion'}";
/// The upstream has no hosts, so this is the status of an admitted request.
const ADMITTED: u16 = 503;

/// `algorithm` is 0 for no compression, 1 for deflate and 2 for gzip.
fn google_grpc(algorithm: u8) -> String {
    format!(
        "google_grpc: {{target_uri: '127.0.0.1:PORT', stat_prefix: rls, channel_args: {{args: {{\
         grpc.default_compression_algorithm: {{int_value: {algorithm}}}, \
         grpc.enable_http_proxy: {{int_value: 0}}}}}}}}"
    )
}

struct Pair {
    envoy: Envoy,
    gabiond: Process,
    admin: SocketAddr,
    _dir: RunDir,
}

impl Pair {
    async fn start(client: &str, timeout: &str) -> Self {
        let dir = RunDir::new("gabion-envoy-clients").unwrap();
        let gabiond = start_alone(dir.path(), GABIOND).await.unwrap();
        let ports = std::fs::read_to_string(dir.path().join("ports.json")).unwrap();
        let ports: serde_json::Value = serde_json::from_str(&ports).unwrap();
        let address = |name: &str| ports[name].as_str().unwrap().parse::<SocketAddr>().unwrap();
        let config = ENVOY
            .replace("TYPE", "type.googleapis.com/envoy.extensions")
            .replace("CLIENT", client)
            .replace("TIMEOUT", timeout)
            .replace("PORT", &address("envoy").port().to_string());
        let (program, chosen) = (envoy::find().unwrap(), [("admin", 0), ("listener", 0)]);
        let envoy = envoy::start_text(&program, dir.path(), &config, &chosen);
        Self {
            envoy: envoy.await.unwrap(),
            gabiond,
            admin: address("admin"),
            _dir: dir,
        }
    }

    /// Starts a request with these header lines.
    fn send(&self, headers: &[u8]) -> Connection {
        let start = b"GET / HTTP/1.1\r\nhost: a\r\n\
                      traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n";
        let mut connection = Connection::to(self.envoy.listener).unwrap();
        connection
            .send_raw(&[start, headers, b"\r\n\r\n"].concat())
            .unwrap();
        connection
    }

    fn status(&self, headers: &[u8]) -> u16 {
        self.send(headers).receive().unwrap().status
    }

    fn resets(&self, reason: &str) -> u64 {
        let page = Connection::to(self.admin)
            .unwrap()
            .get("/metrics")
            .unwrap()
            .body;
        let name = format!("gabion_grpc_streams_reset_total{{reason=\"{reason}\"}} ");
        let count = page.lines().find_map(|line| line.strip_prefix(&name));
        count.unwrap().parse().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_headers_compression_and_invalid_text_get_a_verdict() {
    let padded =
        |name: &str, size| format!("x-user: {name}{size}\r\n{name}: a={}", "0".repeat(size));
    let user = |byte, size| [b"x-user: ".to_vec(), vec![byte; size]].concat();
    let clients = [0, 1, 2].map(google_grpc);
    for client in clients.iter().map(String::as_str).chain([ENVOY_GRPC]) {
        let pair = Pair::start(client, "120s").await;
        for headers in [
            padded("tracestate", 17_000).into_bytes(),
            padded("tracestate", 8_000_000).into_bytes(),
            padded("baggage", 60_000).into_bytes(),
            user(b'a', 60_000),
            user(0xff, 2_000_000),
        ] {
            let statuses = [(); 3].map(|()| pair.status(&headers));
            assert_eq!(
                statuses,
                [ADMITTED, ADMITTED, 429],
                "{client} {}",
                headers.len()
            );
        }
        assert_eq!(pair.status(&user(b'b', 5_000_000)), 429, "{client}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_time_out_during_a_pause_are_counted_and_the_connection_stays() {
    for client in [ENVOY_GRPC, &google_grpc(0)] {
        let pair = Pair::start(client, "0.5s").await;
        wait_for("a denial", || pair.status(b"x-user: a") == 429);
        pair.gabiond.freeze();
        for mut connection in Vec::from_iter((0..300).map(|_| pair.send(b"x-user: a"))) {
            assert_eq!(connection.receive().unwrap().status, ADMITTED);
        }
        pair.gabiond.thaw();
        wait_for("a denial", || pair.status(b"x-user: a") == 429);
        wait_for("the count", || pair.resets("cancelled") > 0);
        assert_eq!(pair.resets("connection_error"), 0, "{client}");
    }
}

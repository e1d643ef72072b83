//! Puts a guide's Envoy blocks into a whole configuration, and runs it.

use std::net::SocketAddr;

use gabion_envoy_e2e::gabiond;
use gabion_testkit::Scratch;
use gabion_testkit::envoy::patient;
use gabion_testkit::envoy_config::{ANY_PORT, cluster, socket};
use gabion_testkit::member::{Ports, launch};
use gabion_testkit::process::{Process, without_settings};
use gabion_testkit::wait::block_on;

use crate::module::proxy::Proxy;

/// A gabiond with a guide's configuration.
pub(super) struct Gabiond {
    _process: Process,
    ports: Ports,
    _dir: Scratch,
}

impl Gabiond {
    pub(super) fn start(config: &str) -> Gabiond {
        Self::start_with(config, [])
    }

    pub(super) fn start_with<'e>(
        config: &str,
        variables: impl IntoIterator<Item = (&'e str, &'e str)>,
    ) -> Gabiond {
        let dir = Scratch::new();
        let config = config.replace("envoy_bind: 127.0.0.1:8081\n", "");
        let config = config.replace("envoy_bind: off\n", "");
        let config = config.replace("admin_bind: 127.0.0.1:9090\n", "");
        let config = config.replace("127.0.0.1:8080", "127.0.0.1:0");
        let config = format!("envoy_bind: {ANY_PORT}\nadmin_bind: {ANY_PORT}\n{config}");
        let mut command = without_settings(gabiond().unwrap());
        command.arg(dir.file("gabiond.yaml", &config));
        command.envs(variables);
        let (process, ports) = block_on(launch("gabiond", command, &dir.0.join("ports"))).unwrap();
        Gabiond {
            _process: process,
            ports,
            _dir: dir,
        }
    }

    pub(super) fn port(&self, name: &str) -> SocketAddr {
        self.ports.get(name).unwrap()
    }
}

/// Starts Envoy on a whole file, in which the upstream has port 3000 and gabiond port 8081.
pub(super) fn whole(file: &str, upstream: SocketAddr, gabiond: Option<&Gabiond>) -> Proxy {
    let service = gabiond.map_or(0, |gabiond| gabiond.port("envoy").port());
    let mut config = patient(file).replace("127.0.0.1:9090", "127.0.0.1:0");
    for (written, port) in [(10000, 0), (3000, upstream.port()), (8081, service)] {
        config = config.replace(
            &format!("port_value: {written}}}"),
            &format!("port_value: {port}}}"),
        );
    }
    config += &format!("admin: {{address: {}}}\n", socket(ANY_PORT));
    Proxy::start_with(&config, |command| _ = command.arg("--disable-hot-restart"))
}

/// A whole file's `http_filters`, without the router and without indentation.
pub(super) fn filters_of(file: &str) -> String {
    let lines = file
        .lines()
        .skip_while(|line| line.trim() != "http_filters:");
    let lines = lines.take_while(|line| line.trim() != "- name: router");
    lines.map(|line| format!("{}\n", &line[10..])).collect()
}

/// The parts of a configuration that the guides show, as YAML without indentation.
#[derive(Default)]
pub(super) struct Parts {
    /// `http_filters`, without the router.
    pub(super) filters: String,
    /// More keys of the only route. Without a `route`, it leads to the upstream.
    pub(super) route: String,
    /// More keys of the virtual host.
    pub(super) host: String,
    /// More top-level keys.
    pub(super) bootstrap: String,
}

impl Parts {
    /// Starts Envoy with the upstream as the cluster `login`, and gabiond as `gabion`.
    pub(super) fn start(&self, upstream: SocketAddr, gabiond: Option<&Gabiond>) -> Proxy {
        let indented = |text: &str, by: usize| text.replace('\n', &format!("\n{:by$}", ""));
        let mut route = self.route.clone();
        if !route.contains("route: {") {
            route += "route: {cluster: login, timeout: 0s}";
        }
        let service = gabiond.map(|gabiond| cluster("gabion", gabiond.port("envoy"), true));
        let clusters = Vec::from_iter(
            service
                .into_iter()
                .chain([cluster("login", upstream, false)]),
        );
        let config = format!(
            "{bootstrap}
admin: {{address: {any}}}
static_resources:
  clusters: {clusters}
  listeners:
  - address: {any}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          '@type': {FILTERS}.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: edge
          use_remote_address: true
          skip_xff_append: true
          {filters}
          - {{name: router, typed_config: {{'@type': {FILTERS}.http.router.v3.Router}}}}
          route_config:
            virtual_hosts:
            - name: all
              domains: ['*']
              {host}
              routes:
              - match: {{prefix: /}}
                {route}
",
            any = socket(ANY_PORT),
            bootstrap = self.bootstrap,
            clusters = serde_json::json!(clusters),
            filters = indented(&patient(&self.filters), 10),
            host = indented(&self.host, 14),
            route = indented(&route, 16),
        );
        Proxy::start_with(&config, |command| _ = command.arg("--disable-hot-restart"))
    }
}

const FILTERS: &str = "type.googleapis.com/envoy.extensions.filters";

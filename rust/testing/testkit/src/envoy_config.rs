//! Builds the parts of an Envoy configuration as JSON.

use std::net::SocketAddr;

use serde_json::{Value, json};

/// `config` as an `Any` of the type `envoy.NAME`.
pub fn typed(name: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.{name}").into();
    config
}

/// An `Address`.
pub fn socket(address: SocketAddr) -> Value {
    json!({"socket_address": {"address": address.ip(), "port_value": address.port()}})
}

/// A cluster with one endpoint.
pub fn cluster(name: &str, address: SocketAddr, is_grpc: bool) -> Value {
    const OPTIONS: &str = "extensions.upstreams.http.v3.HttpProtocolOptions";
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": socket(address)}}]}]);
    let mut cluster = json!({
        "name": name,
        "connect_timeout": "120s",
        "load_assignment": {"cluster_name": name, "endpoints": endpoints},
    });
    if is_grpc {
        let http2 = json!({"explicit_http_config": {"http2_protocol_options": {}}});
        cluster["typed_extension_protocol_options"] =
            json!({format!("envoy.{OPTIONS}"): typed(OPTIONS, http2)});
    }
    cluster
}

/// An HTTP filter whose configuration has the type `envoy.extensions.filters.http.KIND`.
pub fn filter(name: &str, kind: &str, config: Value) -> Value {
    let config = typed(&format!("extensions.filters.http.{kind}"), config);
    json!({"name": name, "typed_config": config})
}

fn module(yaml: &str) -> Value {
    let config = json!({"@type": "type.googleapis.com/google.protobuf.StringValue", "value": yaml});
    json!({
        "dynamic_module_config": {"name": "gabion_envoy"},
        "filter_name": "gabion",
        "filter_config": config,
    })
}

/// The module as an HTTP filter.
pub fn module_filter(yaml: &str) -> Value {
    filter(
        "gabion",
        "dynamic_modules.v3.DynamicModuleFilter",
        module(yaml),
    )
}

/// A route to the cluster `upstream`, with the module's settings for it unless `yaml` is empty.
pub fn route(prefix: &str, yaml: &str) -> Value {
    let action = json!({"cluster": "upstream", "timeout": "0s"});
    let mut route = json!({"match": {"prefix": prefix}, "route": action});
    if !yaml.is_empty() {
        let kind = "extensions.filters.http.dynamic_modules.v3.DynamicModuleFilterPerRoute";
        route["typed_per_filter_config"] = json!({"gabion": typed(kind, module(yaml))});
    }
    route
}

/// An HTTP listener. The router is added after `filters`, and `more` to the connection manager.
pub fn listener(
    address: SocketAddr,
    filters: &[Value],
    routes: &[Value],
    mut more: Value,
) -> Value {
    let router = filter("router", "router.v3.Router", json!({}));
    let host = json!({"name": "all", "domains": ["*"], "routes": routes});
    more["stat_prefix"] = "edge".into();
    more["http_filters"] = [filters, &[router]].concat().into();
    more["route_config"] = json!({"virtual_hosts": [host]});
    let kind = "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
    let chain = json!({"filters": [{"name": "http", "typed_config": typed(kind, more)}]});
    json!({"name": "edge", "address": socket(address), "filter_chains": [chain]})
}

/// A whole configuration, with the admin page on a port that the kernel chooses.
pub fn bootstrap(listeners: &[Value], clusters: &[Value]) -> Value {
    json!({
        "node": {"id": "edge", "cluster": "edge"},
        "admin": {"address": socket(ANY_PORT)},
        "static_resources": {"listeners": listeners, "clusters": clusters},
    })
}

/// A port of 127.0.0.1 that the kernel chooses.
pub const ANY_PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

//! The configurations of Envoy with the module, and of Envoy in front of every gabiond.

use std::net::SocketAddr;

use gabion_testkit::envoy_config::{bootstrap, cluster, filter, listener, module_filter};
use gabion_testkit::envoy_config::{route, typed};
use serde_json::{Value, json};

use super::Node;
use crate::drawn::scenario::word;

fn behind_a_proxy() -> Value {
    json!({"use_remote_address": true, "skip_xff_append": true, "stream_idle_timeout": "0s"})
}

pub(super) fn with_module(node: &Node, backend: SocketAddr) -> Value {
    let mut settings = node.settings();
    settings["domain"] = "edge".into();
    settings["bind"] = json!({"user": {"header": "x-user"}, "used": {"response_header": "x-cost"}});
    settings["hits"] = json!({"header": "x-hits"});
    settings["cost"] = json!({"response_header": "x-cost"});
    let mut for_site = route("/", "domain: site");
    for_site["match"]["headers"] = json!([{"name": "x-site", "present_match": true}]);
    let listener = listener(
        node.web,
        &[module_filter(&settings.to_string())],
        &[for_site, route("/", "")],
        behind_a_proxy(),
    );
    bootstrap(&[listener], &[cluster("upstream", backend, false)])
}

fn header(name: &str, key: &str) -> Value {
    let action = json!({"header_name": name, "descriptor_key": key, "skip_if_absent": true});
    json!({"request_headers": action})
}

fn text(key: &str, value: &str) -> Value {
    let action = json!({"descriptor_key": key, "descriptor_value": value, "default_value": "-"});
    json!({"generic_key": action})
}

/// The call before a request, and the one at its end, as the manual configures them.
fn rate_limits() -> Value {
    let request = vec![
        header("x-user", "user"),
        header(":path", "path"),
        header(":method", "method"),
        header("x-forwarded-for", "forwarded"),
        text("peer", "127.0.0.1"),
    ];
    let status = text("status", "%RESPONSE_CODE%");
    let response = [&request[..], std::slice::from_ref(&status)].concat();
    let key = json!({"key": "envoy.filters.http.ratelimit", "path": [{"key": "slot"}]});
    let slot = json!({"metadata": {"descriptor_key": "gabion_slot", "metadata_key": key}});
    let upstream = text("upstream", "%UPSTREAM_LOCAL_ADDRESS%");
    let method = header(":method", "method");
    let path = header(":path", "path");
    let used = text("used", "%DYNAMIC_METADATA(usage:used)%");
    let hits = json!({"format": "%REQ(x-hits)%"});
    let cost = json!({"format": "%RESP(x-cost)%"});
    json!([
        {"actions": request, "hits_addend": hits},
        {"actions": response, "hits_addend": hits, "apply_on_stream_done": true},
        {"actions": [status, upstream, slot, method, path, used], "apply_on_stream_done": true},
        {"actions": [slot], "hits_addend": cost, "apply_on_stream_done": true},
    ])
}

/// A descriptor's value cannot be a header of the response, so this copies the cost to metadata.
fn cost_to_metadata() -> Value {
    let target = json!({"metadata_namespace": "usage", "key": "used"});
    let rules = json!({"response_rules": [{"header": "x-cost", "on_header_present": target}]});
    let name = "envoy.filters.http.header_to_metadata";
    filter(name, "header_to_metadata.v3.Config", rules)
}

/// A listener for each gabiond, which calls only that one.
pub(super) fn with_service(gabionds: &[&Node], backend: SocketAddr) -> Value {
    let mut route = route("/", "");
    let kind = "extensions.filters.http.ratelimit.v3.RateLimitPerRoute";
    let limits = typed(kind, json!({"rate_limits": rate_limits()}));
    route["typed_per_filter_config"] = json!({"envoy.filters.http.ratelimit": limits});
    let mut listeners = Vec::new();
    let mut clusters = vec![cluster("upstream", backend, false)];
    for node in gabionds {
        let name = word(&node.member);
        let grpc = json!({"envoy_grpc": {"cluster_name": name}});
        let limit = json!({
            "domain": "edge",
            "timeout": "3600s",
            "failure_mode_deny": true,
            "rate_limit_service": {"transport_api_version": "V3", "grpc_service": grpc},
        });
        let kind = "ratelimit.v3.RateLimit";
        let filters = [
            filter("envoy.filters.http.ratelimit", kind, limit),
            cost_to_metadata(),
        ];
        let routes = std::slice::from_ref(&route);
        let mut listener = listener(node.web, &filters, routes, behind_a_proxy());
        listener["name"] = name.as_str().into();
        listeners.push(listener);
        clusters.push(cluster(&name, node.grpc, true));
    }
    let mut config = bootstrap(&listeners, &clusters);
    let flag = "envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value";
    config["layered_runtime"] = json!({"layers": [{"name": "all", "static_layer": {flag: true}}]});
    config
}

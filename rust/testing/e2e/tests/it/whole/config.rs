//! The one policy, and Envoy's configurations.

use std::net::SocketAddr;

use gabion_testkit::envoy_config::{
    ANY_PORT, bootstrap, cluster, filter, listener, module_filter, route, socket, typed,
};
use serde_json::{Value, json};

use super::ideal::{ESTIMATE, GUESSES, ONCE, SLOTS};

/// Rules that nginx declares in `stream` instead.
pub(super) const OF_STREAM: &str = "
- {name: sessions, domain: tcp, descriptors: [{key: user}], concurrency: 1000}
- {name: traffic, domain: tcp, descriptors: [{key: user}], rate: 1000000r/y, reserve: true}
";

/// A member waits for slots to be confirmed however busy the machine is.
pub(super) const TIMEOUTS: &str = "exact_timeout_min: 50ms\nexact_timeout_max: 60s\n";

/// The policy. Each `version` has another set of rules, so that a reload moves the counters.
pub(super) fn limits(version: usize) -> String {
    let failures = "pace: exact, charge: {after: response, status: [401, 499, 0]}";
    let reserve = "rate: 1000000r/y, reserve: true";
    let rules = [
        (
            "parallel",
            "task",
            format!("concurrency: {SLOTS}, pace: exact"),
        ),
        ("tokens", "task", format!("{reserve}, pace: exact")),
        (
            "billed",
            "task",
            format!("{reserve}, charge: {{after: response, status: [200]}}"),
        ),
        ("login", "login", format!("rate: 1000r/y, {failures}")),
        (
            "guess",
            "guess",
            format!("rate: 1r/d, burst: {GUESSES}, {failures}"),
        ),
        (
            "once",
            "once",
            format!("rate: {ONCE}r/y, pace: exact, ban: 1h"),
        ),
        ("slow", "slow", "rate: 20r/s, burst: 1000, delay: 0".into()),
        (&format!("filler{version}"), "filler", "rate: 1r/s".into()),
    ];
    let rule = |(name, path, options): (&str, &str, String)| {
        format!(
            "- {{name: {name}, domain: edge, match: request, descriptors: [{{key: user}}], \
             only_if: [{{path: '/{path}*'}}], {options}}}\n"
        )
    };
    format!("limits:\n{}", rules.map(rule).concat())
}

/// Routes `/task/down` to a cluster whose port is closed. `settings` gets each other prefix.
fn routes(settings: impl Fn(&str) -> Value) -> Vec<Value> {
    let routes = ["/task/down", "/task", "/"].map(|prefix| {
        let mut route = route(prefix, "");
        route["typed_per_filter_config"] = settings(prefix);
        route
    });
    let [mut down, work, other] = routes;
    down["route"]["cluster"] = "down".into();
    vec![down, work, other]
}

fn envoy(filter: Value, routes: &[Value], upstreams: [SocketAddr; 2], more: &[Value]) -> Value {
    let normalized = json!({"normalize_path": true, "merge_slashes": true});
    let listener = listener(ANY_PORT, &[filter], routes, normalized);
    let own = [
        cluster("upstream", upstreams[0], false),
        cluster("down", upstreams[1], false),
    ];
    bootstrap(&[listener], &[&own, more].concat())
}

/// Envoy with the module, whose member has these settings.
pub(super) fn with_module(member: &str, upstreams: [SocketAddr; 2]) -> Value {
    let yaml = format!(
        "domain: edge\nbind: {{user: {{header: x-user}}}}\nestimate: {ESTIMATE}\n\
         cost: {{response_header: x-tokens}}\n{TIMEOUTS}{member}"
    );
    envoy(module_filter(&yaml), &routes(|_| json!({})), upstreams, &[])
}

/// Envoy that calls these members in turn, as the guides configure it.
pub(super) fn with_service(members: [SocketAddr; 2], upstreams: [SocketAddr; 2]) -> Value {
    let header =
        |name, key| json!({"request_headers": {"header_name": name, "descriptor_key": key}});
    let text =
        |key, value| json!({"generic_key": {"descriptor_key": key, "descriptor_value": value}});
    let request = [header("x-user", "user"), header(":path", "path")];
    let status = text("status", "%RESPONSE_CODE%");
    let key = json!({"key": "envoy.filters.http.ratelimit", "path": [{"key": "slot"}]});
    let slot = json!({"metadata": {"descriptor_key": "gabion_slot", "metadata_key": key}});
    let mut upstream = text("upstream", "%UPSTREAM_LOCAL_ADDRESS%");
    upstream["generic_key"]["default_value"] = "-".into();
    let cost = json!({"format": "%RESP(x-tokens)%"});
    let settings = |prefix: &str| {
        let limits = match prefix {
            "/" => json!([
                {"actions": request},
                {"actions": [request[0], request[1], status], "apply_on_stream_done": true},
            ]),
            _ => json!([
                {"actions": request, "hits_addend": {"number": ESTIMATE}},
                {"actions": [status, upstream, slot], "apply_on_stream_done": true},
                {"actions": [slot], "hits_addend": cost, "apply_on_stream_done": true},
            ]),
        };
        let kind = "extensions.filters.http.ratelimit.v3.RateLimitPerRoute";
        json!({"envoy.filters.http.ratelimit": typed(kind, json!({"rate_limits": limits}))})
    };
    let mut service = cluster("gabion", members[0], true);
    let endpoints = members.map(|address| json!({"endpoint": {"address": socket(address)}}));
    service["load_assignment"]["endpoints"][0]["lb_endpoints"] = json!(endpoints);
    let grpc = json!({"envoy_grpc": {"cluster_name": "gabion"}});
    let limit = json!({
        "domain": "edge",
        "timeout": "120s",
        "failure_mode_deny": true,
        "rate_limit_service": {"transport_api_version": "V3", "grpc_service": grpc},
    });
    let filter = filter(
        "envoy.filters.http.ratelimit",
        "ratelimit.v3.RateLimit",
        limit,
    );
    let mut config = envoy(filter, &routes(settings), upstreams, &[service]);
    let flag = "envoy.reloadable_features.enable_formatter_for_ratelimit_action_descriptor_value";
    config["layered_runtime"] = json!({"layers": [{"name": "all", "static_layer": {flag: true}}]});
    config
}

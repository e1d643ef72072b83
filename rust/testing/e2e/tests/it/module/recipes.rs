//! The filters of `examples/envoy-module`, in a plain Envoy.

use gabion_rule::policy::yaml::{self, Node, Value as Yaml};
use gabion_testkit::envoy_config::{ANY_PORT, filter, listener, route};
use gabion_testkit::wait::avoid_midnight;
use gabion_testkit::{Scratch, envoy, port, source_root};
use serde_json::{Value, json};

use crate::module::proxy::{Backend, Proxy};

fn to_json(node: &Node) -> Value {
    match &node.value {
        Yaml::Null => Value::Null,
        Yaml::Text(text) => text.as_str().into(),
        Yaml::List(items) => items.iter().map(to_json).collect(),
        Yaml::Map(entries) => entries
            .iter()
            .map(|e| (&e.key, to_json(&e.value)))
            .collect(),
    }
}

/// The objects of a recipe, with local paths and addresses and a limit of two a day.
fn objects(name: &str, keys: &Scratch) -> Vec<Value> {
    keys.file("gossip.keys", &format!("1:{}", "ab".repeat(32)));
    keys.file("counters.secret", &"cd".repeat(16));
    let path = source_root().join("examples/envoy-module").join(name);
    let (mut text, own) = (
        std::fs::read_to_string(path).unwrap(),
        port::reserve().unwrap(),
    );
    for (from, to) in [
        ("/etc/gabion-keys", keys.0.display().to_string()),
        ("/modules", envoy::module_dir().display().to_string()),
        ("*:7946", own.to_string()),
        (
            "gabion-gossip.istio-system.svc.cluster.local:7946",
            own.to_string(),
        ),
        (
            "gabion-gossip.envoy-gateway-system.svc.cluster.local:7946",
            own.to_string(),
        ),
        ("600r/m", "2r/d".into()),
    ] {
        text = text.replace(from, &to);
    }
    text.split("---\n")
        .map(|part| to_json(&yaml::parse(name, part).unwrap()))
        .collect()
}

fn assert_limits(filter: Value) {
    avoid_midnight(120);
    let (backend, routes) = (Backend::start(), [route("/", "")]);
    let proxy = Proxy::start(&backend.behind(&[listener(ANY_PORT, &[filter], &routes, json!({}))]));
    assert_eq!([0; 3].map(|_| proxy.get("/", &[]).status), [200, 200, 429]);
}

#[test]
fn istios_filter_limits() {
    let keys = Scratch::new();
    assert_limits(
        objects("istio.yaml", &keys)[0]["spec"]["configPatches"][0]["patch"]["value"].take(),
    );
}

/// Envoy Gateway loads the module by its path, and passes `config` on as JSON text.
#[test]
fn envoy_gateways_filter_limits() {
    let keys = Scratch::new();
    let objects = objects("envoy-gateway.yaml", &keys);
    let (module, policy) = (
        &objects[0]["spec"]["dynamicModules"][0],
        &objects[2]["spec"]["dynamicModule"][0],
    );
    assert_eq!(module["name"], policy["name"]);
    let path = &module["source"]["local"]["path"];
    let kind = "type.googleapis.com/google.protobuf.StringValue";
    let config = json!({
        "dynamic_module_config": {"module": {"local": {"filename": path}}},
        "filter_name": policy["filterName"],
        "filter_config": {"@type": kind, "value": policy["config"].to_string()},
    });
    assert_limits(filter(
        "gabion",
        "dynamic_modules.v3.DynamicModuleFilter",
        config,
    ));
}

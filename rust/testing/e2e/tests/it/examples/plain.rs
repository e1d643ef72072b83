//! The harness itself, with a rule that needs nothing of the examples' policies.

use gabion_envoy_e2e::doors::{Cluster, Doors, Programs, wire};

use crate::examples::sharing::{Adapter, assert_shared, with_admin};

const RULE: &str = "limits:\n- {name: per, domain: registry, rate: 3r/d, raw_body: later, \
                    descriptors: [{key: path}, {key: peer}]}\n";

/// The same, as a directive.
const BOUND: &str = "gabion_limit_rule per path:$uri peer:$remote_addr rate=3r/d domain=registry;";

/// The registry example's files with that rule, bound explicitly.
fn plain(name: &str, text: String) -> String {
    match name {
        "rate-limit.toml" => RULE.to_owned(),
        "nginx.conf" => with_admin(&text)
            .replace("gabion_rules_file rate-limit.toml;", BOUND)
            .replace(
                "gabion_domain registry;",
                "gabion_limit per; gabion_reject_body later;",
            ),
        "gabiond.yaml" => text.replace("rules_file: rate-limit.toml\n", RULE),
        _ => text,
    }
}

#[test]
fn separate_adapters_give_the_same_responses() {
    let programs = Programs::find().unwrap();
    let doors = Doors::start(programs, "registry", Cluster::Apart, &plain).unwrap();
    for (line, status) in [
        ("GET /v2/x", 200),
        ("GET //v2/x", 200),
        ("GET /admin/../v2/x", 200),
        ("GET /%76%32/x", 429),
        ("GET /v2/y", 200),
    ] {
        assert_eq!(doors.both(line, &[]).status, status, "{line}");
    }
    assert_eq!(doors.upstream.served(), 8);
}

#[test]
fn joined_adapters_share_one_count() {
    let programs = Programs::find().unwrap();
    let doors = Doors::start(programs, "registry", Cluster::Joined, &plain).unwrap();
    let query = "domain=registry&descriptor=path=/v2/x,peer=127.0.0.1";
    assert_shared(Adapter::both(&doors), 3, query, |to| {
        wire::ask(to, "GET /v2/x", &[]).unwrap()
    });
}

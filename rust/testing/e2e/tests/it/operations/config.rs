//! The configuration files of gabiond, nginx and Envoy.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;

use gabion_testkit::envoy_config::{ANY_PORT, bootstrap, cluster, listener, typed};
use gabion_testkit::nginx::TEMP_PATHS;
use serde_json::{Value, json};

use crate::operations::cluster::{Addresses, Build};
use crate::operations::policy::{Rule, Source};

const CLUSTER: &str = "operations";
pub(crate) const TENANTS_PER_REQUEST: usize = 50;
pub(crate) const ADMIN_TOKEN: &str = "a-token-for-this-test";

/// What all members' files are made of.
pub(crate) struct Shared<'a> {
    pub(crate) rules: &'a [Rule],
    /// gabiond reports this number as a limit, so that the test sees when a reload is done.
    pub(crate) version: u32,
    pub(crate) peers: Vec<String>,
    pub(crate) collector: SocketAddr,
}

impl Shared<'_> {
    /// Newest first, so that an added rule shifts the indexes of the others.
    fn file_rules(&self) -> impl Iterator<Item = &Rule> {
        let present = self.rules.iter().rev().filter(|rule| rule.present);
        present.filter(|rule| matches!(rule.source, Source::Files | Source::OwnZone))
    }

    pub(crate) fn gabiond(&self, at: &Addresses) -> String {
        let limit = |rule: &Rule| {
            let descriptors = json!([{ "key": rule.name }]);
            let mut limit =
                json!({"name": rule.name, "domain": "edge", "descriptors": descriptors});
            for (option, value) in rule.options() {
                limit[option] = value.into();
            }
            limit
        };
        let mut limits: Vec<_> = self.file_rules().map(limit).collect();
        limits.push(limit(&Rule::yearly("version", Source::Files, self.version)));
        let mut config = json!({
            "envoy_bind": at.service,
            "admin_bind": at.admin,
            "admin_token_file": "../token",
            "response_headers": "off",
            "gossip": {"bind": at.gossip, "cluster_id": CLUSTER, "auth_key_file": "../keys"},
            "discovery": {"static": self.peers},
            "limits": limits,
        });
        // A debug build takes long to migrate a table of the default size.
        if self.rules.len() < 10_000 {
            config["storage"]["table_bytes"] = "2m".into();
        }
        config["storage"]["state_file"] = "state/counts".into();
        config["traces"] = json!({"endpoint": format!("http://{}", self.collector)});
        format!("{config:#}")
    }

    pub(crate) fn nginx(&self, build: &Build, at: &Addresses) -> String {
        let (mut http, mut locations) = (String::new(), String::new());
        for rule in self.file_rules() {
            let name = &rule.name;
            let mut words = rule.options();
            if rule.source == Source::OwnZone {
                let _ = writeln!(http, "gabion_limit_zone zone={name}:1m;");
                words.push(("zone", name.clone()));
            }
            let words = Vec::from_iter(words.iter().map(|(key, value)| format!("{key}={value}")));
            let words = words.join(" ");
            let _ = writeln!(
                http,
                "gabion_limit_rule {name} {name}:$arg_k domain=edge {words};"
            );
            let _ = writeln!(
                locations,
                "location = /{name} {{ gabion_limit {name}; empty_gif; }}"
            );
        }
        http += "gabion_state_file state/counts; gabion_limit_req_status 429;
            gabion_limit_req_log_level info;\n";
        locations += "location /admin/ { gabion_admin token_file=../token; }
            location = /readyz { gabion_status ready; }\n";
        let is_zone = |rule: &&Rule| rule.present && rule.source == Source::LimitReq;
        for rule in self.rules.iter().filter(is_zone) {
            let name = &rule.name;
            let rate = rule.hits;
            let burst = rule.limit() - 1;
            let _ = writeln!(
                http,
                "gabion_limit_req_zone $arg_k zone={name}:1m rate={rate}r/m;"
            );
            for (path, burst) in [(name.as_str(), burst), ("unused", 6_000)] {
                let limit = format!("gabion_limit_req zone={name} burst={burst} nodelay;");
                let _ = writeln!(locations, "location = /{path} {{ {limit} empty_gif; }}");
            }
        }
        // `user` keeps the workers of a root master able to write the state file. For any other
        // user, nginx ignores it.
        format!(
            "load_module \"{module}\";
            daemon off; user root; worker_processes 2; pid nginx.pid; error_log stderr notice;
            events {{}}
            http {{
                access_log off; {TEMP_PATHS}
                gabion_limit_zone zone=main:1m; gabion_headers on; gabion_log_level info;
                gabion_gossip_bind {gossip}; gabion_gossip_cluster {CLUSTER};
                gabion_auth_key_file ../keys; gabion_peers {peers};
                {http}
                server {{
                    listen {service};
                    {locations}
                    location / {{ empty_gif; }}
                }}
            }}\n",
            module = build.module.display(),
            gossip = at.gossip,
            peers = self.peers.join(" "),
            service = at.service,
        )
    }
}

fn envoy_route(name: &str, domain: &str, key: &str, refunds: bool) -> Value {
    let descriptor = |n| {
        let header = json!({"header_name": format!("x-value-{n}"), "descriptor_key": key});
        let mut descriptor = json!({"actions": [{"request_headers": header}]});
        if refunds {
            descriptor["hits_addend"] = json!({"number": 1, "is_negative_hits": true});
        }
        descriptor
    };
    let most = if key == "tenant" {
        TENANTS_PER_REQUEST
    } else {
        1
    };
    let descriptors = Value::from_iter((0..most).map(descriptor));
    let limits = json!({"domain": domain, "rate_limits": descriptors});
    let limits = typed(
        "extensions.filters.http.ratelimit.v3.RateLimitPerRoute",
        limits,
    );
    let suffix = if refunds { "/refund" } else { "" };
    json!({
        "match": {"path": format!("/{name}/{domain}/{key}{suffix}")},
        "route": {"cluster": "upstream", "timeout": "0s"},
        "typed_per_filter_config": {name: limits},
    })
}

/// One rate-limit filter for each gabiond, so that the path `/MEMBER/DOMAIN/KEY` chooses which one
/// is asked. Each header `x-value-N` makes a descriptor, and a path that ends in `/refund`
/// gives a hit back.
pub(crate) fn envoy(
    rules: &[Rule],
    members: &[(&str, SocketAddr)],
    upstream: SocketAddr,
    collector: SocketAddr,
) -> String {
    let grpc = |name: &str| json!({"envoy_grpc": {"cluster_name": name}});
    let keys = BTreeSet::from_iter(rules.iter().map(|r| (&r.domain, r.descriptor_key())));
    let mut clusters = vec![
        cluster("upstream", upstream, false),
        cluster("collector", collector, true),
    ];
    let (mut filters, mut routes) = (Vec::new(), Vec::new());
    for &(name, address) in members {
        clusters.push(cluster(name, address, true));
        let filter = json!({
            "domain": "edge",
            "timeout": "120s",
            "enable_x_ratelimit_headers": "DRAFT_VERSION_03",
            "rate_limit_service": {"transport_api_version": "V3", "grpc_service": grpc(name)},
        });
        let filter = typed("extensions.filters.http.ratelimit.v3.RateLimit", filter);
        filters.push(json!({"name": name, "typed_config": filter, "disabled": true}));
        for (domain, key) in &keys {
            routes.extend([false, true].map(|refunds| envoy_route(name, domain, key, refunds)));
        }
    }
    let tracer = json!({"service_name": "edge", "grpc_service": grpc("collector")});
    let tracer = typed("config.trace.v3.OpenTelemetryConfig", tracer);
    let tracing = json!({"tracing": {
        "random_sampling": {"value": 2},
        "provider": {"name": "envoy.tracers.opentelemetry", "typed_config": tracer},
    }});
    let listener = listener(ANY_PORT, &filters, &routes, tracing);
    format!("{:#}", bootstrap(&[listener], &clusters))
}

//! The filters that limit an ordinary site in Envoy, and the processes behind them.

use std::net::SocketAddr;
use std::path::Path;

use gabion_testkit::RunDir;
use gabion_testkit::envoy_config::{ANY_PORT, filter, module_filter};
use gabion_testkit::member::{Member, config_text, free_udp_ports, module_text};
use gabion_testkit::process::Process;
use serde_json::{Value, json};

use crate::BenchError;
use crate::served::ratio::one_rule;
use crate::served::{single, versus};
use crate::site::{USER_HEADER, USERS};
use crate::system::Core;

/// The parts of a variant that depend on its limiter.
#[derive(Default)]
pub(super) struct Limiter {
    pub(super) filter: Option<Value>,
    pub(super) service: Option<SocketAddr>,
    /// The end of the name of the statistic that counts its verdicts.
    pub(super) verdicts: Option<&'static str>,
    pub(super) others: Vec<Process>,
}

fn header(name: &str, key: &str) -> Value {
    json!({"request_headers": {"header_name": name, "descriptor_key": key}})
}

/// A descriptor for each of the site's rules. `address` is the action that gives the client.
fn descriptors(address: &Value) -> Value {
    let path = json!({"name": ":path", "string_match": {"prefix": "/login"}});
    let login = json!({"header_value_match": {"descriptor_value": "login", "headers": [path]}});
    json!([
        {"actions": [header(USER_HEADER, "key")]},
        {"actions": [address]},
        {"actions": [login, address]},
    ])
}

impl Limiter {
    /// Envoy's own filter, which has no plans. `headers` is its `enable_x_ratelimit_headers`.
    pub(super) fn local(headers: &str) -> Limiter {
        let always = json!({"default_value": {"numerator": 100}});
        let bucket = json!({"max_tokens": 4_000_000_000u32, "fill_interval": "3600s"});
        let address = json!({"key": "remote_address"});
        let login = json!({"key": "header_match", "value": "login"});
        let buckets = [
            json!([{"key": "key"}]),
            json!([address]),
            json!([login, address]),
        ]
        .map(|entries| json!({"entries": entries, "token_bucket": bucket}));
        let settings = json!({
            "stat_prefix": "local", "filter_enabled": always, "filter_enforced": always,
            "token_bucket": bucket, "always_consume_default_token_bucket": false,
            "descriptors": buckets, "max_dynamic_descriptors": USERS,
            "enable_x_ratelimit_headers": headers,
            "rate_limits": descriptors(&json!({"remote_address": {}})),
        });
        Limiter {
            filter: Some(filter(
                "local",
                "local_ratelimit.v3.LocalRateLimit",
                settings,
            )),
            verdicts: Some("http_local_rate_limit.ok"),
            ..Limiter::default()
        }
    }

    pub(super) fn module(config: &str) -> Limiter {
        let yaml = format!("bind: {{key: {{header: {USER_HEADER}}}}}\n{config}");
        Limiter {
            filter: Some(module_filter(&yaml)),
            verdicts: Some("gabion_requests.decision.allowed"),
            ..Limiter::default()
        }
    }

    pub(super) fn module_off() -> Limiter {
        Limiter {
            verdicts: None,
            ..Limiter::module(&format!("domain: off\n{}", one_rule()))
        }
    }

    /// The module in a cluster with two gabiond.
    pub(super) async fn module_with_peers(
        gabiond: &Path,
        dir: &RunDir,
        policy: &str,
    ) -> Result<Limiter, BenchError> {
        let gossip = free_udp_ports(3)?;
        let mut limiter = Limiter::module(&module_text(policy, ANY_PORT, 2, &gossip));
        for at in 0..2 {
            let name = format!("peer-{at}");
            let file = dir.path().join(format!("{name}.yaml"));
            std::fs::write(&file, config_text(policy, "peer", at, &gossip))?;
            let mut command = Core::Server.command(gabiond)?;
            command.arg(file);
            let peer = Member::launch(&name, command, dir.path()).await?;
            limiter.others.push(peer.process);
        }
        Ok(limiter)
    }

    /// It gets one descriptor with all attributes.
    pub(super) async fn gabiond(
        gabiond: &Path,
        dir: &RunDir,
        policy: &str,
    ) -> Result<Limiter, BenchError> {
        let config = format!("response_headers: off\n{policy}");
        let member = single(Core::Server.command(gabiond)?, dir, "gabiond", &config).await?;
        let peer = "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%";
        let limits = json!([{"actions": [
            header(USER_HEADER, "key"),
            header(":path", "path"),
            header("x-forwarded-for", "forwarded"),
            {"generic_key": {"descriptor_key": "peer", "descriptor_value": peer}},
        ]}]);
        Ok(Limiter::remote(member.envoy, vec![member.process], &limits))
    }

    /// envoyproxy/ratelimit, whose one rule counts both users and addresses.
    pub(super) async fn reference(
        programs: &versus::Programs,
        dir: &RunDir,
    ) -> Result<Limiter, BenchError> {
        let (processes, service) = versus::start(programs, dir, &[]).await?;
        let limits = descriptors(&header("x-forwarded-for", "key"));
        Ok(Limiter::remote(service, processes.into(), &limits))
    }

    fn remote(service: SocketAddr, others: Vec<Process>, rate_limits: &Value) -> Limiter {
        let grpc = json!({"envoy_grpc": {"cluster_name": "service"}});
        let settings = json!({
            "domain": "bench", "timeout": "120s", "rate_limits": rate_limits,
            "rate_limit_service": {"transport_api_version": "V3", "grpc_service": grpc},
        });
        Limiter {
            filter: Some(filter("remote", "ratelimit.v3.RateLimit", settings)),
            service: Some(service),
            verdicts: Some("ratelimit.ok"),
            others,
        }
    }
}

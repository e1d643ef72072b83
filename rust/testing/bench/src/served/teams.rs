//! What it costs to change one of a gateway's many policies. Each is a filter that only its own
//! route enables, as in Envoy Gateway, so Envoy makes all of them again at each update.
//!
//! A second Envoy gets the same updates without the module: there, each policy is only the text of
//! a filter that sets a header. The two take turns.

use std::time::Duration;

use gabion_testkit::envoy::Envoy;
use gabion_testkit::envoy_config::{self as config, ANY_PORT};
use gabion_testkit::raw::Connection;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::{RunDir, procfs};
use serde_json::{Value, json};

use super::lds;
use crate::BenchError;
use crate::report::{Bar, Figure, median};

const TEAMS: u64 = 1_000;
const UPDATES: u64 = 7;
const DRAIN_S: u64 = 1;
/// Long enough for an update and its drain. The two Envoys then do the same periodic work too.
const UPDATE_TIME: Duration = Duration::from_secs(10);
const ADDED_SECONDS_MAX: f64 = 0.5;
const LIMIT_HEADER: &str = "x-ratelimit-limit";

/// Only the first team changes its limit.
fn limit(team: u64, update: u64) -> u64 {
    if team == 0 { 1_000 + update } else { 1_000 }
}

fn policy(team: u64, limit: u64) -> String {
    let limits =
        [("day", limit), ("tight", 2 * limit), ("loose", 3 * limit)].map(|(name, rate)| {
            let descriptors = [json!({"key": "user"})];
            let domain = format!("team{team}");
            let rate = format!("{rate}r/d");
            json!({"name": name, "domain": domain, "descriptors": descriptors, "rate": rate})
        });
    let bind = json!({"user": {"header": "x-user"}});
    json!({"bind": bind, "response_headers": "always", "limits": limits}).to_string()
}

fn filter_without_module(policy: &str, limit: u64) -> Value {
    let headers = [("x-policy", policy), (LIMIT_HEADER, &limit.to_string())]
        .map(|(key, value)| json!({"append": {"header": {"key": key, "value": value}}}));
    let settings = json!({"mutations": {"response_mutations": headers}});
    config::filter("", "header_mutation.v3.HeaderMutation", settings)
}

fn listener(has_module: bool, update: u64) -> Value {
    let enabled = config::typed("config.route.v3.FilterConfig", json!({"config": {}}));
    let mut filters = Vec::new();
    let mut routes = Vec::new();
    for team in 0..TEAMS {
        let name = format!("policy{team}");
        let limit = limit(team, update);
        let policy = policy(team, limit);
        let mut filter = if has_module {
            config::module_filter(&policy)
        } else {
            filter_without_module(&policy, limit)
        };
        filter["name"] = name.clone().into();
        filter["disabled"] = true.into();
        filters.push(filter);
        let mut route = config::route(&format!("/{team}/"), "");
        route["typed_per_filter_config"] = json!({name: enabled});
        routes.push(route);
    }
    config::listener(ANY_PORT, &filters, &routes, json!({}))
}

/// CPU seconds of Envoy's process.
struct Costs {
    /// The update with its drain.
    update: f64,
    /// The first request of every team after that.
    requests: f64,
}

struct Gateway {
    has_module: bool,
    envoy: Envoy,
    dir: RunDir,
}

impl Gateway {
    async fn start(has_module: bool, upstream: &Upstream) -> Result<Gateway, BenchError> {
        let dir = RunDir::new("gabion-teams")?;
        lds::write(&dir, listener(has_module, 0))?;
        let gateway = Gateway {
            has_module,
            envoy: lds::start(&dir, upstream, DRAIN_S).await?,
            dir,
        };
        gateway.check_limits(0)?;
        Ok(gateway)
    }

    /// Sends a request for each team, whose response must name the team's current limit.
    fn check_limits(&self, update: u64) -> Result<(), BenchError> {
        let mut connection = Connection::to(self.envoy.listener)?;
        for team in 0..TEAMS {
            let response = connection.request(&format!("GET /{team}/"), "x-user: ann\r\n")?;
            let named = response.header(LIMIT_HEADER).unwrap_or_default();
            if named.split(',').next() != Some(&limit(team, update).to_string()) {
                let text = format!("team {team} has the limit `{named}` after update {update}");
                return Err(BenchError::Void(text));
            }
        }
        Ok(())
    }

    fn cpu_seconds(&self) -> f64 {
        procfs::cpu_ticks(self.envoy.process.id()).map_or(f64::NAN, |ticks| ticks as f64 / 100.0)
    }

    async fn update(&self, update: u64) -> Result<Costs, BenchError> {
        let before = self.cpu_seconds();
        lds::write(&self.dir, listener(self.has_module, update))?;
        tokio::time::sleep(UPDATE_TIME).await;
        lds::wait_for_updates(self.envoy.admin, update).await?;
        let updated = self.cpu_seconds();
        self.check_limits(update)?;
        Ok(Costs {
            update: updated - before,
            requests: self.cpu_seconds() - updated,
        })
    }
}

pub(super) async fn measure() -> Result<Vec<Figure>, BenchError> {
    let upstream = Upstream::start().await?;
    let plain = Gateway::start(false, &upstream).await?;
    let limited = Gateway::start(true, &upstream).await?;
    let mut without = Vec::new();
    let mut with = Vec::new();
    for update in 1..=UPDATES {
        without.push(plain.update(update).await?);
        with.push(limited.update(update).await?);
    }
    let mut figures = Vec::new();
    figures.extend(compare(
        &format!("an update of one policy among {TEAMS}"),
        [&without, &with].map(|all| median(all.iter().map(|costs| costs.update))),
        Some(Bar::AtMost(ADDED_SECONDS_MAX)),
    ));
    figures.extend(compare(
        "the next request of every team",
        [&without, &with].map(|all| median(all.iter().map(|costs| costs.requests))),
        None,
    ));
    Ok(figures)
}

fn compare(name: &str, [without, with]: [f64; 2], target: Option<Bar>) -> [Figure; 2] {
    let added = format!("{name}: added by the module");
    [
        Figure::stated(format!("{name}: CPU without the module"), without, "s"),
        Figure::new(added, with - without, "s", target),
    ]
}

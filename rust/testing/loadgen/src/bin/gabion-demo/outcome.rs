//! Checks the demo's results and formats them as a table or JSON.
//!
//! The bound on over-admission comes from the rule and the replication lag measured beforehand,
//! never from the results of the load itself.

use gabion_loader::report::{Report, Summary};
use serde::Serialize;

use crate::cluster::{LIMIT, MEMBERS};
use crate::measure::{Load, RATE_PER_S};

/// The default error budget: the percentage of the limit that may go unreplicated.
const ERROR_BUDGET_PCT: u64 = 1;
/// Of the limit, at least this much must be admitted, in percent.
const MIN_ADMITTED_PCT: u64 = 99;
/// A lag widens the bound only up to this, and a longer median lag fails the demo. A single slow
/// hit does not, because a busy machine can stall every process for this long.
const MAX_LAG_US: f64 = 100_000.0;

/// The results of one target.
#[derive(Clone, Debug, Serialize)]
struct TargetResult {
    name: &'static str,
    offered: u64,
    admitted: u64,
    /// Requests that reached its upstream, if it has one.
    served: Option<u64>,
    errors: u64,
    unsent: u64,
    p50_us: f64,
    p99_us: f64,
}

impl TargetResult {
    fn new(name: &'static str, report: &Report, served: Option<u64>) -> TargetResult {
        TargetResult {
            name,
            offered: report.offered,
            admitted: report.admitted,
            served,
            errors: report.error_count,
            unsent: report.unsent,
            p50_us: report.latency.p50_us,
            p99_us: report.latency.p99_us,
        }
    }
}

/// The figures of one run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Outcome {
    offered: u64,
    admitted: u64,
    limit: u64,
    over_admitted: u64,
    over_admitted_pct: f64,
    bound: u64,
    /// The median latency of a direct call to gabiond.
    p50_us: f64,
    p99_us: f64,
    gossip_bytes_per_s: f64,
    convergence_p50_us: f64,
    convergence_max_us: f64,
    doors: [TargetResult; 4],
    members: usize,
}

impl Outcome {
    pub(crate) fn new(load: &Load, replication: &Summary) -> Outcome {
        let doors = [
            TargetResult::new("nginx", &load.nginx, Some(load.served.nginx)),
            TargetResult::new("Envoy", &load.envoy, Some(load.served.envoy)),
            TargetResult::new("gabiond", &load.direct, None),
            TargetResult::new("module", &load.module, Some(load.served.module)),
        ];
        let admitted = doors.iter().map(|target| target.admitted).sum::<u64>();
        let over_admitted = admitted.saturating_sub(LIMIT);
        Outcome {
            offered: doors.iter().map(|target| target.offered).sum(),
            admitted,
            limit: LIMIT,
            over_admitted,
            over_admitted_pct: round2(over_admitted as f64 * 100.0 / LIMIT as f64),
            bound: bound(replication),
            p50_us: load.direct.latency.p50_us,
            p99_us: load.direct.latency.p99_us,
            gossip_bytes_per_s: load.gossip_bytes_per_s.round(),
            convergence_p50_us: replication.p50_us,
            convergence_max_us: replication.max_us,
            doors,
            members: MEMBERS,
        }
    }

    pub(crate) fn json(&self) -> String {
        // a struct of numbers always has a JSON form
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }

    pub(crate) fn table(&self) -> String {
        let ms = |us: f64| format!("{:.2} ms", us / 1_000.0);
        let mut table =
            String::from("target      offered  admitted  rejected       p50       p99\n");
        for target in &self.doors {
            table.push_str(&format!(
                "{:<10}{:>9}{:>10}{:>10}{:>10}{:>10}\n",
                target.name,
                target.offered,
                target.admitted,
                target
                    .offered
                    .saturating_sub(target.admitted + target.errors + target.unsent),
                ms(target.p50_us),
                ms(target.p99_us)
            ));
        }
        table.push_str(&format!(
            "{:<10}{:>9}{:>10}\n\n",
            "together", self.offered, self.admitted
        ));
        let rows = [
            (
                "limit",
                format!(
                    "{} per minute, over all {} members",
                    self.limit, self.members
                ),
            ),
            (
                "over-admitted",
                format!(
                    "{} = {} % (bound {}: {ERROR_BUDGET_PCT} % error budget, plus hits during \
                     replication)",
                    self.over_admitted, self.over_admitted_pct, self.bound
                ),
            ),
            (
                "errors, unsent",
                format!("{}, {}", self.errors(), self.unsent()),
            ),
            (
                "convergence",
                format!(
                    "one hit seen by the others: p50 {}  max {}",
                    ms(self.convergence_p50_us),
                    ms(self.convergence_max_us)
                ),
            ),
            (
                "gossip",
                format!("{:.0} bytes/s from all members", self.gossip_bytes_per_s),
            ),
        ];
        table.extend(
            rows.iter()
                .map(|(name, value)| format!("{name:<16}{value}\n")),
        );
        table
    }

    fn errors(&self) -> u64 {
        self.doors.iter().map(|target| target.errors).sum()
    }

    fn unsent(&self) -> u64 {
        self.doors.iter().map(|target| target.unsent).sum()
    }

    /// A message for each check that failed.
    pub(crate) fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        if self.over_admitted > self.bound {
            failures.push(format!(
                "the limit did not hold: {} admitted, {} allowed and a bound of {} more",
                self.admitted, self.limit, self.bound
            ));
        }
        if self.admitted * 100 < self.limit * MIN_ADMITTED_PCT {
            failures.push(format!(
                "only {} of {} were admitted: less than {MIN_ADMITTED_PCT} %",
                self.admitted, self.limit
            ));
        }
        if self.convergence_p50_us > MAX_LAG_US {
            failures.push(format!(
                "the median hit took {} us to replicate",
                self.convergence_p50_us
            ));
        }
        if self.errors() + self.unsent() > 0 {
            failures.push(format!(
                "{} errors, {} unsent requests",
                self.errors(),
                self.unsent()
            ));
        }
        for target in &self.doors {
            if let Some(served) = target.served.filter(|served| *served != target.admitted) {
                failures.push(format!(
                    "the upstream behind {} served {served}, {} were admitted",
                    target.name, target.admitted
                ));
            }
            if target.admitted == 0 {
                failures.push(format!("{} admitted nothing: not one limit", target.name));
            }
        }
        failures
    }
}

/// The allowed excess: the error budget (1% of the limit, and at least one hit per member), plus
/// the requests that arrive while the last update is in flight.
fn bound(replication: &Summary) -> u64 {
    let budget = (LIMIT * ERROR_BUDGET_PCT / 100).max(MEMBERS as u64);
    let in_flight = RATE_PER_S * replication.max_us.min(MAX_LAG_US) / 1e6;
    budget + ceil(in_flight)
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // small and not negative
fn ceil(value: f64) -> u64 {
    value.ceil() as u64
}

fn round2(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Served;

    fn outcome(nginx: u64, envoy: u64, direct: u64) -> Outcome {
        let report = |admitted| Report {
            offered: 800,
            admitted,
            ..Report::default()
        };
        let load = Load {
            nginx: report(nginx),
            envoy: report(envoy),
            direct: report(direct - 100),
            module: report(100),
            served: Served {
                envoy,
                nginx,
                module: 100,
            },
            gossip_bytes_per_s: 1.0,
        };
        Outcome::new(
            &load,
            &Summary {
                max_us: 4_000.0,
                ..Summary::default()
            },
        )
    }

    #[test]
    fn the_bound_is_the_budget_and_what_arrives_meanwhile() {
        // 1 % of 600, and 240/s for 4 ms rounded up
        assert_eq!(outcome(200, 200, 200).bound, 6 + 1);
        let broken = Summary {
            max_us: 9e9,
            ..Summary::default()
        };
        assert_eq!(bound(&broken), 6 + 24);
    }

    #[test]
    fn a_limit_that_did_not_hold_or_was_not_used_is_a_failure() {
        assert!(outcome(200, 200, 200).failures().is_empty());
        assert!(outcome(207, 200, 200).failures().is_empty());
        assert!(outcome(208, 200, 200).failures()[0].contains("did not hold"));
        assert!(outcome(194, 200, 200).failures().is_empty());
        assert!(outcome(193, 200, 200).failures()[0].contains("only 593"));
        let mut lost = outcome(200, 200, 200);
        lost.doors[2].errors = 1;
        assert_eq!(lost.failures().len(), 1);
        assert_eq!(outcome(206, 200, 200).over_admitted_pct, 1.0);
    }

    #[test]
    fn slow_gossip_is_a_failure_but_one_slow_hit_is_not() {
        let mut slow = outcome(200, 200, 200);
        slow.convergence_max_us = 2.0 * MAX_LAG_US;
        assert!(slow.failures().is_empty());
        slow.convergence_p50_us = 2.0 * MAX_LAG_US;
        assert!(slow.failures()[0].contains("to replicate"));
    }

    #[test]
    fn a_target_that_admits_nothing_or_leaks_is_a_failure() {
        assert!(outcome(0, 300, 300).failures()[0].contains("nginx admitted nothing"));
        let mut leaky = outcome(200, 200, 200);
        leaky.doors[1].served = Some(201);
        assert!(leaky.failures()[0].contains("behind Envoy"));
    }

    #[test]
    fn the_json_has_the_promised_keys() {
        let json: serde_json::Value = serde_json::from_str(&outcome(200, 200, 200).json()).unwrap();
        for key in [
            "offered",
            "admitted",
            "limit",
            "over_admitted",
            "over_admitted_pct",
            "p50_us",
            "p99_us",
            "gossip_bytes_per_s",
            "members",
        ] {
            assert!(json[key].is_number(), "{key}");
        }
        assert_eq!(json["doors"][0]["name"], "nginx");
    }
}

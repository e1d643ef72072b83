//! Replication benchmarks: reads scenarios as JSON and writes figures as JSON.
//!
//! Most scenarios run the production table, pump and node in the simulator's virtual time, so their
//! figures do not depend on the host. The others use loopback sockets. Scenario fields have no
//! defaults.

mod curves;
mod exact;
mod fanout;
mod full_mesh;
mod regions;
mod rollouts;
mod scale;
mod setup;
mod skew;
mod state_file;
mod worlds;

use std::path::{Path, PathBuf};

use gabion_rule::Pace;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::BenchError;
use crate::core::mesh;
use crate::limits::CLUSTER_LOADS;
use crate::report::{Figure, Report};
use crate::served::{ServedOptions, cluster, gossip_cost};

/// The scenarios that check the performance targets.
const STANDARD: &str = include_str!("../../scenarios/gossip.json");

/// Benchmarks that take no parameters. They run with the standard scenarios.
const FIXED: [&str; 8] = [
    "exact",
    "regions",
    "state_file",
    "oracle",
    "catch_up",
    "replacements",
    "year",
    "cost",
];

/// One measurement. Delays are one-way.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum Scenario {
    /// How much of a burst across all members is admitted. Simulated.
    Burst {
        /// Members.
        members: usize,
        /// Hits per window.
        limit: u32,
        /// The pacing mode.
        pace: PaceWord,
        /// How many times the limit is offered.
        offered: u64,
        /// Duration of the burst.
        length_ms: u64,
        /// One-way delay of every link.
        delay_us: u64,
        /// How many seeds; the worst one counts.
        seeds: u64,
        /// The maximum admitted, in percent of the limit.
        most_percent: Option<f64>,
    },
    /// How long a hit on a shared hot row takes to reach all members. Simulated.
    HotRow {
        /// Members.
        members: usize,
        /// One-way delay of every link.
        delay_us: u64,
        /// Hits whose lag is measured.
        hits: usize,
        /// The target for the 99th percentile.
        p99_most_ms: f64,
    },
    /// Whether all members converge under packet loss, for every seed. Simulated.
    Loss {
        /// Members.
        members: usize,
        /// Percentage of datagrams lost.
        percent: u32,
        /// How many seeds.
        seeds: u64,
        /// Duration of the load.
        load_s: u64,
    },
    /// New keys at one member: time to replicate them, and idle traffic afterwards. Simulated.
    NewKeys {
        /// Members.
        members: usize,
        /// Keys.
        keys: u32,
        /// One-way delay of every link.
        delay_us: u64,
        /// The target for replication time, from the last request.
        most_ms: u64,
        /// The target for idle bytes per second, per link and direction.
        idle_most_bytes_per_s: f64,
    },
    /// A partition heals while many rows are live. Simulated.
    Heal {
        /// Members; the last one is cut off.
        members: usize,
        /// Live rows that all members hold.
        rows: u32,
        /// Rows that change on each side of the partition.
        changed: u32,
        /// One-way delay of every link.
        delay_us: u64,
        /// The target for convergence time, from the end of the partition.
        most_ms: u64,
    },
    /// Replication lag and its cost in traffic. Simulated.
    Converge {
        /// Members.
        members: usize,
        /// Hits per hour. Under a low limit each hit is urgent; under a high one, hits are batched.
        limit: u32,
        /// One-way delay of every link.
        delay_us: u64,
        /// Percentage of datagrams lost.
        loss_percent: u32,
        /// Hits whose lag is measured.
        hits: usize,
        /// Interval between those hits.
        every_ms: u64,
    },
    /// An hourly limit in a partitioned cluster. Simulated.
    Cut {
        /// Members.
        members: usize,
        /// The number of partitions.
        parts: usize,
        /// Hits per hour.
        limit: u32,
        /// How many times the limit is offered, within 10 s.
        offered: u64,
        /// One-way delay of every link.
        delay_us: u64,
    },
    /// Accuracy and traffic for an error budget, at twice an hourly limit. Simulated.
    Budget {
        /// Members.
        members: usize,
        /// Hits per hour.
        limit: u32,
        /// The error budget, parts per million.
        budget_ppm: u32,
        /// Duration of the load.
        length_s: u64,
        /// How many seeds; the worst one counts.
        seeds: u64,
        /// One-way delay of every link.
        delay_us: u64,
    },
    /// Traffic per member for many keys that stay below their limit. Simulated.
    Sizing {
        /// Members.
        members: usize,
        /// Hits per second over all members, spread over the same number of keys.
        per_s: u64,
        /// Hits per hour and key.
        limit: u32,
        /// Duration of the load.
        length_s: u64,
        /// One-way delay of every link.
        delay_us: u64,
    },
    /// A member joins others that hold rows, and leaves. Simulated.
    Join {
        /// Members, including the one that joins.
        members: usize,
        /// Live rows.
        rows: u32,
        /// One-way delay of every link.
        delay_us: u64,
    },
    /// Bytes that a key takes when all members count it. Simulated.
    Memory {
        /// Members.
        members: usize,
        /// Keys.
        keys: u32,
    },
    /// The mesh and forwarding side by side, without tables. Simulated.
    Fanout {
        /// Members.
        members: usize,
        /// How long each load lasts.
        length_ms: u64,
        /// The target for the busiest forwarding member's frames per second, with a hot row at
        /// each.
        packets_most: Option<f64>,
    },
    /// A burst and a steady load with correct clocks, skewed clocks, and skewed clocks plus a
    /// random start order. Simulated.
    Skew {
        /// Members.
        members: usize,
        /// Hits per window.
        limit: u32,
        /// How many times the limit the burst offers.
        offered: u64,
        /// Duration of the burst.
        length_ms: u64,
        /// One-way delay of every link.
        delay_us: u64,
        /// The largest clock error, in either direction.
        skew_ms: u64,
        /// How many seeds; the worst one counts.
        seeds: u64,
        /// The maximum admitted in the burst, in percent of the limit.
        most_percent: Option<f64>,
    },
    /// A full mesh of very many members, each with a hot row of its own. Simulated.
    FullMesh {
        /// Members.
        members: usize,
        /// Hits per window.
        limit: u32,
        /// One-way delay of every link.
        delay_us: u64,
        /// The target for a member's packets per second, sent and received.
        packets_most_per_s: f64,
    },
    /// Very many live keys: memory, replication time and the longest pause. Simulated.
    Scale {
        /// Members.
        members: usize,
        /// Keys.
        keys: u32,
        /// At how many members each key is hit.
        hitters: usize,
        /// One-way delay of every link.
        delay_us: u64,
    },
    /// Ten drivers in this process, real sockets on loopback: hot row, cold row, idle link.
    Mesh,
    /// Running `gabiond` processes: one window, several loads.
    Cluster {
        /// Members.
        members: usize,
    },
}

/// How a scenario's rule is paced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PaceWord {
    /// `pace=fast`.
    Fast,
    /// `pace=strict` with as many parts as members.
    Strict,
}

impl PaceWord {
    fn of(self, members: usize) -> Pace {
        match self {
            PaceWord::Fast => Pace::Fast,
            PaceWord::Strict => Pace::Strict {
                members: u32::try_from(members).unwrap_or(u32::MAX),
                place: None, // simulated members use their index as ordinal
            },
        }
    }
}

/// The result of one scenario.
#[derive(Debug, Serialize)]
struct Outcome {
    scenario: Value,
    figures: Vec<Figure>,
}

/// Reads scenarios from a file, or returns the standard ones.
///
/// # Errors
/// The file cannot be read or is not a list of scenarios.
pub fn scenarios(file: Option<&Path>) -> Result<Vec<Scenario>, BenchError> {
    let text = match file {
        Some(file) => std::fs::read_to_string(file)?,
        None => STANDARD.to_owned(),
    };
    let parsed = serde_json::from_str(&text).map_err(std::io::Error::other)?;
    Ok(parsed)
}

/// Runs the scenarios in order and writes their results.
///
/// # Errors
/// The results cannot be written; a scenario that fails is part of the report.
pub async fn run(
    scenarios: Vec<Scenario>,
    only: Option<&str>,
    gabiond: PathBuf,
    json: Option<&Path>,
    report: &mut Report,
) -> Result<(), BenchError> {
    run_with(&[], scenarios, only, gabiond, json, report).await
}

/// [`run`] for all of the targets.
pub async fn run_targets(
    only: Option<&str>,
    gabiond: PathBuf,
    json: Option<&Path>,
    report: &mut Report,
) -> Result<(), BenchError> {
    run_with(&FIXED, scenarios(None)?, only, gabiond, json, report).await
}

/// `only` is part of a kind's name, except that `mesh` does not select the far slower `full_mesh`.
fn is_selected(kind: &str, only: Option<&str>) -> bool {
    only.is_none_or(|only| kind == only || only != "mesh" && kind.contains(only))
}

async fn run_with(
    fixed: &[&str],
    scenarios: Vec<Scenario>,
    only: Option<&str>,
    gabiond: PathBuf,
    json: Option<&Path>,
    report: &mut Report,
) -> Result<(), BenchError> {
    let mut all = Vec::new();
    let mut record = |kind: &str, scenario, figures: Result<_, BenchError>| {
        let figures = figures.unwrap_or_else(|why| vec![Figure::missing(kind, &why)]);
        report.take(kind, Ok(figures.clone()));
        all.push(Outcome { scenario, figures });
    };
    let options = ServedOptions {
        gabiond,
        only: None,
    };
    for kind in fixed.iter().filter(|kind| is_selected(kind, only)) {
        let replacements = |keys, keys_each| rollouts::replacements(1_000, keys, keys_each);
        let figures = match *kind {
            "exact" => exact::measure(),
            "regions" => regions::measure(),
            "state_file" => state_file::measure(),
            "oracle" => Ok(rollouts::oracle(10_000)),
            "catch_up" => Ok(rollouts::catch_up(1_000_000)),
            "replacements" => {
                Ok([replacements(50_000, 1_000), replacements(2_000, 2_000)].concat())
            }
            "year" => Ok(rollouts::year()),
            _ => gossip_cost::measure(&options).await,
        };
        record(kind, json!({ "kind": kind }), figures);
    }
    for scenario in scenarios.iter().filter(|s| is_selected(&s.name(), only)) {
        let figures = match *scenario {
            Scenario::Mesh => mesh::measure(),
            Scenario::Fanout {
                members,
                length_ms,
                packets_most,
            } => fanout::measure(members, length_ms, packets_most),
            Scenario::Cluster { members } => {
                cluster::measure_of(&options, members, &CLUSTER_LOADS[..2]).await
            }
            _ => worlds::measure(scenario),
        };
        record(&scenario.name(), json!(scenario), figures);
    }
    if let Some(path) = json {
        let text = serde_json::to_string_pretty(&all).map_err(std::io::Error::other)?;
        std::fs::write(path, text + "\n")?;
    }
    Ok(())
}

impl Scenario {
    /// Its `kind` in the JSON file.
    fn name(&self) -> String {
        let value = serde_json::to_value(self).unwrap_or_default();
        value["kind"].as_str().unwrap_or_default().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_standard_scenarios_can_be_read() {
        let all = scenarios(None).unwrap();
        assert!(all.len() >= 9);
        assert_eq!(all[0].name(), "burst");
    }

    #[test]
    fn a_misspelt_field_is_refused() {
        let text = r#"[{"kind": "cluster", "member": 3}]"#;
        assert!(serde_json::from_str::<Vec<Scenario>>(text).is_err());
        let text = r#"[{"kind": "clutser", "members": 3}]"#;
        assert!(serde_json::from_str::<Vec<Scenario>>(text).is_err());
    }
}

//! Months of rolling deployments under long quotas, compared with a single limiter week by week.
//!
//! Deployments and traffic run on the production table, pump and node. The quiet hours between two
//! deployments are skipped. See `docs/dev/simulator.md`.
//!
//! The long rules are 60 hits in 30 days, 720 in 365 days, and a token bucket of 60 per 30 days.
//! In each deployment, a new client also asks for 100 hits of a rule of 50 an hour.
//!
//! These figures may be 1.2 times as high in the last week as in the first:
//!
//! - The time from a member's start until it is ready.
//! - The origins and tombstones of a member that leaves. Up to twice the number of members, they
//!   count as that.
//! - The worst rule's error in admissions against the ideal limiter, in either direction, and its
//!   mean error in Remaining as a share of the limit. Errors below 1% count as 1%.
//!
//! The token bucket's history grows for 99 days, so these may be 1.2 times as high as in week 16:
//!
//! - The cells, forwarding buffers and tombstones of a member that leaves, but not its links.
//! - The bytes that a member receives until it is ready.
//!
//! The oracle allows hits from the last 526 ms before a crash to be lost. It holds an excess to the
//! bound that the member reports then or 25 ms later.
//!
//! Each day replaces 50 members in four waves, with a crash in about one deployment of ten. Clocks
//! are correct, and links are lossless at 0.5 ms. Of the 100 tenants, 80% ask for half their quota,
//! 18% for 1.25 times their quota, and 2% for five times.
//!
//! About ten seconds around each deployment hold all of that day's requests, so the run omits the
//! keepalives, scrubs and clock drift of quiet hours. Members reconnect after each jump, which
//! starts a repair that a real cluster would not get.

mod cluster;
mod tenants;
mod weeks;

use serde::Deserialize;

use crate::config::SECOND;
use crate::rng::Rng;
use cluster::Cluster;
use tenants::Tenants;
pub use weeks::{FULL_WEEK, GROWTH_MAX, Growth, Outcome, Week};

const HOUR: u64 = 3_600 * SECOND;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;

/// The size of a run. The default is a full year.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Year {
    /// Decides the traffic, the timing of deployments and the crashes.
    pub seed: u64,
    /// Members that serve between deployments.
    pub members: usize,
    /// How long it lasts.
    pub weeks: u64,
    /// Each deployment replaces every member.
    pub deployments_per_day: u64,
    /// Keys of each long rule. All of them are active from the first day to the last.
    pub tenants: u32,
}

impl Default for Year {
    fn default() -> Self {
        Year {
            seed: 1,
            members: 50,
            weeks: 53,
            deployments_per_day: 1,
            tenants: 100,
        }
    }
}

impl Year {
    /// Reads a run from JSON, in which every field is optional.
    ///
    /// # Errors
    /// The text is malformed, or a number is out of range.
    pub fn parse(json: &str) -> Result<Year, String> {
        let year: Year = serde_json::from_str(json).map_err(|error| error.to_string())?;
        let ranges = [
            ("members", year.members as u64, 3..=500),
            ("weeks", year.weeks, 1..=520),
            ("deployments_per_day", year.deployments_per_day, 1..=24),
            ("tenants", year.tenants.into(), 1..=100_000),
        ];
        match ranges.iter().find(|(_, n, range)| !range.contains(n)) {
            Some((name, n, range)) => Err(format!(
                "{name} is {n}, but must be from {} to {}",
                range.start(),
                range.end()
            )),
            None => Ok(year),
        }
    }

    /// Runs it. `progress` sees each week as it ends.
    pub fn run(&self, mut progress: impl FnMut(&Week)) -> Outcome {
        let mut rng = Rng::new(self.seed).fork(94);
        let mut cluster = Cluster::new(self, Tenants::new(self, rng.fork(1)), rng.fork(2));
        let period_ns = DAY / self.deployments_per_day;
        let mut weeks = Vec::new();
        for week in 0..self.weeks {
            for deployment in 0..7 * self.deployments_per_day {
                let offset_ns = rng.between(period_ns / 4, period_ns * 3 / 4);
                cluster.skip_to(week * WEEK + deployment * period_ns + offset_ns);
                cluster.deploy();
            }
            let ended = cluster.take_tally().week(week + 1);
            progress(&ended);
            weeks.push(ended);
        }
        cluster.finish(weeks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_size_is_refused_by_name() {
        assert_eq!(Year::parse(r#"{"weeks": 2}"#).unwrap().members, 50);
        for (json, name) in [(r#"{"members": 0}"#, "members"), (r#"{"day": 1}"#, "day")] {
            assert!(Year::parse(json).unwrap_err().contains(name));
        }
    }
}

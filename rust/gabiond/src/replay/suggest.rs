//! Finds the smallest token bucket that denies no request of a given share of the clients, for
//! `gabiond replay --suggest`.
//!
//! Any rate will do with a large enough burst, so the search needs a second condition: the rate
//! must refill the burst within [`SUGGESTED_BURST_S`]. It first finds the lowest rate whose
//! necessary burst meets that condition, and keeps that burst. It then lowers the rate as far as
//! this burst allows. Neither can then be lowered without raising the other.
//!
//! Candidate rates are numbered by steps, and searched by bisection. Each trial reads all
//! arrivals again, and runs a bucket without a limit for every client. The most that such a bucket
//! ever owes is the burst that its client needs.

use std::collections::{BTreeMap, HashMap};

use gabion_admit::GcraPlan;
use gabion_pipeline::Batch;
use gabion_rule::{ClusterTime, Rate};
use serde::Serialize;

use super::advice::DryRun;
use super::decide::{bottomless, key_of};
use super::limits::{SECOND_NS, SUGGESTED_BURST_S, SUGGESTED_HITS_PER_S};
use super::policy::{OneRule, Policy};
use super::progress::Progress;
use super::spool::{Spool, partition};

#[derive(Serialize)]
pub(super) struct Suggestion {
    pub(super) spare_percent: f64,
    pub(super) rate: String,
    pub(super) burst: u32,
    /// Why the share may not hold for the real clients.
    pub(super) doubts: Vec<String>,
    /// Configuration that tries the rule on live traffic, without denying any.
    pub(super) dry_run: DryRun,
    /// This and `yaml` enforce the rule, and are only in JSON.
    nginx: String,
    yaml: String,
}

/// The hits per minute of each candidate. Steps 1 to 59 are `1r/m` to `59r/m`. Step 60 is `1r/s`,
/// step 61 is `2r/s`, and so on.
fn hits_per_minute(step: u64) -> u64 {
    match step {
        ..60 => step,
        _ => (step - 59) * 60,
    }
}

fn rate_of(step: u64) -> Rate {
    Rate {
        hits: hits_per_minute(step),
        per_ns: 60 * SECOND_NS,
    }
}

/// The burst that the rate of a step refills in [`SUGGESTED_BURST_S`].
fn refilled_burst(step: u64) -> u64 {
    (hits_per_minute(step) * SUGGESTED_BURST_S).div_ceil(60)
}

fn rate_text(step: u64) -> String {
    match hits_per_minute(step) {
        hits @ ..60 => format!("{hits}r/m"),
        hits => format!("{}r/s", hits / 60),
    }
}

/// A rate, and the smallest burst that suffices with it.
#[derive(Clone, Copy)]
struct Candidate {
    step: u64,
    burst: u64,
}

/// One client's token bucket, in ticks of the plan's clock. Each hit adds debt, which time pays
/// off.
struct Bucket {
    /// The time of its last hit.
    updated: u64,
    debt: u64,
    peak_debt: u64,
}

/// The time and key of every request, in temporary files that are partitioned by key.
pub(super) struct Arrivals {
    /// Each record has a time and the two halves of a key.
    spools: Vec<Spool<3>>,
    /// A buffer for computing keys.
    batch: Batch,
    spare_percent: f64,
}

impl Arrivals {
    pub(super) fn new(spare_percent: f64) -> Result<Self, String> {
        Ok(Self {
            spools: Spool::partitions()?,
            batch: Batch::default(),
            spare_percent,
        })
    }

    /// Saves the arrival of a request, whose `record` has its attributes. A request without a key
    /// is left out.
    pub(super) fn add(
        &mut self,
        policy: &Policy,
        now: ClusterTime,
        record: &[u8],
    ) -> Result<(), String> {
        match key_of(policy, &mut self.batch, record) {
            Some(key) => self.spools[partition(key)].push([now.as_nanos(), key.a, key.b], &[]),
            None => Ok(()),
        }
    }

    /// The smallest burst that spares the share at `rate`.
    ///
    /// The buckets are `bottomless`, which means too deep to deny, so `saturate` always adds the
    /// whole hit. `reading` converts a debt back to hits. All arrivals of a key are in one file, so
    /// only the buckets of that file are in memory.
    fn burst_at(&mut self, rate: Rate) -> Result<u64, String> {
        let plan: GcraPlan = bottomless(rate, SECOND_NS);
        let mut clients_by_peak = BTreeMap::<u64, u64>::new();
        let mut buckets = HashMap::new();
        for spool in &mut self.spools {
            spool.read(|[nanos, a, b], _| {
                let now = plan.ticks(ClusterTime::from_nanos(nanos));
                let bucket = buckets.entry((a, b)).or_insert(Bucket {
                    updated: now,
                    debt: 0,
                    peak_debt: 0,
                });
                let elapsed = now.wrapping_sub(bucket.updated);
                bucket.debt = plan.saturate(bucket.debt.saturating_sub(elapsed), 1);
                bucket.updated = now;
                bucket.peak_debt = bucket.peak_debt.max(bucket.debt);
                Ok(())
            })?;
            for (_, bucket) in buckets.drain() {
                *clients_by_peak
                    .entry(plan.reading(bucket.peak_debt).used)
                    .or_default() += 1;
            }
        }
        let clients: u64 = clients_by_peak.values().sum();
        // Clients are added from the lowest peak upwards, until enough are spared. The margin
        // absorbs the floating-point error of a share such as 99.9%.
        let wanted = clients as f64 * self.spare_percent / 100.0 - 1e-6;
        let mut spared = 0;
        for (peak, count) in clients_by_peak {
            spared += count;
            if spared as f64 >= wanted {
                return Ok(peak);
            }
        }
        // There are no clients.
        Ok(1)
    }

    /// The lowest step whose burst is at most `allowed(step)`, and that burst. The step doubles
    /// until one suffices, and is then bisected.
    fn lowest(
        &mut self,
        allowed: impl Fn(u64) -> u64,
        progress: &mut Progress,
    ) -> Result<Candidate, String> {
        let mut too_low = 0;
        // The search starts at `5r/s`.
        let mut step = 64;
        let mut best = None;
        loop {
            progress.show(format_args!("trying {}", rate_text(step)));
            match self.burst_at(rate_of(step))? {
                burst if burst <= allowed(step) => best = Some(Candidate { step, burst }),
                // Even the highest rate is too low. No rate refills a bucket between requests that
                // have the same time.
                burst if step >= SUGGESTED_HITS_PER_S => {
                    return Err(format!(
                        "--burst: no rate spares {}% of the clients with less than {burst}, since \
                         that many of a client's requests have the same time",
                        self.spare_percent
                    ));
                }
                _ => too_low = step,
            }
            step = match best {
                Some(best) if best.step == too_low + 1 => return Ok(best),
                Some(best) => too_low.midpoint(best.step),
                None => step * 2,
            };
        }
    }

    /// Fills in the rate and the burst of `rule`. If the user has `given` a rate, only the burst is
    /// searched for. If `rule` has a burst already, only the rate is.
    pub(super) fn suggest(
        mut self,
        rule: &mut OneRule<'_>,
        given: Option<Rate>,
        progress: &mut Progress,
    ) -> Result<Suggestion, String> {
        let burst = match (given, rule.burst) {
            (Some(rate), _) => self.burst_at(rate)?,
            (None, Some(burst)) => burst.into(),
            (None, None) => self.lowest(refilled_burst, progress)?.burst,
        };
        if given.is_none() {
            rule.rate = rate_text(self.lowest(|_| burst, progress)?.step);
        }
        let burst = u32::try_from(burst).unwrap_or(u32::MAX);
        rule.burst = Some(burst);
        Ok(Suggestion {
            spare_percent: self.spare_percent,
            rate: rule.rate.clone(),
            burst,
            doubts: Vec::new(),
            dry_run: DryRun::new(rule),
            nginx: rule.nginx(),
            yaml: rule.shared_yaml(),
        })
    }
}

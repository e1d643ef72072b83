//! A counter table on the logs' clock, whose size follows the live keys. A live table has a fixed
//! size and evicts keys when it is full, which would make a replay inexact.
//!
//! When the table is half full, the unexpired rows move to a fresh table, a larger one if need be.
//! Rows that were never used are much cheaper to claim than rows that a scrub has freed.

use std::sync::Arc;

use gabion_admit::Plan;
use gabion_rule::{ClusterTime, RuleIdx};
use gabion_table::limits::SCRUB_AGE_EPOCHS;
use gabion_table::{SubSpec, carry};

use super::limits::TABLE_START_BYTES;
use crate::Counters;

pub(super) struct GrowingTable {
    pub(super) counters: Arc<Counters>,
    /// How each rule counts, by the rule's index.
    specs: Vec<SubSpec>,
    /// The table's size.
    bytes: usize,
    /// How many more rows are sure to fit.
    spare_rows: u64,
    scrubbed_at: ClusterTime,
    scrub_every_ns: u64,
}

/// How often rows must be scrubbed so that their clock cannot wrap: that of a window's epochs, or
/// of a token bucket's ticks.
///
/// A row keeps 22 bits of an epoch number, or 46 bits of a bucket's time. It must be scrubbed
/// within a quarter of the time that those take to wrap. This uses an eighth: 2^19 epochs, or 2^43
/// ticks.
// spec: adm-22
fn scrub_period_ns(plan: &Plan) -> u64 {
    let epochs_ns = plan
        .epoch_ns()
        .saturating_mul(SCRUB_AGE_EPOCHS.unsigned_abs() / 2);
    let ticks_ns = plan.as_bucket().map(|bucket| bucket.ticks_to_ns(1 << 43));
    epochs_ns.min(ticks_ns.unwrap_or(u64::MAX))
}

fn allocate(bytes: usize, specs: &[SubSpec]) -> Result<Counters, String> {
    Counters::private(bytes, specs).map_err(|error| format!("the counter table: {error}"))
}

impl GrowingTable {
    pub(super) fn new(specs: Vec<SubSpec>) -> Result<Self, String> {
        // The first size grows by one step for every 256 rules.
        let bytes = TABLE_START_BYTES * (1 + specs.len() / 256);
        let periods = specs.iter().map(|spec| scrub_period_ns(&spec.plan));
        Ok(Self {
            counters: Arc::new(allocate(bytes, &specs)?),
            scrub_every_ns: periods.min().unwrap_or(u64::MAX),
            specs,
            bytes,
            spare_rows: 0,
            scrubbed_at: ClusterTime::ZERO,
        })
    }

    /// Prepares for a decision with this many charges.
    pub(super) fn prepare(&mut self, charges: usize, now: ClusterTime) -> Result<(), String> {
        // A gap in the logs gets every scrub that is due, until no row is left.
        while now - self.scrubbed_at > self.scrub_every_ns {
            match self.live() {
                0 => self.scrubbed_at = now,
                _ => self.scrub(self.scrubbed_at + self.scrub_every_ns),
            }
        }
        let charges = charges as u64;
        // Each charge takes at most one row, so the rows are counted only when none is spare. A
        // renewed table is at most a quarter full, which keeps renewals rare.
        if self.spare_rows < charges {
            if (self.live() + charges) * 2 > self.rows() {
                self.renew(now)?;
                while (self.live() + charges) * 4 > self.rows() {
                    self.bytes *= 2;
                    self.renew(now)?;
                }
            }
            self.spare_rows = self.rows() / 2 - self.live();
        }
        self.spare_rows -= charges;
        Ok(())
    }

    fn live(&self) -> u64 {
        self.counters.stats().live
    }

    /// How many rows the table can hold. Rules differ in the size of their rows, so this takes the
    /// rule with the largest.
    ///
    /// A replay removes the rules' own cardinalities (caps on their keys). So a spec that has one
    /// belongs to a rule that needs no rows, such as a disabled one, and is left out.
    fn rows(&self) -> u64 {
        let rules = (0..=RuleIdx::MAX).zip(&self.specs);
        let counting = rules.filter(|(_, spec)| spec.cardinality.is_none());
        let rows = counting.map(|(rule, _)| self.counters.capacity(rule));
        rows.min().unwrap_or(u64::MAX)
    }

    /// Moves the unexpired rows and the bans to a fresh table of `self.bytes`.
    fn renew(&mut self, now: ClusterTime) -> Result<(), String> {
        let mut fresh = allocate(self.bytes, &self.specs)?;
        let specs = &self.specs[..];
        carry(&self.counters, specs, &mut fresh, specs, now);
        if let Some(keys) = self.counters.denied_keys() {
            fresh.set_denied_keys(Arc::clone(keys));
        }
        self.counters = Arc::new(fresh);
        Ok(())
    }

    fn scrub(&mut self, now: ClusterTime) {
        // One sweep over all rows. The callback gets counts to replicate, and a replay has no
        // peers.
        self.counters.scrub(&mut 0, usize::MAX, now, &mut drop);
        self.scrubbed_at = now;
    }
}

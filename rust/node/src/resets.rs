//! Computes what resetting a key forgives, and what still counts afterwards. spec: ord-12 to ord-14
//!
//! Replicated counts merge by maximum, so a reset leaves them alone and replicates a [`KeyReset`],
//! whose forgiven amount each member subtracts. In a token bucket's [`Interval`], it applies to
//! each kind of [`Record`]:
//!
//! - Hits: a reset drops the earliest, up to the forgiven amount. With 4 forgiven, records of 3 and
//!   5 hits become one of 4.
//! - A checkpoint counts only if it exceeds the forgiven amount. Otherwise it may predate the
//!   reset.
//!
//! Intervals that ended before the reset are ignored altogether, so they need no tombstone.

use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_wire::KeyReset;

use crate::interval::{Interval, Record};
use crate::limiters::Limiters;
use crate::limits::{MS, SECOND};
use crate::registers::Tombstones;
use crate::store::Cells;

/// One key's counts and resets.
pub(crate) struct Counter<'a> {
    pub(crate) limiter: RuleIdx,
    pub(crate) key: Key,
    pub(crate) now: ClusterTime,
    pub(crate) cells: &'a Cells,
    pub(crate) limiters: &'a Limiters,
    pub(crate) tombstones: &'a Tombstones,
}

impl Counter<'_> {
    fn reset_in(&self, epoch: u64) -> Option<KeyReset> {
        self.tombstones.reset(
            self.key,
            self.limiters.wire_name(self.limiter, epoch)?,
            epoch,
        )
    }

    /// The amount to subtract from the key's count in `epoch`; 0 if it has not been reset.
    pub(crate) fn forgiven(&self, epoch: u64) -> u64 {
        self.reset_in(epoch).map_or(0, |reset| reset.forgiven)
    }

    /// When a token bucket was last reset. Resets dated in the future are ignored, so a wrong clock
    /// cannot disable the limit.
    pub(crate) fn emptied_ms(&self) -> Option<u64> {
        if self.tombstones.is_empty() {
            return None;
        }
        // Only a token bucket has a `series`, which gives the width and rate of its intervals. All
        // its intervals have one wire name, so any interval's epoch finds it.
        let series = self.limiters.series(self.limiter)?;
        let name = self.limiters.wire_name(self.limiter, series.epoch())?;
        let latest_plausible_ms = self.now.saturating_add(SECOND).as_millis();
        self.tombstones
            .resets(self.key, name, 0)
            .map(|reset| reset.at_ms)
            .filter(|at_ms| *at_ms <= latest_plausible_ms)
            .max()
    }

    /// Each epoch in which the key has counts, with the id of the cell that holds them.
    fn cells(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        let groups = self.cells.groups_of(self.limiter);
        groups.filter_map(|(epoch, group)| Some((epoch, self.cells.find(group, self.key)?)))
    }

    /// Whether the key has counts in any epoch.
    pub(crate) fn is_known(&self) -> bool {
        self.cells().next().is_some()
    }

    /// What a reset must forgive to cancel a cell, which holds all members' counts of the key in
    /// one epoch: all its hits, or its highest checkpoint.
    fn amount_to_forgive(&self, epoch: u64, id: u32) -> u64 {
        let Some(interval) = Interval::of(epoch) else {
            return self.cells.total(id);
        };
        let mut amount = 0;
        self.cells
            .each_value(id, |value| match interval.decode(epoch, value) {
                Record::Hits { hits, .. } => amount += u64::from(hits),
                Record::Checkpoint(debt) => amount = amount.max(debt),
            });
        amount
    }

    /// The tombstones of a reset at `at_ms`: one for each `wanted` epoch in which the key has
    /// counts, and one for the `current` epoch even if it has none. They all last until the latest
    /// epoch expires.
    fn resets(
        &self,
        at_ms: u64,
        wanted: impl Fn(u64) -> bool,
        current: Option<u64>,
    ) -> Vec<KeyReset> {
        // The tombstones must outlive every count that they cancel, including those of ended
        // intervals, which have no tombstone of their own.
        let mut until_ms = 0;
        for epoch in self.cells().map(|(epoch, _)| epoch).chain(current) {
            let (_, expires_at) = self.cells.deadlines(self.limiter, epoch);
            until_ms = until_ms.max(expires_at.as_nanos().div_ceil(MS));
        }
        let mut resets = Vec::new();
        for (epoch, id) in self.cells() {
            if wanted(epoch) && !is_interval_ended_by(epoch, at_ms) {
                let amount = self.amount_to_forgive(epoch, id);
                resets.extend(self.tombstone(epoch, amount, at_ms, until_ms));
            }
        }
        if let Some(epoch) = current {
            // If the loop has covered this epoch, its higher amount wins when the two are merged.
            resets.extend(self.tombstone(epoch, 0, at_ms, until_ms));
        }
        resets
    }

    /// A tombstone that forgives `amount`, or what an earlier reset forgave if that is more. `None`
    /// if the limiter has no wire name for the epoch.
    fn tombstone(&self, epoch: u64, amount: u64, at_ms: u64, until_ms: u64) -> Option<KeyReset> {
        Some(KeyReset {
            key: self.key,
            limiter: self.limiters.wire_name(self.limiter, epoch)?,
            epoch,
            forgiven: amount.max(self.forgiven(epoch)),
            at_ms,
            until_ms,
        })
    }

    /// The resets that forgive all known hits. The current epoch always gets one, so that every
    /// member clears the key's row in its counter table. A fixed window's period that has ended is
    /// not reset, so usage exports still show its hits.
    pub(crate) fn reset_all(&self) -> Vec<KeyReset> {
        // Only a fixed window has periods.
        if let Some(periods) = self.cells.periods_of(self.limiter) {
            let current = periods.at(self.now);
            return self.resets(
                self.now.as_millis(),
                |epoch| epoch >= current,
                Some(current),
            );
        }
        let current = match self.limiters.series(self.limiter) {
            Some(series) => Some(series.at(self.now).epoch()),
            None => self
                .limiters
                .get(usize::from(self.limiter))
                .map(|spec| self.now.as_nanos() / spec.epoch_ns),
        };
        self.resets(self.now.as_millis(), |_| true, current)
    }

    /// The resets that invalidate the checkpoints computed before the reset at `at_ms` was known.
    /// Such a checkpoint can include debt that the reset has forgiven.
    pub(crate) fn void_checkpoints(&self, at_ms: u64) -> Vec<KeyReset> {
        self.resets(at_ms, Interval::holds_checkpoints, None)
    }

    /// Calls `f` with the records of a token bucket that still count. Without a reset those are all
    /// records, and otherwise what the latest reset has not forgiven.
    pub(crate) fn each_record(&self, f: &mut dyn FnMut(Interval, Record)) {
        let emptied_at = self.emptied_ms().map(|ms| ClusterTime::from_nanos(ms * MS));
        for (epoch, id) in self.cells() {
            let Some(interval) = Interval::of(epoch) else {
                continue;
            };
            match emptied_at {
                None => self
                    .cells
                    .each_value(id, |value| f(interval, interval.decode(epoch, value))),
                Some(reset_at) if reset_at < interval.after(1) => {
                    let mut records = Vec::new();
                    self.cells
                        .each_value(id, |value| records.push(interval.decode(epoch, value)));
                    forgive(&mut records, self.forgiven(epoch), reset_at);
                    for record in records {
                        f(interval, record);
                    }
                }
                // The interval ended before the reset.
                Some(_) => {}
            }
        }
    }
}

/// Whether `epoch` is a token bucket's interval that had ended by `at_ms`.
fn is_interval_ended_by(epoch: u64, at_ms: u64) -> bool {
    Interval::of(epoch).is_some_and(|interval| interval.after(1).as_millis() <= at_ms)
}

/// Removes an interval's earliest `forgiven` hits, and dates the others no earlier than the reset.
/// Removes checkpoints that do not exceed `forgiven`.
fn forgive(records: &mut Vec<Record>, mut forgiven: u64, reset_at: ClusterTime) {
    records.sort_unstable_by_key(|record| match record {
        Record::Hits { first_at, .. } => *first_at,
        Record::Checkpoint(_) => ClusterTime::ZERO,
    });
    records.retain_mut(|record| match record {
        Record::Checkpoint(debt) => *debt > forgiven,
        Record::Hits { hits, first_at } => {
            let taken = u32::try_from(forgiven).unwrap_or(u32::MAX).min(*hits);
            forgiven -= u64::from(taken);
            *hits -= taken;
            *first_at = reset_at.max(*first_at);
            *hits > 0
        }
    });
}

//! Computes what resetting a key forgives, and what still counts afterwards. spec: ord-12 to ord-14
//!
//! Counts never fall, so a reset records the amount to subtract in each epoch. A token bucket
//! ignores slots that ended before the reset, and drops the earliest hits of later ones.

use gabion_rule::{Key, RuleIdx};
use gabion_wire::KeyReset;

use crate::limiters::Limiters;
use crate::limits::{MS, SECOND};
use crate::registers::Tombstones;
use crate::slot::{Record, Slot};
use crate::store::Cells;

/// One key's counts and resets.
pub(crate) struct Counter<'a> {
    pub(crate) limiter: RuleIdx,
    pub(crate) key: Key,
    pub(crate) now_ns: u64,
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

    pub(crate) fn forgiven(&self, epoch: u64) -> u64 {
        self.reset_in(epoch).map_or(0, |reset| reset.forgiven)
    }

    /// When a token bucket was last reset. Resets dated in the future are ignored, so a wrong clock
    /// cannot disable the limit.
    pub(crate) fn emptied_ms(&self) -> Option<u64> {
        if self.tombstones.is_empty() {
            return None;
        }
        let name = self
            .limiters
            .wire_name(self.limiter, self.limiters.series(self.limiter)?.epoch())?;
        let times = self
            .tombstones
            .resets(self.key, name, 0)
            .map(|reset| reset.at_ms);
        times
            .filter(|at_ms| *at_ms <= self.now_ns.saturating_add(SECOND) / MS)
            .max()
    }

    /// The epochs that hold the key, with its cell.
    fn cells(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        let shelves = self.cells.shelves_of(self.limiter);
        shelves.filter_map(|(epoch, shelf)| Some((epoch, self.cells.find(shelf, self.key)?)))
    }

    pub(crate) fn is_known(&self) -> bool {
        self.cells().next().is_some()
    }

    /// All hits of a cell, or its highest checkpoint.
    fn level(&self, epoch: u64, id: u32) -> u64 {
        let Some(slot) = Slot::of(epoch) else {
            return self.cells.total(id);
        };
        let mut level = 0;
        self.cells
            .each_value(id, |value| match slot.decode(epoch, value) {
                Record::Hits { hits, .. } => level += u64::from(hits),
                Record::Checkpoint(debt) => level = level.max(debt),
            });
        level
    }

    /// The resets that forgive everything in the `wanted` epochs as of `at_ms`.
    fn resets(&self, at_ms: u64, wanted: impl Fn(u64) -> bool, also: Option<u64>) -> Vec<KeyReset> {
        let end_ms = |epoch| self.cells.deadlines_ns(self.limiter, epoch).1.div_ceil(MS);
        let epochs = self.cells().map(|(epoch, _)| epoch).chain(also);
        let until_ms = epochs.map(end_ms).max().unwrap_or(0);
        let is_open = |epoch| Slot::of(epoch).is_none_or(|slot| slot.after_ns(1) / MS > at_ms);
        let cells = self
            .cells()
            .filter(|(epoch, _)| wanted(*epoch) && is_open(*epoch));
        let levels = cells.map(|(epoch, id)| (epoch, self.level(epoch, id)));
        let reset = |(epoch, level): (u64, u64)| {
            Some(KeyReset {
                key: self.key,
                limiter: self.limiters.wire_name(self.limiter, epoch)?,
                epoch,
                forgiven: level.max(self.forgiven(epoch)),
                at_ms,
                until_ms,
            })
        };
        levels
            .chain(also.map(|epoch| (epoch, 0)))
            .filter_map(reset)
            .collect()
    }

    /// The resets that forgive all known hits. The current epoch always gets one, so that every
    /// member clears its row.
    pub(crate) fn reset_all(&self) -> Vec<KeyReset> {
        let current = match self.limiters.series(self.limiter) {
            Some(series) => Some(series.at(self.now_ns).epoch()),
            None => self
                .limiters
                .get(usize::from(self.limiter))
                .map(|spec| self.now_ns / spec.epoch_ns),
        };
        self.resets(self.now_ns / MS, |_| true, current)
    }

    /// The resets that invalidate the checkpoints computed before the reset at `at_ms` was known.
    pub(crate) fn void_checkpoints(&self, at_ms: u64) -> Vec<KeyReset> {
        self.resets(at_ms, Slot::holds_checkpoints, None)
    }

    /// Calls `f` with the records of a token bucket that still count.
    pub(crate) fn each_record(&self, f: &mut dyn FnMut(Slot, Record)) {
        let emptied_ns = self.emptied_ms().map(|ms| ms * MS);
        for (epoch, id) in self.cells() {
            let Some(slot) = Slot::of(epoch) else {
                continue;
            };
            match emptied_ns {
                None => self
                    .cells
                    .each_value(id, |value| f(slot, slot.decode(epoch, value))),
                Some(at_ns) if at_ns < slot.after_ns(1) => {
                    let mut records = Vec::new();
                    self.cells
                        .each_value(id, |value| records.push(slot.decode(epoch, value)));
                    forgive(&mut records, self.forgiven(epoch), at_ns);
                    records.into_iter().for_each(|record| f(slot, record));
                }
                Some(_) => {}
            }
        }
    }
}

/// Removes a slot's earliest `forgiven` hits, and dates the others no earlier than the reset.
fn forgive(records: &mut Vec<Record>, mut forgiven: u64, at_ns: u64) {
    records.sort_unstable_by_key(|record| match record {
        Record::Hits { first_ns, .. } => *first_ns,
        Record::Checkpoint(_) => 0,
    });
    records.retain_mut(|record| match record {
        Record::Checkpoint(debt) => *debt > forgiven,
        Record::Hits { hits, first_ns } => {
            let taken = u32::try_from(forgiven).unwrap_or(u32::MAX).min(*hits);
            forgiven -= u64::from(taken);
            (*hits, *first_ns) = (*hits - taken, at_ns.max(*first_ns));
            *hits > 0
        }
    });
}

//! Holds the node's effects until its caller polls them. Every queue is bounded or holds a key only
//! once, since the pump may fall behind.

use std::collections::{BTreeSet, VecDeque};

use gabion_rule::{Key, Monotonic, RuleIdx};

mod notes;

use crate::api::{Effect, Note};
use crate::limits::MAX_EFFECTS;
use crate::renumbering::Renumbering;
use crate::store::{Cells, TOTAL_QUEUED};
use notes::Notes;

/// The capacity to which the queue of totals shrinks when it is empty.
const TOTALS_KEPT: usize = 1 << 14;
/// The most keys with a returned own count that are listed. The pump's periodic scan of the table
/// finds the others.
const RETURNED_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Events and warnings, in order.
    effects: VecDeque<Effect>,
    /// Cells whose new total waits to be polled. It is read only then, so repeated increases yield
    /// one effect.
    totals: VecDeque<u32>,
    /// The store's capacity, which bounds `totals`.
    max_cells: usize,
    /// Keys that were reset, whose rows the pump must rebuild.
    resets: BTreeSet<(RuleIdx, Key)>,
    /// Keys whose own count has *returned*: a peer or a state file had a higher count for this
    /// member than the node did. The table may lack those hits.
    returned: Vec<(RuleIdx, Key)>,
    /// Throttles repeated warnings (*notes*).
    notes: Notes,
}

impl Outbox {
    pub(crate) fn new(max_cells: u32) -> Self {
        Outbox {
            max_cells: max_cells as usize,
            ..Outbox::default()
        }
    }

    /// Whether nothing waits for the pump.
    pub(crate) fn is_empty(&self) -> bool {
        self.effects.is_empty()
            && self.totals.is_empty()
            && self.resets.is_empty()
            && self.returned.is_empty()
    }

    pub(crate) fn set_capacity(&mut self, max_cells: u32) {
        self.max_cells = max_cells as usize;
    }

    /// Follows a reload, which may have changed the limiters' indexes or removed limiters.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering) {
        renumbering.set(&mut self.resets, |(limiter, _)| limiter);
        self.returned
            .retain_mut(|(limiter, _)| renumbering.apply(limiter));
        self.effects.retain_mut(|effect| match effect {
            Effect::Note(Note::LimitDiffers { limiter, .. }) => renumbering.apply(limiter),
            _ => true,
        });
    }

    /// Queues an effect; false when the queue is full.
    pub(crate) fn push(&mut self, effect: Effect) -> bool {
        let fits = self.effects.len() < MAX_EFFECTS;
        if fits {
            self.effects.push_back(effect);
        }
        fits
    }

    /// Queues a note unless it is throttled; false when the queue is full.
    pub(crate) fn note(&mut self, note: Note, now: Monotonic) -> bool {
        if !self.notes.admit(note, now) {
            return true;
        }
        self.push(Effect::Note(note))
    }

    pub(crate) fn key_was_reset(&mut self, limiter: RuleIdx, key: Key) {
        self.resets.insert((limiter, key));
    }

    pub(crate) fn take_resets(&mut self) -> BTreeSet<(RuleIdx, Key)> {
        std::mem::take(&mut self.resets)
    }

    pub(crate) fn own_count_returned(&mut self, limiter: RuleIdx, key: Key) {
        if self.returned.len() < RETURNED_MAX {
            self.returned.push((limiter, key));
        }
    }

    pub(crate) fn take_returned(&mut self) -> Vec<(RuleIdx, Key)> {
        std::mem::take(&mut self.returned)
    }

    pub(crate) fn has_totals(&self) -> bool {
        !self.totals.is_empty()
    }

    /// The cells whose totals are polled next.
    pub(crate) fn next_totals(&self) -> impl Iterator<Item = u32> + '_ {
        self.totals.iter().copied()
    }

    /// Queues a cell once, however often its total rises before it is polled.
    pub(crate) fn total_rose(&mut self, cells: &mut Cells, id: u32) {
        if !cells.cell(id).has(TOTAL_QUEUED) {
            cells.set_flag(id, TOTAL_QUEUED);
            // An evicted cell leaves its id in the queue, and a new cell with that id is queued
            // again. Removing duplicates before the queue grows keeps it near `max_cells`.
            if self.totals.len() == self.totals.capacity() && self.totals.len() >= self.max_cells {
                let mut ids = Vec::from(std::mem::take(&mut self.totals));
                ids.sort_unstable();
                ids.dedup();
                ids.reserve_exact(self.max_cells / 4);
                self.totals = ids.into();
            }
            self.totals.push_back(id);
        }
    }

    /// The next effect: events and warnings first, and then the totals of cells that still exist.
    pub(crate) fn poll(&mut self, cells: &mut Cells) -> Option<Effect> {
        if let Some(effect) = self.effects.pop_front() {
            return Some(effect);
        }
        if self.totals.is_empty() && self.totals.capacity() > TOTALS_KEPT {
            self.totals.shrink_to(TOTALS_KEPT);
        }
        while let Some(id) = self.totals.pop_front() {
            cells.clear_flag(id, TOTAL_QUEUED);
            // A cell's epoch group gives its limiter and epoch. A cell that was evicted or has
            // expired since it was queued has none.
            let Some(group) = cells.group_of(id) else {
                continue;
            };
            let Some(s) = cells.group(group) else {
                continue;
            };
            let total = cells.remote_total(id);
            if total > 0 {
                let key = cells.cell(id).key();
                return Some(Effect::RemoteTotal {
                    limiter: s.limiter,
                    key,
                    epoch: s.epoch,
                    total,
                });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LimiterSpec, Tunables};

    #[test]
    fn unpolled_totals_stay_bounded_while_cells_are_evicted() {
        let spec = LimiterSpec {
            short: 1,
            digest: 1,
            epoch_ns: 1,
            live_epochs: 1,
            limit: 1,
            error_budget_ppm: 0,
        };
        let mut cells = Cells::new(
            &Tunables {
                max_cells: 100,
                ..Tunables::default()
            },
            &[spec],
        );
        let group = cells.group_or_new(0, 1).unwrap();
        let mut outbox = Outbox::new(100);
        for key in 0..2_000 {
            let id = cells
                .find_or_insert(group, gabion_rule::Key::new(key, key), None, 1)
                .unwrap();
            outbox.total_rose(&mut cells, id);
            assert!(outbox.totals.contains(&id) && outbox.totals.capacity() <= 200);
        }
    }
}

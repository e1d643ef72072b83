//! Exports all counts in batches, and merges exported counts back. spec: state-1

use gabion_rule::{Key, RuleIdx};
use gabion_wire::Origin;

use crate::api::{Input, Now};
use crate::node::Node;
use crate::store::Refused;

/// What one origin counted for one key in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Count {
    /// The limiter's name on the wire.
    pub limiter: u64,
    /// The full epoch number.
    pub epoch: u64,
    /// The member that counted it.
    pub origin: Origin,
    /// The counter key.
    pub key: Key,
    /// Of two values for the same count, the larger is the later one.
    pub value: u32,
}

impl Node {
    /// About `batch` counts from `cursor` on, and the next cursor unless the scan is complete.
    /// A scan starts at 0 and sees every count that exists throughout it.
    pub fn export(&self, mut cursor: u32, batch: usize) -> (Vec<Count>, Option<u32>) {
        let (mut counts, mut remote) = (Vec::with_capacity(batch), Vec::new());
        for id in (cursor..self.cells.id_limit()).take(batch) {
            if counts.len() >= batch {
                break;
            }
            cursor = id + 1;
            let Some(shelf) = self.cells.shelf_of(id).and_then(|at| self.cells.shelf(at)) else {
                continue;
            };
            let Some(limiter) = self.limiters.wire_name(shelf.limiter, shelf.epoch) else {
                continue;
            };
            let cell = self.cells.cell(id);
            self.cells.counts_of(id, &mut remote);
            let named = |&(origin, value): &_| Some((self.cells.origins.name(origin)?, value));
            let own = (cell.own > 0).then_some((self.me, cell.own));
            let all = remote.iter().filter_map(named).chain(own);
            counts.extend(all.map(|(origin, value)| Count {
                limiter,
                epoch: shelf.epoch,
                origin,
                key: cell.key(),
                value,
            }));
        }
        (counts, (cursor < self.cells.id_limit()).then_some(cursor))
    }

    /// Merges exported counts as if a peer had sent them, so merging twice changes nothing.
    /// Returns how many belong to a known limiter and a live epoch.
    pub fn restore(&mut self, counts: &[Count], now: Now) -> usize {
        self.told(now);
        self.catch_up.note_restore();
        let mut live = 0;
        for count in counts.iter().filter(|count| count.value > 0) {
            // Expired counts are normal here, so they are not counted as dropped rows.
            let Some(limiter) = self.accept_scope(count.limiter, count.epoch, 0) else {
                continue;
            };
            live += 1;
            if let Err(why) = self.restore_one(limiter, count) {
                self.refused(why, Some(count.origin));
            }
        }
        self.handle(Input::Tick, now);
        live
    }

    fn restore_one(&mut self, limiter: RuleIdx, count: &Count) -> Result<(), Refused> {
        let cells = &mut self.cells;
        let shelf = cells.shelf_or_new(limiter, count.epoch)?;
        if count.origin == self.me {
            let id = cells.find_or_insert(shelf, count.key, None, count.value)?;
            if cells.raise_own(id, count.value) {
                self.own_count_returned(shelf, id);
            }
            return Ok(());
        }
        if !cells.accepts(shelf, count.origin) {
            return Ok(());
        }
        let origin = cells.origins.intern(count.origin).ok_or(Refused::Origins)?;
        let id = cells.find_or_insert(shelf, count.key, Some(origin), count.value)?;
        if cells.raise_remote(shelf, id, origin, count.value)? > 0 {
            self.tell(id);
            self.requeue(shelf, id);
        }
        Ok(())
    }
}

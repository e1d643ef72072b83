//! The node's interface for the history of replayed token buckets. spec: bkt-2, bkt-3

use gabion_rule::{Key, RuleIdx};

use crate::api::{Input, Now};
use crate::node::Node;
use crate::slot::{hits_between, Record, Slot};
use crate::store::origins::OriginIdx;

/// Hits wait at most a heartbeat, which is two of the shortest slots.
const WAITING_SLOTS: u64 = 2;

impl Node {
    /// Gives the slots of a limiter their name on the wire. Its plain epochs keep theirs.
    /// `series` has the width and rate of the slots that this member writes.
    pub fn name_bucket(&mut self, limiter: RuleIdx, name: u64, series: Slot) {
        self.limiters.name_bucket(limiter, name, series);
    }

    /// Raises this incarnation's record of a key in a slot. False when it knew as much.
    pub fn record(
        &mut self,
        limiter: RuleIdx,
        key: Key,
        slot: Slot,
        record: Record,
        now: Now,
    ) -> bool {
        let (epoch, count) = slot.encode(record);
        let raises = count > self.own_count(limiter, key, epoch);
        if raises {
            self.handle(
                Input::Own {
                    limiter,
                    key,
                    epoch,
                    count,
                },
                now,
            );
        }
        raises
    }

    /// This incarnation's hits of a key in a slot, and the time of the first.
    pub fn own_hits(&self, limiter: RuleIdx, key: Key, slot: Slot) -> Option<(u32, u64)> {
        match slot.decode(slot.epoch(), self.own_count(limiter, key, slot.epoch())) {
            Record::Hits { hits, first_ns } if hits > 0 => Some((hits, first_ns)),
            _ => None,
        }
    }

    /// Calls `f` with every origin's records of a key, this incarnation's included.
    pub fn each_record(&self, limiter: RuleIdx, key: Key, f: &mut dyn FnMut(Slot, Record)) {
        self.counter(limiter, key).each_record(f);
    }

    /// Converts the rises of a cell's counts into hits, which differ on a slot's shelf.
    pub(crate) fn rises_in_hits(&self, shelf: u32, id: u32, rises: &mut [(OriginIdx, u32)]) {
        let epoch = self.cells.shelf(shelf).map_or(0, |shelf| shelf.epoch);
        if Slot::of(epoch).is_some() {
            for (origin, rise) in rises {
                let count = self.cells.count_of(id, *origin);
                *rise = hits_between(epoch, count.saturating_sub(*rise), count);
            }
        }
    }

    /// Says that a key owes `used` hits in the `current` slot, so its waiting hits may be urgent.
    pub fn reconsider(&mut self, limiter: RuleIdx, key: Key, current: Slot, used: u64) {
        for back in 0..=WAITING_SLOTS {
            let slot = current.at(current.start_ns.saturating_sub(back * current.width_ns));
            let Some(shelf) = self.cells.shelf_at(limiter, slot.epoch()) else {
                continue;
            };
            if let Some(id) = self.cells.find(shelf, key) {
                self.queue_owing(shelf, id, used);
            }
        }
    }
}

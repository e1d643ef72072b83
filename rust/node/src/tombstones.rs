//! The node's interface for key resets and for the compaction of departed origins.

use std::collections::BTreeSet;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{KeyReset, Retirement, Tombstone};

use crate::limits::MS;
use crate::registers::Merged;
use crate::resets::Counter;
use crate::{Node, Now, OrderError};

impl Node {
    /// Forgives all that is known of these keys, on every member. spec: ord-12
    ///
    /// # Errors
    /// [`OrderError::TooManyResets`]; nothing changed.
    pub fn reset_keys(&mut self, keys: &[(RuleIdx, Key)], now: Now) -> Result<(), OrderError> {
        self.told(now);
        let resets = keys
            .iter()
            .flat_map(|&(limiter, key)| self.counter(limiter, key).reset_all());
        let resets: Vec<_> = resets.map(Tombstone::Reset).collect();
        if resets.len() > self.registers.tombstones().room_for_resets() {
            return Err(OrderError::TooManyResets);
        }
        self.publish_all();
        self.merge_tombstones(&resets);
        Ok(())
    }

    /// How much of a key's total in a window's epoch was forgiven by a reset.
    pub fn forgiven(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u64 {
        self.counter(limiter, key).forgiven(epoch)
    }

    /// The keys that were reset since the last call. Their rows must be rebuilt.
    pub fn take_reset_keys(&mut self) -> BTreeSet<(RuleIdx, Key)> {
        self.outbox.take_resets()
    }

    /// The tombstones that arrived after a value of [`Node::orders_head`]; all of them after 0.
    /// A saved copy needs them ahead of the counts that are exported afterwards.
    pub fn tombstones_since(&self, place: u64) -> Vec<Tombstone> {
        self.registers.tombstones_behind(place).collect()
    }

    /// Merges tombstones as if a peer had sent them.
    pub fn merge_tombstones(&mut self, tombstones: &[Tombstone]) {
        let follow_ups = self.apply_tombstones(tombstones);
        self.apply_tombstones(&follow_ups);
    }

    /// Says whether saved counts are still to be restored. Nothing is compacted meanwhile.
    pub fn set_restoring(&mut self, restoring: bool) {
        self.restoring = restoring;
        self.review_tombstones();
    }

    /// What [`Node::set_restoring`] was last told.
    pub fn is_restoring(&self) -> bool {
        self.restoring
    }

    /// Says that this member will never have peers, so compaction need not wait for any.
    pub fn set_standalone(&mut self) {
        self.compactor.set_standalone();
    }

    /// Says that an incarnation may be running although it is no peer, so it is not retired soon.
    pub fn note_alive(&mut self, incarnation: u64, now: Now) {
        self.compactor.note_alive(incarnation, now.mono_ns);
    }

    /// Whether peers took this member for departed and compacted its counts. spec: rep-20
    pub fn is_retired(&self) -> bool {
        self.cells.is_self_retired()
    }

    pub(crate) fn counter(&self, limiter: RuleIdx, key: Key) -> Counter<'_> {
        Counter {
            limiter,
            key,
            now_ns: self.now.cluster_ns,
            cells: &self.cells,
            limiters: &self.limiters,
            tombstones: self.registers.tombstones(),
        }
    }

    /// Returns further resets, for the checkpoints that these have made stale. spec: ord-14
    pub(crate) fn apply_tombstones(&mut self, tombstones: &[Tombstone]) -> Vec<Tombstone> {
        let (mut retired, mut follow_ups) = (BTreeSet::new(), Vec::new());
        for tombstone in tombstones {
            match *tombstone {
                Tombstone::Reset(reset) => {
                    follow_ups.extend(self.apply_reset(reset).into_iter().map(Tombstone::Reset))
                }
                Tombstone::Retirement(retirement) => {
                    retired.extend(self.store_tombstone(*tombstone).then_some(retirement))
                }
            }
        }
        if !retired.is_empty() {
            self.cells.retire(retired, self.me);
            self.links
                .iter_mut()
                .for_each(|link| link.snapshot.rescan());
        }
        follow_ups
    }

    fn apply_reset(&mut self, reset: KeyReset) -> Vec<KeyReset> {
        let limiter = self.limiters.named(reset.limiter);
        let before_ms = limiter.and_then(|limiter| self.counter(limiter, reset.key).emptied_ms());
        let (true, Some(limiter)) = (self.store_tombstone(Tombstone::Reset(reset)), limiter) else {
            return Vec::new();
        };
        self.outbox.key_was_reset(limiter, reset.key);
        let counter = self.counter(limiter, reset.key);
        match counter.emptied_ms() > before_ms {
            true => counter.void_checkpoints(reset.at_ms),
            false => Vec::new(),
        }
    }

    /// Whether it was new.
    fn store_tombstone(&mut self, tombstone: Tombstone) -> bool {
        let merged = self.registers.merge_tombstone(tombstone);
        self.merged(merged);
        merged == Merged::Newer
    }

    /// A peer or a file knew more of this incarnation's hits. The row of a reset key lacks them.
    pub(crate) fn own_count_returned(&mut self, shelf: u32, id: u32) {
        self.queue(shelf, id);
        let key = self.cells.cell(id).key();
        if let Some(s) = self
            .cells
            .shelf(shelf)
            .filter(|s| self.forgiven(s.limiter, key, s.epoch) > 0)
        {
            self.outbox.key_was_reset(s.limiter, key);
        }
    }

    /// Drops expired tombstones, and retires departed origins if that is safe. spec: rep-21
    pub(crate) fn review_tombstones(&mut self) {
        let (now, at_ms) = (self.now.mono_ns, self.now.cluster_ns / MS);
        self.registers.expire_tombstones(self.now, |expired| {
            self.due.invalidate();
            if let Tombstone::Retirement(retirement) = expired {
                self.cells.forget_retirement(retirement);
            }
        });
        let mut waits = self.restoring || self.leaving || self.has_legacy_peer();
        for link in self
            .links
            .iter()
            .filter(|l| l.alias_of.is_none() && (l.configured || l.up))
        {
            waits |= !self.is_reached(link, now);
            if let Some(peer) = link.origin().filter(|_| link.up) {
                self.compactor.note_alive(peer.incarnation, now);
                // The longest-running member knows best who vanished without a farewell.
                waits |= self.clock.is_junior_to(peer.node, now);
            }
        }
        let (digests, until_ms) = self.cells.compactable(at_ms);
        let ripe = self.compactor.review(digests, self.stats.peers_up > 0, now);
        if !waits && self.repairs.is_empty() {
            let retire = |origin| {
                Tombstone::Retirement(Retirement {
                    origin,
                    at_ms,
                    until_ms,
                })
            };
            self.merge_tombstones(&ripe.into_iter().map(retire).collect::<Vec<_>>());
        }
    }
}

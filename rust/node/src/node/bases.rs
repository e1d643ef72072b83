//! Saves and restores the bases of reset keys, so that they survive a reload. spec: pmp-16
//!
//! A reset clears a key's row in the table, but replicated counts only grow. The pump, which moves
//! counts between the table and the node, therefore adds a base to the row's count.

use std::collections::BTreeMap;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{KeyReset, origin_weight};

use crate::node::Node;
use crate::renumbering::Renumbering;

/// The part of this incarnation's count that a reset has taken out of the key's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Base {
    /// Which limiter.
    pub limiter: RuleIdx,
    /// Which key.
    pub key: Key,
    /// Which epoch, or [`crate::Slot::epoch`].
    pub epoch: u64,
    /// How many hits.
    pub count: u32,
    /// The pump's sequence number for the row rebuild that produced it.
    pub rebuild: u64,
}

#[derive(Debug, Default)]
pub(super) struct Bases {
    kept: BTreeMap<(RuleIdx, Key, u64), Base>,
    restored: Vec<Base>,
}

impl Bases {
    pub(super) fn renumber(&mut self, renumbering: &Renumbering) {
        renumbering.map(&mut self.kept, |(limiter, ..)| limiter);
        for ((limiter, ..), base) in &mut self.kept {
            base.limiter = *limiter;
        }
        self.restored
            .retain_mut(|base| renumbering.apply(&mut base.limiter));
    }
}

impl Node {
    /// Keeps a base until its epoch stops counting, to be saved with the counts.
    pub fn keep_base(&mut self, base: Base) {
        // A retired member rebuilds every row, and its next incarnation starts without bases.
        if base.count > 0 && !self.is_retired() {
            self.bases
                .kept
                .insert((base.limiter, base.key, base.epoch), base);
        }
    }

    /// This incarnation's bases from saved state, once all of that has been restored.
    pub fn take_restored_bases(&mut self) -> Vec<Base> {
        if self.restoring {
            return Vec::new();
        }
        std::mem::take(&mut self.bases.restored)
    }

    pub(super) fn expire_bases(&mut self) {
        let cx = &self.cx;
        self.bases.kept.retain(|&(limiter, _, epoch), _| {
            cx.now.cluster_ns < cx.cells.needed_until_ns(limiter, epoch)
        });
    }

    /// Encodes the bases as expired resets. The limiter name is masked with this origin's weight,
    /// so that only the same incarnation can restore them.
    pub(super) fn saved_bases(&self) -> impl Iterator<Item = KeyReset> + '_ {
        self.bases.kept.values().filter_map(|base| {
            Some(KeyReset {
                key: base.key,
                limiter: self.cx.limiters.wire_name(base.limiter, base.epoch)?
                    ^ origin_weight(self.cx.me),
                epoch: base.epoch,
                forgiven: base.count.into(),
                at_ms: base.rebuild,
                until_ms: 0,
            })
        })
    }

    pub(super) fn restore_base(&mut self, saved: KeyReset) {
        let limiter = self
            .cx
            .limiters
            .named(saved.limiter ^ origin_weight(self.cx.me));
        if let (Some(limiter), Ok(count)) = (limiter, saved.forgiven.try_into()) {
            self.bases.restored.push(Base {
                limiter,
                key: saved.key,
                epoch: saved.epoch,
                count,
                rebuild: saved.at_ms,
            });
        }
    }
}

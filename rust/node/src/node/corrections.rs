//! Replicates refunds at once, and finds the resets of a key. A late hit only lets a client pass,
//! but a late refund or reset denies one that is within its limit. spec: bud-9, ban-10

use gabion_rule::{Key, RuleIdx};

use crate::node::Node;

impl Node {
    /// Sends this member's count of a key with the next round, if the key counts refunds.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn hurry_refund(&mut self, limiter: RuleIdx, key: Key, epoch: u64) {
        let cells = &self.cx.cells;
        let Some(shelf) = cells.shelf_at(limiter, epoch) else {
            return;
        };
        let Some(id) = cells.find(shelf, key) else {
            return;
        };
        let is_urgent = match key {
            Key::REFUND_MARK => cells.cell(id).emitted == 0,
            _ => self.counter(limiter, key.refunded()).is_known(),
        };
        if is_urgent {
            self.replication
                .queue_urgent(shelf, id, &mut self.forwarding, &mut self.cx);
        }
    }

    /// The cluster time in milliseconds of a key's latest reset under any limiter, among those that
    /// had arrived at a value of [`Node::orders_head`].
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn reset_ms_at(&self, key: Key, position: u64) -> Option<u64> {
        let resets = self.registers.tombstones().resets_of(key);
        let arrived = resets.filter(|(_, pos)| *pos <= position);
        arrived.map(|(reset, _)| reset.at_ms).max()
    }
}

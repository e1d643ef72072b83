//! Tells the adapter when keys were reset, which the ids of its events depend on. spec: evt-3

use arc_swap::ArcSwapOption;
use gabion_node::Node;
use gabion_rule::Key;
use gabion_wire::Tombstone;

/// Takes a key, and the cluster time of its reset in milliseconds. That is equal at all members.
pub type ResetListener = Box<dyn Fn(Key, u64) + Send + Sync>;

/// How far the listener has followed the node's tombstones.
#[derive(Default)]
pub(crate) struct ResetCursor {
    position: u64,
}

impl ResetCursor {
    /// Call it after the pump, so that the rows no longer hold what was forgiven.
    pub(crate) fn publish(&mut self, node: &Node, listener: &ArcSwapOption<ResetListener>) {
        if node.orders_head() == self.position {
            return;
        }
        let Some(listener) = listener.load_full() else {
            return;
        };
        for tombstone in node.tombstones_since(self.position) {
            if let Tombstone::Reset(reset) = tombstone {
                listener(reset.key, reset.at_ms);
            }
        }
        self.position = node.orders_head();
    }
}

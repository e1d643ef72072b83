//! Reports each reset of a key's counter to the code that emits events.
//!
//! An event such as "this key has used 80% of its quota" has the same id at every member, so that
//! receivers can drop duplicates. After a reset the key can cross the threshold again, which must
//! be a new event, so the id includes the time of the reset. spec: evt-3

use arc_swap::ArcSwapOption;
use gabion_node::Node;
use gabion_rule::Key;
use gabion_wire::Tombstone;

/// Takes a key, and the cluster time of its reset in milliseconds, which is the same at all
/// members.
pub type ResetListener = Box<dyn Fn(Key, u64) + Send + Sync>;

/// How far the listener has followed the node's tombstones.
#[derive(Default)]
pub(crate) struct ResetCursor {
    position: u64,
}

impl ResetCursor {
    /// Passes the resets since the last call to the listener. Without a listener the position
    /// stays, so a listener that is set later gets the earlier resets too.
    ///
    /// Call it after the resets have been applied to the counter table. Otherwise an event could
    /// pair the new reset time with the old count.
    pub(crate) fn publish(&mut self, node: &Node, listener: &ArcSwapOption<ResetListener>) {
        if node.control_head() == self.position {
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
        self.position = node.control_head();
    }
}

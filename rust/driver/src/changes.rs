//! Notices the changes after which a request that waits in a queue may have another limit, or none:
//! flags and resets, manual bans and exemptions, and the entries of lookups.
//!
//! Each of these has a number that moves with every change, so the loop only compares three
//! numbers. If one has moved, the loop has the waiting requests decided again. spec: que-8

use gabion_node::Node;
use gabion_pump::Counters;
use gabion_rule::attributes::Attributes;
use gabion_rule::lists::revision;

/// How often to look.
const EVERY_NS: u64 = 20_000_000;

#[derive(Default)]
pub(crate) struct Changes {
    seen: Option<[u64; 3]>,
    due_ns: u64,
}

impl Changes {
    pub(crate) fn is_due(&self, mono_ns: u64) -> bool {
        mono_ns >= self.due_ns
    }

    /// Returns whether anything has changed since the last call.
    pub(crate) fn look(
        &mut self,
        node: &Node,
        table: &impl Counters,
        attributes: &Attributes,
        mono_ns: u64,
    ) -> bool {
        self.due_ns = mono_ns + EVERY_NS;
        let by_hand = table.denied_keys().map_or(0, |keys| keys.manual_changes());
        let present = [node.orders_head(), by_hand, revision(attributes)];
        let before = self.seen.replace(present);
        before.is_some_and(|before| before != present)
    }
}

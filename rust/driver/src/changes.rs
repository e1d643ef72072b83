//! Detects the changes that can give a queued request another limit, or none.
//!
//! A request that waits in a rule's queue had its limit selected when it arrived. Three things can
//! change that limit meanwhile: flags and resets, manual bans and exemptions, and the entries of
//! lookups (lists such as customers and their plans). Each has a revision number, so the gossip
//! loop only compares three numbers. If any differs, the loop returns the waiting requests to the
//! proxy or server that holds them, to be decided again. spec: que-8

use gabion_node::Node;
use gabion_pump::Counters;
use gabion_rule::attributes::Attributes;
use gabion_rule::lists::revision;

/// The interval between two periodic comparisons.
const EVERY_NS: u64 = 20_000_000;

#[derive(Default)]
pub(crate) struct Changes {
    /// The revisions at the last comparison: of flags and resets, of manual bans and exemptions,
    /// and of lookups.
    seen: Option<[u64; 3]>,
    due_ns: u64,
}

impl Changes {
    pub(crate) fn is_due(&self, mono_ns: u64) -> bool {
        mono_ns >= self.due_ns
    }

    /// Returns whether anything has changed since the last call. The first call returns false.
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

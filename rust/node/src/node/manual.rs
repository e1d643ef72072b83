//! Replicates the bans and exemptions that were given by hand. spec: ban-13, ban-14

use gabion_rule::denied::RECENT_MS;
use gabion_rule::manual::{Kind, Manual};
use gabion_wire::internal::ManualEntry;

use crate::limits::MS;
use crate::node::Node;

impl Node {
    /// Replicates one that was given at this member.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn publish_manual(&mut self, manual: Manual) {
        let until_ms = manual.term.until_ms().max(manual.term.at_ms() + RECENT_MS);
        self.merge_manual(vec![ManualEntry { manual, until_ms }]);
    }

    /// Merges saved ones.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn merge_manual(&mut self, entries: Vec<ManualEntry>) {
        let now_ms = self.cx.now.cluster_ns / MS;
        for entry in entries {
            let merged = self.registers.merge_manual(entry, now_ms);
            self.merged(merged);
        }
    }

    /// Those that arrived after a value of [`Node::orders_head`].
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn manual_since(&self, position: u64) -> impl Iterator<Item = &ManualEntry> {
        self.registers.manual_after(position)
    }

    /// Whether gossip is authenticated, so that exemptions are replicated.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn is_signed(&self) -> bool {
        self.membership.is_signed()
    }
}

impl Node {
    pub(super) fn on_manual(&mut self, at: usize, mut entries: Vec<ManualEntry>) {
        let now_ms = self.cx.now.cluster_ns / MS;
        entries.retain(|ManualEntry { manual, .. }| {
            let is_credible = manual.term.credible(now_ms) == manual.term;
            is_credible && (manual.kind == Kind::Ban || self.is_signed())
        });
        let up_to_date = self.replication.has_sent_registers(at, &self.registers);
        self.merge_manual(entries);
        self.replication
            .skip_received_registers(at, up_to_date, &self.registers);
    }
}

//! Replicates the keys that have left a lookup, so that every member can export their usage.
//! spec: use-8

use gabion_rule::Key;
use gabion_rule::limits::MAX_WINDOW_NS;
use gabion_wire::internal::FormerKey;

use crate::limits::SECOND;
use crate::node::Node;
use crate::registers::Merged;

/// No honest member keeps a key for longer.
const KEPT_MAX_S: u64 = 3 * (MAX_WINDOW_NS / SECOND);

impl Node {
    /// Merges those that this member has found or saved. The node may not know the time yet.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn merge_former_keys(&mut self, entries: Vec<FormerKey>) {
        let now_s = self.cx.now.cluster_ns / SECOND;
        for entry in entries {
            if entry.left_s <= entry.until_s {
                match self.registers.merge_former(entry, now_s) {
                    // The driver logs these, since `Note::RegistersFull` names another cause.
                    Merged::Refused => self.cx.stats.refused_registers += 1,
                    merged => self.merged(merged),
                }
            }
        }
    }

    /// The one with this id.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn former_key(&self, id: Key) -> Option<&FormerKey> {
        self.registers.former().get(id)
    }

    /// All of them.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn former_keys(&self) -> impl Iterator<Item = &FormerKey> {
        self.registers.former().all()
    }

    /// A number that rises when one is added or replaced.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn former_keys_revision(&self) -> u64 {
        self.registers.former().revision
    }

    /// How often there was no room for one.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn former_key_refusals(&self) -> u64 {
        self.registers.former().refusals
    }

    pub(super) fn on_former(&mut self, at: usize, mut entries: Vec<FormerKey>) {
        let latest_s = self.cx.now.cluster_ns / SECOND + KEPT_MAX_S;
        entries.retain(|entry| entry.until_s <= latest_s);
        let up_to_date = self.replication.has_sent_registers(at, &self.registers);
        self.merge_former_keys(entries);
        self.replication
            .skip_received_registers(at, up_to_date, &self.registers);
    }
}

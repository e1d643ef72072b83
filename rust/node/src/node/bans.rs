//! Replicates bans, exemptions and the lists of denied keys.
//!
//! - An automatic ban, or its lifting, is encoded as the tombstone of a key reset, and so
//!   replicates and is saved like one. The greater word wins, which is the later ban or lifting.
//!   spec: ban-6
//! - A manual ban or exemption is a register of its own, in which the greater word also wins.
//!   spec: ban-13

use gabion_rule::Key;
use gabion_rule::denied::{Dated, Denials, RECENT_MS, Scope};
use gabion_rule::manual::Manual;
use gabion_wire::{ManualEntry, origin_weight};

use crate::denials::{ban_of, ban_tombstone};
use crate::limits::MAX_DENIED_KEYS;
use crate::node::Node;

impl Node {
    /// Replicates a key's ban, or its *lifting*, which ends a ban early and is a ban of length 0.
    pub fn publish_ban(&mut self, scope: Scope, key: Key, ban: Dated) {
        let tombstones = self.registers.tombstones();
        // The key's stored ban, if any. Its word is in the field `forgiven`.
        let known = tombstones.resets(key, scope.0, 0).next();
        let until_ms = match ban.until_ms() {
            // A lifting has no end of its own. It must outlast the ban that it ends, or a peer
            // could bring that ban back.
            0 => (ban.at_ms() + RECENT_MS).max(known.map_or(0, |known| known.until_ms)),
            until_ms => until_ms,
        };
        if known.is_none_or(|known| known.forgiven < ban.0) {
            self.store_tombstone(ban_tombstone(scope, key, ban, until_ms));
        }
    }

    /// The bans and liftings that arrived after a value of [`Node::control_head`].
    pub fn bans_since(&self, position: u64) -> impl Iterator<Item = ((Scope, Key), Dated)> + '_ {
        let tombstones = self.registers.tombstones_after(position);
        tombstones.filter_map(|tombstone| ban_of(&tombstone))
    }

    /// Sends this member's denials of a key to its peers, and to those that join while the key is
    /// recent or banned.
    ///
    /// The pump limits this traffic. At an interval of 500 ms for each 32 peers, the pump publishes
    /// up to 2,048 / min(peers, 32) of the keys that the member has denied since, each with the
    /// member's own count. The log keeps the last 8,192 keys. Each link sends the log as it sends
    /// the registers, but after all other content, and nobody forwards it. The receiving pump adds
    /// up the latest count of each peer, for up to 32,768 pairs of key and peer.
    // spec: ban-8
    pub fn publish_denials(&mut self, denials: Denials, ban: Dated) {
        self.denials.push(denials, ban.until_ms());
        self.cx.due.invalidate();
    }

    /// The denials that peers have sent since the last call, each with the sender's member id.
    pub fn take_denials(&mut self) -> Vec<(u64, Denials)> {
        std::mem::take(&mut self.received_denials)
    }

    /// Queues a peer's denials, unless it has another counter secret, so that its keys mean nothing
    /// here.
    pub(super) fn on_denials(&mut self, link_id: usize, all: Vec<Denials>) {
        if let Some(link) = self.membership.links().get(link_id)
            && !self.membership.has_other_secret(link)
            && let Some(member) = link.origin().map(origin_weight)
        {
            let room = MAX_DENIED_KEYS.saturating_sub(self.received_denials.len());
            let all = all.into_iter().take(room).map(|denials| (member, denials));
            self.received_denials.extend(all);
        }
    }
}

impl Node {
    /// Replicates a manual ban or exemption that was given at this member. Its register is kept
    /// until its end, and for at least ten minutes, so that a lifting has time to spread.
    pub fn publish_manual(&mut self, manual: Manual) {
        let until_ms = manual.until_ms().max(manual.term.at_ms() + RECENT_MS);
        self.merge_manual(vec![ManualEntry { manual, until_ms }]);
    }

    /// Merges manual bans and exemptions, such as those of a state file.
    pub fn merge_manual(&mut self, entries: Vec<ManualEntry>) {
        let now_ms = self.cx.now.cluster.as_millis();
        for entry in entries {
            let merged = self.registers.merge_manual(entry, now_ms);
            self.merged(merged);
        }
    }

    /// The manual bans and exemptions that arrived after a value of [`Node::control_head`].
    pub fn manual_since(&self, position: u64) -> impl Iterator<Item = &ManualEntry> {
        self.registers.manual_after(position)
    }

    /// Merges a peer's entries. An entry from a clock that is far ahead is dropped, since it would
    /// beat every later command. The entries are merged so that they are not sent back to that
    /// peer.
    pub(super) fn on_manual(&mut self, link_id: usize, mut entries: Vec<ManualEntry>) {
        let now_ms = self.cx.now.cluster.as_millis();
        entries.retain(|ManualEntry { manual, .. }| manual.term.credible(now_ms) == manual.term);
        self.merge_without_echo(link_id, |node| node.merge_manual(entries));
    }
}

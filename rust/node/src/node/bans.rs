//! Replicates bans and the lists of denied keys. spec: ban-6, ban-8

use gabion_rule::Key;
use gabion_rule::denied::{Dated, Denials, RECENT_MS, Scope};
use gabion_wire::origin_weight;

use crate::denials::{ban_of, ban_tombstone};
use crate::limits::MAX_DENIED_KEYS;
use crate::node::Node;

#[doc(hidden)]
impl Node {
    /// Replicates a key's ban, or its lifting. That is kept for as long as the ban that it ends.
    pub fn publish_ban(&mut self, subject: (Scope, Key), ban: Dated) {
        let (scope, key) = subject;
        let tombstones = self.registers.tombstones();
        let known = tombstones.resets(key, scope.0, 0).next();
        let until_ms = match ban.until_ms() {
            0 => (ban.at_ms() + RECENT_MS).max(known.map_or(0, |known| known.until_ms)),
            until_ms => until_ms,
        };
        if known.is_none_or(|known| known.forgiven < ban.0) {
            self.store_tombstone(ban_tombstone(scope, key, ban, until_ms));
        }
    }

    /// The bans and liftings that arrived after a value of [`Node::orders_head`].
    pub fn bans_since(&self, place: u64) -> impl Iterator<Item = ((Scope, Key), Dated)> + '_ {
        let tombstones = self.registers.tombstones_after(place);
        tombstones.filter_map(|tombstone| ban_of(&tombstone))
    }

    /// Sends this member's denials of a key to its peers, and to those that join while the key is
    /// recent or banned.
    pub fn publish_denials(&mut self, denials: Denials, ban: Dated) {
        self.denials.push(denials, ban.until_ms());
        self.cx.due.invalidate();
    }

    /// The denials that peers have sent since the last call, each with the sender's member id.
    pub fn take_denials(&mut self) -> Vec<(u64, Denials)> {
        std::mem::take(&mut self.received_denials)
    }

    pub(super) fn on_denials(&mut self, at: usize, all: Vec<Denials>) {
        let link = self.membership.links().get(at);
        let link = link.filter(|link| !self.membership.has_other_secret(link));
        if let Some(member) = link.and_then(|link| link.origin()).map(origin_weight) {
            let room = MAX_DENIED_KEYS.saturating_sub(self.received_denials.len());
            let all = all.into_iter().take(room).map(|denials| (member, denials));
            self.received_denials.extend(all);
        }
    }
}

//! Keeps the one gap that names cannot close: the list has changed between the last member of
//! release 0.4 and the first sweep, so nobody can name the keys that have left. spec: use-13
//!
//! That release has a register with the digest of a lookup's latest version, and one for each
//! version that nobody has compared with a later one. This release keeps the first of those
//! current, or a member would report a change that it has not seen after a rollback.

use gabion_rule::{Key, flag_name};

use super::pairs::{Pairs, VERSIONS, pair_of};
use super::store::unix_ms;
use super::tracked::Tracked;

/// The second number in the register of a version. The first is when it was last in use.
const UNSEEN: u64 = 0;
const COMPARED: u64 = 1;
/// Below these bits, a sequence number counts changes. Above them is its inverted start.
const CHANGE_BITS: u32 = 20;

/// The registers of one lookup, at a member whose entries have `digest`.
pub(super) struct Versions<'a> {
    pub(super) pairs: Pairs<'a>,
    pub(super) lookup: &'a Tracked,
    pub(super) digest: u64,
}

impl Versions<'_> {
    fn id_of(&self, version: u64) -> Key {
        Key::new(flag_name(&self.lookup.name), version)
    }

    /// The register of the latest version, and a copy that only this release writes.
    fn latest_ids(&self) -> [Key; 2] {
        let name = flag_name(&self.lookup.name);
        [Key::new(!name, name), Key::new(!name, !name)]
    }

    /// Release 0.4 has a second register for the entries of a version that no peer was told of.
    fn own_ids(&self) -> [Key; 2] {
        [self.digest, !self.digest].map(|version| self.id_of(version))
    }

    fn raise(&mut self, id: Key, pair: (u64, u64)) {
        self.pairs.raise(self.lookup.kept_s, VERSIONS, id, pair);
    }

    fn unseen_s(&self, id: Key) -> Option<u64> {
        let (used_s, state) = self.pairs.get(id)?;
        (state == UNSEEN).then_some(used_s)
    }

    /// Whether a sweep here would close the gap, since this member has that very version.
    pub(super) fn has_unseen(&self) -> bool {
        self.own_ids().iter().any(|id| self.unseen_s(*id).is_some())
    }

    /// When any other such version was last in use; 0 for never.
    pub(super) fn last_unseen_s(&self) -> u64 {
        let own = self.own_ids();
        let registers = self.pairs.node.former_keys();
        let others = registers.filter(|other| other.id.a == own[0].a && !own.contains(&other.id));
        let unseen = others
            .filter_map(pair_of)
            .filter(|(_, state)| *state == UNSEEN);
        unseen.map(|(used_s, _)| used_s).fold(0, u64::max)
    }

    /// Follows a sweep. `is_final` if no member of an earlier release is counting.
    pub(super) fn take_over(&mut self, is_final: bool) {
        let [latest, copy] = self.latest_ids().map(|id| self.pairs.get(id));
        if let Some((_, version)) = latest.filter(|_| latest != copy)
            && version != self.digest
            && !self.lookup.has_replaced(version)
        {
            self.raise(self.id_of(version), (self.pairs.now_s, UNSEEN));
        }
        for id in self.own_ids() {
            if let (Some(used_s), true) = (self.unseen_s(id), is_final) {
                self.raise(id, (used_s, COMPARED));
            }
        }
    }

    /// Makes this member's version the latest.
    pub(super) fn announce(&mut self) {
        let ids = self.latest_ids();
        // The oldest sequence wins, so a member that has yet to hear its peers overwrites nothing.
        let first = (!unix_ms() << CHANGE_BITS, self.digest);
        let (number, version) = self.pairs.get(ids[0]).unwrap_or(first);
        let number = number.saturating_add((version != self.digest).into());
        for id in ids {
            self.raise(id, (number, self.digest));
        }
    }
}

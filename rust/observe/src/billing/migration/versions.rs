//! Reports the one gap in usage exports that an upgrade from release 0.4 can leave. spec: use-13
//!
//! Release 0.4 records no names. If a list changes between its last member and the first sweep,
//! nobody can name the keys that have left, and that version of the list is *unseen*.

use gabion_rule::{Key, flag_name};

use crate::billing::pairs::{Pairs, VERSIONS, pair_of};
use crate::billing::store::unix_ms;
use crate::billing::tracked::Tracked;

/// The second number in the register of a version whose keys nobody has named. The first number is
/// when the version was last in use.
const UNSEEN: u64 = 0;
/// Replaces `UNSEEN` once a member has swept that version. It is greater, so it wins the merge.
const COMPARED: u64 = 1;
/// The register of the latest version has a sequence number and the digest. These lower bits of the
/// number count changes, and the bits above have the inverted time at which the sequence began.
const CHANGE_BITS: u32 = 20;

/// The registers of one lookup, at a member whose entries have `digest`.
pub(in crate::billing) struct Versions<'a> {
    pairs: Pairs<'a>,
    lookup: &'a Tracked,
    digest: u64,
}

impl<'a> Versions<'a> {
    pub(in crate::billing) fn new(pairs: Pairs<'a>, lookup: &'a Tracked, digest: u64) -> Self {
        Self {
            pairs,
            lookup,
            digest,
        }
    }

    /// The register that can mark a version as unseen. All those of one lookup share the first half
    /// of their id (`a`), which is the hash of the lookup's name.
    fn id_of(&self, version: u64) -> Key {
        Key::new(flag_name(&self.lookup.name), version)
    }

    /// The register of the latest version, and a copy that only this release writes. If the two
    /// differ, release 0.4 has written last.
    fn latest_ids(&self) -> [Key; 2] {
        let name = flag_name(&self.lookup.name);
        [Key::new(!name, name), Key::new(!name, !name)]
    }

    /// The two registers that can mark this member's version as unseen. Release 0.4 uses the
    /// second, with the inverted digest, for the entries of a version that no peer was told of.
    fn own_ids(&self) -> [Key; 2] {
        [self.digest, !self.digest].map(|version| self.id_of(version))
    }

    /// Merges a pair into a register, which is kept for as long as an export can need it.
    fn raise(&mut self, id: Key, first: u64, second: u64) {
        self.pairs
            .raise(self.lookup.kept_s, VERSIONS, id, first, second);
    }

    /// When the version of this register was last in use, if it is marked as unseen.
    fn unseen_s(&self, id: Key) -> Option<u64> {
        let (used_s, state) = self.pairs.get(id)?;
        (state == UNSEEN).then_some(used_s)
    }

    /// Whether a sweep here would close the gap, since this member has that very version.
    pub(in crate::billing) fn has_unseen(&self) -> bool {
        self.own_ids().iter().any(|id| self.unseen_s(*id).is_some())
    }

    /// When any unseen version other than this member's was last in use; 0 for never.
    pub(in crate::billing) fn last_unseen_s(&self) -> u64 {
        let ids = self.own_ids();
        let registers = self.pairs.node.former_keys();
        let others = registers.filter(|other| other.id.a == ids[0].a && !ids.contains(&other.id));
        let unseen = others
            .filter_map(pair_of)
            .filter(|(_, state)| *state == UNSEEN);
        unseen.map(|(used_s, _)| used_s).fold(0, u64::max)
    }

    /// Call it after a sweep. Marks the latest version of release 0.4 as unseen if this member has
    /// never had it. It also clears that mark from this member's version.
    pub(in crate::billing) fn take_over(&mut self) {
        let [latest, copy] = self.latest_ids().map(|id| self.pairs.get(id));
        // A version that this member has had and replaced is not unseen, since the member saw its
        // entries leave.
        if let Some((_, version)) = latest
            && latest != copy
            && version != self.digest
            && !self.lookup.has_replaced(version)
        {
            self.raise(self.id_of(version), self.pairs.now_s, UNSEEN);
        }
        for id in self.own_ids() {
            if let Some(used_s) = self.unseen_s(id) {
                self.raise(id, used_s, COMPARED);
            }
        }
    }

    /// Makes this member's version the latest, or a later change of the list would be taken for an
    /// unseen version.
    pub(in crate::billing) fn announce(&mut self) {
        let ids = self.latest_ids();
        // A new sequence starts with the inverted time, so the oldest sequence is the greatest and
        // wins. A member that has yet to hear its peers thus overwrites nothing.
        let first = (!unix_ms() << CHANGE_BITS, self.digest);
        let (number, version) = self.pairs.get(ids[0]).unwrap_or(first);
        // Another version needs a higher number to win the merge.
        let number = number.saturating_add((version != self.digest).into());
        for id in ids {
            self.raise(id, number, self.digest);
        }
    }
}

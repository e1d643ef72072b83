//! Stores billing's shared facts as pairs of numbers, in the node's registers for former keys, so
//! that they need no message of their own. The greater pair wins a merge, whatever the order of
//! updates, so a time of which the earliest must win is stored inverted.

pub(super) use gabion_node::LAPSES;
use gabion_node::Node;
use gabion_rule::Key;
use gabion_wire::FormerKey;

/// A former key's register has the hash of its lookup's name. In place of that hash, these
/// constants say what kind of register it is. This kind records that one rule has replaced another.
pub(super) const INTERRUPTED: u64 = u64::from_be_bytes(*b"replaced");
/// The versions of a lookup's list.
pub(super) const VERSIONS: u64 = u64::from_be_bytes(*b"versions");
/// A lookup's new entries, which only release 0.4 writes.
pub(super) const ARRIVALS: u64 = u64::from_be_bytes(*b"arrivals");

/// Decodes the pair of a register, which has a `left_s` of 0, and two big-endian numbers in
/// `sealed`.
pub(super) fn pair_of(register: &FormerKey) -> Option<(u64, u64)> {
    let (first, rest) = register.sealed.split_first_chunk()?;
    Some((
        u64::from_be_bytes(*first),
        u64::from_be_bytes(*rest.first_chunk()?),
    ))
}

/// A node's pairs at one moment.
pub(super) struct Pairs<'a> {
    pub(super) node: &'a mut Node,
    pub(super) now_s: u64,
}

impl Pairs<'_> {
    pub(super) fn get(&self, id: Key) -> Option<(u64, u64)> {
        pair_of(self.node.former_key(id)?)
    }

    /// Merges a pair into the register `id`, keeps the register for at least `kept_s` from now, and
    /// returns the winning pair. `lookup` says what kind of register it is.
    pub(super) fn raise(
        &mut self,
        kept_s: u64,
        lookup: u64,
        id: Key,
        first: u64,
        second: u64,
    ) -> (u64, u64) {
        let register = self.node.former_key(id);
        let needed_s = self.now_s + kept_s;
        let shared = register.and_then(pair_of).unwrap_or_default();
        let winner = shared.max((first, second));
        if winner != shared || register.is_none_or(|known| known.until_s < needed_s) {
            self.node.merge_former_keys(vec![FormerKey {
                lookup,
                id,
                left_s: 0,
                // The margin spares the register a renewal at every call.
                until_s: needed_s + kept_s / 4,
                sealed: [winner.0.to_be_bytes(), winner.1.to_be_bytes()].concat(),
            }]);
        }
        winner
    }
}

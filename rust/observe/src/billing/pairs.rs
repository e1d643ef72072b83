//! Pairs of numbers that members replicate and save as they do former keys. The greater pair wins,
//! so a time that must fall is inverted.

use gabion_node::Node;
use gabion_rule::Key;
use gabion_wire::internal::FormerKey;

/// Stand for the lookup in the registers of a rule's interruptions, of a lookup's versions and
/// new entries, and of lapses.
pub(super) const INTERRUPTED: u64 = u64::from_be_bytes(*b"replaced");
pub(super) const VERSIONS: u64 = u64::from_be_bytes(*b"versions");
pub(super) const ARRIVALS: u64 = u64::from_be_bytes(*b"arrivals");
pub(super) const LAPSES: u64 = u64::from_be_bytes(*b"a lapse ");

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

    /// Merges a pair into a register, keeps that for at least `kept_s`, and returns the winner.
    pub(super) fn raise(
        &mut self,
        kept_s: u64,
        lookup: u64,
        id: Key,
        own: (u64, u64),
    ) -> (u64, u64) {
        let register = self.node.former_key(id);
        let needed_s = self.now_s + kept_s;
        let shared = register.and_then(pair_of).unwrap_or_default();
        let winner = shared.max(own);
        if winner != shared || register.is_none_or(|own| own.until_s < needed_s) {
            self.node.merge_former_keys(vec![FormerKey {
                lookup,
                id,
                left_s: 0,
                until_s: needed_s + kept_s / 4,
                sealed: [winner.0.to_be_bytes(), winner.1.to_be_bytes()].concat(),
            }]);
        }
        winner
    }
}

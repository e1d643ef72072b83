//! Running totals for statistics that few rules have, such as bans started. They are in the memory
//! of the denied keys, so all workers share them and they outlive reloads.

use super::{AT_TOTALS, DeniedKeys, TOTALS};
use crate::mem::Mem;
use crate::word::index;

/// The entries in which a total may be. An entry is a name, or 0 if it is free, and a value.
/// Entries are never removed, and a total that finds no entry is dropped.
fn positions(name: u64) -> impl Iterator<Item = usize> {
    let first = index(name % TOTALS as u64);
    (first..first + 64).map(|at| AT_TOTALS + 2 * (at % TOTALS))
}

impl DeniedKeys {
    /// The word of a total, which is added if it is new.
    fn claim_total(&self, name: u64) -> Option<usize> {
        for at in positions(name) {
            match self.0.cas(at, 0, name) {
                // Another total has this entry. In any other case it is ours, already or from now
                // on.
                Err(other) if other != name => {}
                _ => return Some(at + 1),
            }
        }
        None
    }

    /// Adds to the total with this name, if there is room for it.
    pub fn add_to_total(&self, name: u64, amount: u64) {
        if let Some(at) = self.claim_total(name) {
            self.0.fetch_add(at, amount);
        }
    }

    /// Replaces the total with this name, if there is space for it.
    pub fn set_total(&self, name: u64, value: u64) {
        if let Some(at) = self.claim_total(name) {
            self.0.swap(at, value);
        }
    }

    /// The total with this name; 0 if there is none.
    pub fn total(&self, name: u64) -> u64 {
        let found = positions(name).find(|at| self.0.load(*at) == name);
        found.map_or(0, |at| self.0.load(at + 1))
    }
}

//! Maps the limiters' indexes from before a reload to those after it.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::RuleIdx;

/// The new index of each limiter, by its old one. Every component that stores indexes passes them
/// through it, which also drops the entries of limiters that are gone.
#[derive(Clone, Debug, Default)]
pub struct Renumbering(pub(crate) Vec<Option<RuleIdx>>);

impl Renumbering {
    /// `None` if the limiter is gone.
    pub fn get(&self, old: RuleIdx) -> Option<RuleIdx> {
        self.0.get(usize::from(old)).copied().flatten()
    }

    /// The old and the new index of each limiter that stays.
    pub fn pairs(&self) -> impl Iterator<Item = (RuleIdx, RuleIdx)> + '_ {
        let all = (0..=RuleIdx::MAX).zip(&self.0);
        all.filter_map(|(old, new)| Some((old, (*new)?)))
    }

    /// Gives an item its new index. Returns false if its limiter is gone.
    pub fn apply(&self, limiter: &mut RuleIdx) -> bool {
        let Some(new) = self.get(*limiter) else {
            return false;
        };
        *limiter = new;
        true
    }

    /// Renumbers the items of a set, in each of which `limiter` finds the index.
    pub fn set<K: Ord>(&self, set: &mut BTreeSet<K>, limiter: fn(&mut K) -> &mut RuleIdx) {
        for mut item in std::mem::take(set) {
            if self.apply(limiter(&mut item)) {
                set.insert(item);
            }
        }
    }

    /// Renumbers the keys of a map.
    pub fn map<K: Ord, V>(&self, map: &mut BTreeMap<K, V>, limiter: fn(&mut K) -> &mut RuleIdx) {
        for (mut key, value) in std::mem::take(map) {
            if self.apply(limiter(&mut key)) {
                map.insert(key, value);
            }
        }
    }
}

//! The pump's bookkeeping beside the counter table, all of which is bounded in size.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use gabion_node::Renumbering;
use gabion_rule::{Key, RuleIdx};
use gabion_table::DirtyRow;

/// The bounds of a range over all keys.
const KEY_MIN: Key = Key { a: 0, b: 0 };
const KEY_MAX: Key = Key {
    a: u64::MAX,
    b: u64::MAX,
};

/// Bases per (rule, epoch, key). A *base* is the local hits that were announced to the node but are
/// no longer in a row, for example after an eviction. The pump adds it to the row's count.
///
/// A base is kept until its epoch expires. Once the map is full, a new base is dropped and counted.
/// The key's announced count then stalls until its row's count passes it, which undercounts.
/// Entries are ordered by epoch within a rule, so expiry takes from the front.
// defines: pmp-9
#[derive(Debug)]
pub(crate) struct Bases<E = u64> {
    /// `E` is an epoch, or the start of a token bucket's interval.
    map: BTreeMap<(RuleIdx, E, Key), u32>,
    /// The most entries.
    max: usize,
}

impl<E: Copy + Default + Ord> Bases<E> {
    pub(crate) fn new(max: usize) -> Self {
        Bases {
            map: BTreeMap::new(),
            max,
        }
    }

    pub(crate) fn max(&self) -> usize {
        self.max
    }

    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Follows a reload, which can give each rule a new index. Keeps only the bases of the rules
    /// for whose new index `stay` holds.
    pub(crate) fn renumber(
        &mut self,
        renumbering: &Renumbering,
        stay: impl Fn(RuleIdx) -> bool,
        max: usize,
    ) {
        renumbering.map(&mut self.map, |(rule, ..)| rule);
        self.map.retain(|(rule, ..), _| stay(*rule));
        self.max = max;
    }

    /// The base of (rule, epoch, key), 0 when there is none.
    pub(crate) fn get(&self, rule: RuleIdx, epoch: E, key: Key) -> u32 {
        if self.map.is_empty() {
            return 0;
        }
        self.map.get(&(rule, epoch, key)).copied().unwrap_or(0)
    }

    /// Sets a base; false when the map is full and holds none for it.
    pub(crate) fn set(&mut self, rule: RuleIdx, epoch: E, key: Key, base: u32) -> bool {
        let full = self.map.len() >= self.max;
        match self.map.entry((rule, epoch, key)) {
            Entry::Occupied(mut held) => {
                held.insert(base);
                true
            }
            Entry::Vacant(_) if full => false,
            Entry::Vacant(free) => {
                free.insert(base);
                true
            }
        }
    }

    /// Calls [`Bases::expire`] for each rule that has a base. `oldest` gives the first epoch that a
    /// rule keeps, and `budget` applies to each rule.
    pub(crate) fn expire_all(&mut self, oldest: impl Fn(RuleIdx) -> E, budget: usize) {
        let mut from = Some(0);
        while let Some(rule) = from.and_then(|from| self.next_rule(from)) {
            from = rule.checked_add(1);
            self.expire(rule, oldest(rule), budget);
        }
    }

    /// The first rule from `from` on that has a base.
    fn next_rule(&self, from: RuleIdx) -> Option<RuleIdx> {
        let (&(rule, ..), _) = self.map.range((from, E::default(), KEY_MIN)..).next()?;
        Some(rule)
    }

    /// Drops at most `budget` bases of `rule` whose epoch is before `oldest`.
    pub(crate) fn expire(&mut self, rule: RuleIdx, oldest: E, budget: usize) {
        let low = (rule, E::default(), KEY_MIN);
        let high = (rule, oldest, KEY_MIN);
        for _ in 0..budget {
            let Some((&dead, _)) = self.map.range(low..high).next() else {
                return;
            };
            self.map.remove(&dead);
        }
    }
}

/// A bounded set of counters whose remote total is for an epoch too far ahead for the table. The
/// total itself stays in the node, and is published when the epoch begins locally.
#[derive(Debug)]
pub(crate) struct FutureTotals {
    set: BTreeSet<(RuleIdx, u64, Key)>,
    max: usize,
}

impl FutureTotals {
    pub(crate) fn new(max: usize) -> Self {
        FutureTotals {
            set: BTreeSet::new(),
            max,
        }
    }

    /// Follows a reload, which can give each rule a new index. An index from `rules` on is that of
    /// a removed rule, whose entries are dropped.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering, rules: usize, max: usize) {
        renumbering.set(&mut self.set, |(rule, ..)| rule);
        self.set.retain(|(rule, ..)| usize::from(*rule) < rules);
        self.max = max;
    }

    /// Adds (rule, epoch, key); false when the set is full.
    pub(crate) fn keep(&mut self, rule: RuleIdx, epoch: u64, key: Key) -> bool {
        if self.set.len() >= self.max && !self.set.contains(&(rule, epoch, key)) {
            return false;
        }
        self.set.insert((rule, epoch, key));
        true
    }

    /// The first rule from `from` on that has an entry.
    pub(crate) fn next_rule(&self, from: RuleIdx) -> Option<RuleIdx> {
        let &(rule, ..) = self.set.range((from, 0, KEY_MIN)..).next()?;
        Some(rule)
    }

    /// Removes and returns an entry of `rule` whose epoch is `epoch_now` or older.
    pub(crate) fn take(&mut self, rule: RuleIdx, epoch_now: u64) -> Option<(u64, Key)> {
        let low = (rule, 0, KEY_MIN);
        let high = (rule, epoch_now, KEY_MAX);
        let &(_, epoch, key) = self.set.range(low..=high).next()?;
        self.set.remove(&(rule, epoch, key));
        Some((epoch, key))
    }
}

/// How a row has changed since the last visit. The table raises a row's *generation* each time that
/// a key claims it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowChange {
    /// The same (generation, key).
    Same,
    /// This pump never saw the row in use. The row can be new, or can be left from an earlier pump,
    /// so the caller decides whether it has started from zero.
    First,
    /// It held another key or generation.
    Changed,
}

/// Which (generation, key) the pump last saw in each row: 4 bytes per row. Local counts are
/// announced as absolute values, so the pump must notice when a row has started from zero again.
///
/// `Changed` makes the key's announced hits its base. If that is wrong, the row still holds those
/// hits, and they are announced twice. A wrong `Same` only delays a base until the count is seen to
/// be lower than announced. So an unknown rule gives `Same`.
#[derive(Debug, Default)]
pub(crate) struct RowHistory {
    rules: Vec<RuleRows>,
}

/// One rule's part of a [`RowHistory`].
#[derive(Debug)]
struct RuleRows {
    /// Rules can share a pool of rows. This is the first rule of the pool, which holds the tags for
    /// all.
    pool: RuleIdx,
    /// Each page is allocated on its first visit, so memory follows the rows that are in use.
    pages: Vec<Option<Box<[u32; PAGE_TAGS]>>>,
}

/// The tags in one page, which takes 4 KiB.
const PAGE_TAGS: usize = 1_024;

/// Packs a row's generation and 15 bits of its key into a *tag*. The key's bits detect a generation
/// that wrapped while the gossip thread was stalled. The lowest bit is always set, because 0 means
/// "never seen". Generation 5 of a key whose halves end in 0xab and 0xcc has the tag 0x0005_abcd.
fn tag_of(generation: u16, key: Key) -> u32 {
    let [a, ..] = key.a.to_le_bytes();
    let [b, ..] = key.b.to_le_bytes();
    u32::from(generation) << 16 | u32::from(a) << 8 | u32::from(b) | 1
}

impl RowHistory {
    /// Adds the next rule. `pool` is the first rule that shares its rows, which may be the rule
    /// itself.
    pub(crate) fn push_rule(&mut self, pool: RuleIdx) {
        let pages = Vec::new();
        self.rules.push(RuleRows { pool, pages });
    }

    /// Whether the rules have been added, which the pump's first turn does.
    pub(crate) fn ready(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Whether the row had the same generation and key at the last visit. Unlike `visit`, it
    /// records nothing.
    pub(crate) fn has_visited(&self, row: &DirtyRow) -> bool {
        let rule = self.rules.get(usize::from(row.rule));
        let pool = rule.and_then(|rule| self.rules.get(usize::from(rule.pool)));
        let line_index = row.row as usize;
        let page = pool.and_then(|pool| pool.pages.get(line_index / PAGE_TAGS)?.as_ref());
        page.is_some_and(|page| page[line_index % PAGE_TAGS] == tag_of(row.generation, row.key))
    }

    /// Records what `row` holds now, and returns how that changed.
    pub(crate) fn visit(
        &mut self,
        rule: RuleIdx,
        row: u32,
        generation: u16,
        key: Key,
    ) -> RowChange {
        let tag = tag_of(generation, key);
        let pool = self.rules.get(usize::from(rule)).map(|rule| rule.pool);
        let Some(pool) = pool.and_then(|pool| self.rules.get_mut(usize::from(pool))) else {
            return RowChange::Same;
        };
        let page = row as usize / PAGE_TAGS;
        if page >= pool.pages.len() {
            pool.pages.resize(page + 1, None);
        }
        let page = pool.pages[page].get_or_insert_with(|| Box::new([0; PAGE_TAGS]));
        match std::mem::replace(&mut page[row as usize % PAGE_TAGS], tag) {
            0 => RowChange::First,
            held if held == tag => RowChange::Same,
            _ => RowChange::Changed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u64) -> Key {
        Key { a: n, b: n }
    }

    #[test]
    fn bases_are_bounded_and_expire_by_epoch() {
        let mut bases = Bases::new(2);
        assert!(bases.set(0, 7, key(1), 10));
        assert!(bases.set(0, 8, key(1), 11));
        assert!(!bases.set(0, 8, key(2), 12), "full");
        assert!(
            bases.set(0, 8, key(1), 13),
            "an entry that is there can be raised when full"
        );
        bases.expire(0, 8, 10);
        assert_eq!((bases.get(0, 7, key(1)), bases.get(0, 8, key(1))), (0, 13));
        assert_eq!(bases.len(), 1);
    }

    #[test]
    fn expiry_keeps_other_rules_and_its_budget() {
        let mut bases = Bases::new(10);
        for n in 0..4 {
            assert!(bases.set(1, n, key(n), 1));
            assert!(bases.set(2, n, key(n), 1));
        }
        bases.expire(1, 4, 3);
        assert_eq!(bases.len(), 5);
        bases.expire(1, 4, 3);
        assert_eq!(bases.len(), 4);
        assert_eq!(bases.get(2, 0, key(0)), 1);
    }

    #[test]
    fn early_totals_wait_for_their_epoch_and_are_bounded() {
        let mut early = FutureTotals::new(2);
        assert!(early.keep(0, 11, key(1)) && early.keep(0, 12, key(1)));
        assert!(!early.keep(0, 12, key(2)), "full");
        assert!(early.keep(0, 11, key(1)), "already there");
        assert_eq!(early.take(0, 10), None);
        assert_eq!(early.take(1, 20), None);
        assert_eq!(early.take(0, 11), Some((11, key(1))));
        assert_eq!(early.take(0, 11), None);
        assert_eq!(early.take(0, 13), Some((12, key(1))));
    }

    #[test]
    fn a_row_is_new_once_per_generation_or_key() {
        let mut seen = RowHistory::default();
        assert!(!seen.ready());
        seen.push_rule(0);
        assert_eq!(
            seen.visit(0, 3, 0, key(0)),
            RowChange::First,
            "also generation 0 of key 0"
        );
        assert_eq!(seen.visit(0, 3, 0, key(0)), RowChange::Same);
        assert_eq!(seen.visit(0, 3, 1, key(0)), RowChange::Changed);
        assert_eq!(
            seen.visit(0, 3, 1, key(2)),
            RowChange::Changed,
            "a wrapped generation"
        );
        assert_eq!(seen.visit(0, 4, 1, key(2)), RowChange::First, "it grows");
        assert_eq!(seen.visit(1, 0, 1, key(2)), RowChange::Same, "no such rule");
    }
}

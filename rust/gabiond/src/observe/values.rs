//! Verdict counters per descriptor value, for the rule option `metric_values`.
//!
//! The counters are in a fixed-size, lock-free hash table, so a decision neither blocks nor
//! allocates. Values that find no slot share one overflow counter per rule.
//!
//! The table uses linear probing, and a slot is claimed once and never freed. A reload builds a new
//! table, which shares the counters of unchanged rules with the old one.
//!
//! `metric_values` names keys of a rule, such as `plan`, whose values each get their own metric
//! series. The engine calls `Values::add` for each verdict of such a rule, and a scrape reads
//! `Values::counts`. Clients can choose values, which is why the table has a fixed size. A
//! `RuleTally` is one set of verdict counters. Each rule also has its own, which survives reloads,
//! so its address identifies the rule.

use std::collections::hash_map::RandomState;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use gabion_observe::masking;
use gabion_observe::sampling::text::{Formatter, Text};
use gabion_rule::Rule;

use crate::tally::RuleTally;
use gabion_pipeline::stats::{RuleCounts, Said};

/// The longest probe sequence. Values that find no slot within it use the overflow counter.
const PROBES: usize = 16;

/// The per-value counters of one policy's rules.
#[derive(Debug)]
pub struct Values {
    /// At least twice as many as may be used, to keep probe sequences short.
    slots: Box<[Slot]>,
    /// How many more slots may be claimed.
    left: AtomicUsize,
    hasher: RandomState,
    /// The overflow counter of each rule, in order; `None` for rules without `metric_values`.
    overflow: Box<[Option<Arc<RuleTally>>]>,
}

#[derive(Debug, Default)]
struct Slot {
    /// The hash of the rule and values, or 0 while the slot is free. Set once.
    tag: AtomicU64,
    cell: Arc<Cell>,
}

/// The counters of one set of values. The tables before and after a reload share a cell, so that no
/// count is lost.
#[derive(Debug, Default)]
struct Cell {
    /// Set only by the thread that claimed the slot, so setting it never blocks.
    labels: OnceLock<Labels>,
    tally: RuleTally,
}

#[derive(Debug)]
struct Labels {
    /// Identifies the rule across reloads by address. Holding it prevents the address's reuse.
    rule: Arc<RuleTally>,
    /// The values as `key=value,key=value`, which may be masked or cut short.
    text: Text,
    /// A hash of the full text, which keeps apart the labels that were cut short.
    hash: u64,
}

/// The counters from before a reload, with the rules and tallies that they belong to.
#[derive(Clone, Copy)]
pub(crate) struct Before<'b> {
    pub(crate) values: &'b Values,
    pub(crate) rules: &'b [Rule],
    pub(crate) tallies: &'b [Arc<RuleTally>],
}

/// A rule's counts for one set of values, or its overflow counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counted {
    /// The values as `key=value,key=value` and a hash of their full text; `None` for the overflow.
    pub values: Option<(Text, u64)>,
    /// The verdict counts.
    pub counts: RuleCounts,
}

/// One verdict of a rule.
#[derive(Clone, Copy, Debug)]
pub struct Verdict {
    /// The outcome.
    pub said: Said,
    /// Whether the counter was near its limit.
    pub near: bool,
    /// Hits charged.
    pub hits: u32,
}

impl Before<'_> {
    /// The overflow counter of the old rule at `index`, if `rule` has the same `metric_values`.
    fn overflow_for(self, rule: &Rule, index: usize) -> Option<Arc<RuleTally>> {
        if self.rules.get(index)?.metric_values != rule.metric_values {
            return None;
        }
        self.values.overflow.get(index)?.clone()
    }
}

impl Values {
    /// Creates counters for at most `most` sets of values; `None` if no rule has `metric_values`.
    /// `tallies` is parallel to `rules`. A rule keeps its counters from `before` if it has the same
    /// tally there and its `metric_values` are unchanged.
    pub(crate) fn new(
        most: usize,
        rules: &[Rule],
        tallies: &[Arc<RuleTally>],
        before: Option<Before<'_>>,
    ) -> Option<Self> {
        if rules.iter().all(|rule| rule.metric_values.is_empty()) {
            return None;
        }
        let old_tallies = before.into_iter().flat_map(|before| before.tallies);
        let positions: BTreeMap<_, usize> = old_tallies.map(Arc::as_ptr).zip(0..).collect();
        let mut overflow = Vec::new();
        let mut kept = BTreeSet::new();
        for (rule, tally) in rules.iter().zip(tallies) {
            if rule.metric_values.is_empty() {
                overflow.push(None);
                continue;
            }
            let inherited = match (before, positions.get(&Arc::as_ptr(tally))) {
                (Some(before), Some(&index)) => before.overflow_for(rule, index),
                _ => None,
            };
            if inherited.is_some() {
                kept.insert(Arc::as_ptr(tally));
            }
            overflow.push(Some(inherited.unwrap_or_default()));
        }
        let slots = (2 * most.max(1)).next_power_of_two();
        let values = Self {
            slots: (0..slots).map(|_| Slot::default()).collect(),
            left: AtomicUsize::new(most),
            // Inherited slots keep their tags, so the hasher must stay the same.
            hasher: before.map_or_else(RandomState::new, |before| before.values.hasher.clone()),
            overflow: overflow.into(),
        };
        Some(match before {
            Some(before) => values.inherit(before.values, &kept),
            None => values,
        })
    }

    /// Takes over the counters of the rules in `kept`.
    fn inherit(mut self, before: &Values, kept: &BTreeSet<*const RuleTally>) -> Self {
        for slot in &before.slots {
            let tag = slot.tag.load(Ordering::Acquire);
            let rule = slot.cell.labels.get().map(|labels| &labels.rule);
            let stays = rule.is_some_and(|rule| kept.contains(&Arc::as_ptr(rule)));
            // A slot that is being claimed just now has no labels yet, and is left behind.
            if !stays || *self.left.get_mut() == 0 {
                continue;
            }
            let mut probe = self.probe(tag);
            if let Some(free) = probe.find(|&index| *self.slots[index].tag.get_mut() == 0) {
                let target = &mut self.slots[free];
                *target.tag.get_mut() = tag;
                target.cell = Arc::clone(&slot.cell);
                *self.left.get_mut() -= 1;
            }
        }
        self
    }

    /// The indices of the slots in which `tag` may be, in the order of searching.
    fn probe(&self, tag: u64) -> impl Iterator<Item = usize> + use<> {
        let mask = self.slots.len() - 1;
        // The lowest bit of a tag is always set, so it would make every start odd.
        let start = (tag >> 1) as usize;
        (0..PROBES).map(move |step| start.wrapping_add(step) & mask)
    }

    /// Counts a verdict of the rule at `index` under the values in `entries`. Does not allocate.
    pub(crate) fn add(
        &self,
        index: usize,
        rule: &Rule,
        tally: &Arc<RuleTally>,
        entries: &[(&[u8], &[u8])],
        verdict: Verdict,
        formatter: &Formatter,
    ) {
        let Some(Some(overflow)) = self.overflow.get(index) else {
            return;
        };
        let mut hasher = self.hasher.build_hasher();
        hasher.write_usize(Arc::as_ptr(tally) as usize);
        // The lengths keep `ab`, `c` apart from `a`, `bc`.
        for (key, value) in named(rule, entries) {
            hasher.write_usize(key.len());
            hasher.write(key);
            hasher.write_usize(value.len());
            hasher.write(value);
        }
        // The set bit keeps a tag from being 0, which marks a free slot.
        let cell = self.cell(hasher.finish() | 1, || {
            let (text, hash) = masking::label(formatter, named(rule, entries));
            Labels {
                rule: Arc::clone(tally),
                text,
                hash,
            }
        });
        let tally = cell.map_or(&**overflow, |cell| &cell.tally);
        tally.add(verdict.said, verdict.near, verdict.hits);
    }

    /// Finds the counters of `tag`, or claims a slot for them; `None` if there is no room.
    fn cell(&self, tag: u64, labels: impl FnOnce() -> Labels) -> Option<&Cell> {
        for index in self.probe(tag) {
            let slot = self.slots.get(index)?;
            let mut found = slot.tag.load(Ordering::Acquire);
            if found == 0 {
                // One unit of the budget is taken first, and given back if another thread wins the
                // slot.
                let relaxed = Ordering::Relaxed; // the budget synchronises nothing
                self.left
                    .try_update(relaxed, relaxed, |left| left.checked_sub(1))
                    .ok()?;
                // Release pairs with the load in `inherit`. The cell was created with the table.
                match slot
                    .tag
                    .compare_exchange(0, tag, Ordering::AcqRel, Ordering::Acquire)
                {
                    Ok(_) => {
                        let _ = slot.cell.labels.set(labels()); // only the winner sets it
                        return Some(&slot.cell);
                    }
                    Err(other) => {
                        self.left.fetch_add(1, relaxed);
                        found = other;
                    }
                }
            }
            if found == tag {
                return Some(&slot.cell);
            }
        }
        None
    }

    /// All counts, each with its rule's index. `tallies` must be those passed to `new`.
    pub(crate) fn counts(&self, tallies: &[Arc<RuleTally>]) -> Vec<(usize, Counted)> {
        let mut all = Vec::new();
        let mut indices = BTreeMap::new();
        for (index, (overflow, tally)) in self.overflow.iter().zip(tallies).enumerate() {
            let Some(overflow) = overflow else { continue };
            indices.insert(Arc::as_ptr(tally), index);
            let counts = overflow.counts();
            let values = None;
            all.push((index, Counted { values, counts }));
        }
        for slot in &self.slots {
            let Some(labels) = slot.cell.labels.get() else {
                continue;
            };
            if let Some(&index) = indices.get(&Arc::as_ptr(&labels.rule)) {
                let counts = slot.cell.tally.counts();
                let values = Some((labels.text, labels.hash));
                all.push((index, Counted { values, counts }));
            }
        }
        all
    }
}

/// The entries whose keys are in the rule's `metric_values`.
fn named<'d>(
    rule: &'d Rule,
    entries: &'d [(&'d [u8], &'d [u8])],
) -> impl Iterator<Item = (&'d [u8], &'d [u8])> + Clone + 'd {
    let names = &rule.metric_values;
    entries
        .iter()
        .copied()
        .filter(move |(key, _)| names.iter().any(|name| name.as_bytes() == *key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_rule::policy::parse_limits;

    const ALLOWED: Verdict = Verdict {
        said: Said::Allowed,
        near: false,
        hits: 1,
    };

    fn rules(limits: &str) -> Vec<Rule> {
        let text = format!("limits: [{limits}]");
        parse_limits("test", &text).expect("good limits").rules
    }

    /// Counts one request of each value of `user` under the rule `a`.
    fn count(values: &Values, rule: &Rule, tally: &Arc<RuleTally>, users: &[String]) {
        for user in users {
            let entries: [(&[u8], &[u8]); 2] = [(b"user", user.as_bytes()), (b"route", b"r")];
            values.add(0, rule, tally, &entries, ALLOWED, &Formatter::new(true));
        }
    }

    fn counted(values: &Values, tallies: &[Arc<RuleTally>]) -> Vec<Counted> {
        let all = values.counts(tallies).into_iter();
        all.map(|(_, counted)| counted).collect()
    }

    fn users(n: usize) -> Vec<String> {
        (0..n).map(|i| format!("u{i}")).collect()
    }

    const A: &str = "{name: a, domain: d, rate: 5r/s, metric_values: [user], \
                     descriptors: [{key: user}, {key: route}]}";

    #[test]
    fn values_have_counters_up_to_the_bound_and_the_rest_is_counted_together() {
        let (rules, tallies) = (rules(A), [Arc::default()]);
        let values = Values::new(100, &rules, &tallies, None).expect("a rule names values");
        count(&values, &rules[0], &tallies[0], &users(50));
        count(&values, &rules[0], &tallies[0], &users(100_000));
        let all = counted(&values, &tallies);
        assert!((90..=101).contains(&all.len()), "{}", all.len());
        let sum: u64 = all.iter().map(|one| one.counts.allowed).sum();
        assert_eq!(sum, 100_050, "nothing is lost");
        let of = |text: &str| {
            let mut found = all.iter().filter(|one| {
                let values = one.values.as_ref();
                values.is_some_and(|(values, _)| values.as_str() == text)
            });
            let first = found.next().map(|one| one.counts.allowed);
            assert!(found.next().is_none(), "{text} once");
            first
        };
        assert_eq!(of("user=u7"), Some(2));
        assert!(all[0].values.is_none() && all[0].counts.allowed >= 99_900);
        let other = rules_without();
        assert!(Values::new(100, &other, &tallies, None).is_none());
    }

    fn rules_without() -> Vec<Rule> {
        rules("{name: a, domain: d, rate: 5r/s, descriptors: [{key: user}]}")
    }

    #[test]
    fn a_reload_keeps_the_counters_of_rules_that_stay_and_frees_the_others() {
        let before_rules = rules(A);
        let tallies = [Arc::<RuleTally>::default()];
        let before = Values::new(10, &before_rules, &tallies, None).expect("values");
        count(&before, &before_rules[0], &tallies[0], &users(3));
        let reloaded = |rules: &[Rule], tallies: &[Arc<RuleTally>]| {
            let old_tallies = [Arc::clone(&tallies[0])];
            let before = Some(Before {
                values: &before,
                rules: &before_rules,
                tallies: &old_tallies,
            });
            Values::new(10, rules, tallies, before).expect("values")
        };
        let after = reloaded(&before_rules, &tallies);
        count(&after, &before_rules[0], &tallies[0], &users(4));
        let all = counted(&after, &tallies);
        let twice = all.iter().filter(|one| one.counts.allowed == 2).count();
        assert_eq!((all.len(), twice), (5, 3), "{all:?}");
        let wider = A.replace("[user]", "[user, route]");
        let restarted = reloaded(&rules(&wider), &tallies);
        assert_eq!(counted(&restarted, &tallies).len(), 1, "counters restart");
        count(&restarted, &before_rules[0], &tallies[0], &users(10));
        assert_eq!(
            counted(&restarted, &tallies).len(),
            11,
            "the old slots are free"
        );
    }

    #[test]
    fn threads_that_meet_a_value_at_once_share_its_counter() {
        let (rules, tallies) = (rules(A), [Arc::default()]);
        let values = Values::new(64, &rules, &tallies, None).expect("values");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        count(&values, &rules[0], &tallies[0], &users(20));
                    }
                });
            }
        });
        let all = counted(&values, &tallies);
        assert_eq!(all.len(), 21);
        assert!(all[1..].iter().all(|one| one.counts.allowed == 2_000));
        assert_eq!(values.left.load(Ordering::Relaxed), 44, "one slot for each");
    }
}

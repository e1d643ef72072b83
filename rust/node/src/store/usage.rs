//! Tracks how many records of one pool (cells or chunks) each rule holds, and chooses the *donor*:
//! the rule that gives up a record when the pool is full.
//!
//! Among rules of the same priority the donor is the largest, which shares the pool max-min fairly,
//! so that a flood of keys under one rule does not evict the counts of the others. Rules of a
//! higher priority keep their records until together they hold more than 82% of the pool, its
//! *rated load*.
//!
//! Rules are ranked by their count rounded down to five significant bits. The ranking therefore
//! changes rarely, and two rules of nearly equal size do not take records from each other in turn.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use gabion_admit::period::Priority;
use gabion_rule::RuleIdx;

/// The rated load: the share of the pool up to which a high priority protects its rules' records.
const RATED_LOAD_PERCENT: u64 = 82;
/// A rule with at most an eighth of the pool loses no record to a larger rule of higher priority.
const SPARED_DIVISOR: u64 = 8;

/// The rules of one priority.
#[derive(Debug, Default)]
struct Class {
    /// The records of all these rules together.
    held: u64,
    /// The rules that hold records, by their rounded count.
    ranking: BTreeSet<(u32, RuleIdx)>,
}

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The records of each rule, by its index.
    held: Vec<u32>,
    priorities: Vec<Priority>,
    /// Indexed by priority, lowest first.
    classes: [Class; Priority::ALL.len()],
}

/// Keeps five significant bits: 103 (`0b110_0111`) becomes 100 (`0b110_0100`).
fn rank(count: u32) -> u32 {
    let dropped = count.max(1).ilog2().saturating_sub(4);
    (count >> dropped) << dropped
}

impl Usage {
    pub(super) fn new(rules: usize) -> Self {
        Usage {
            held: vec![0; rules],
            priorities: vec![Priority::default(); rules],
            classes: Default::default(),
        }
    }

    pub(super) fn push_rule(&mut self) {
        self.held.push(0);
        self.priorities.push(Priority::default());
    }

    pub(super) fn priority(&self, rule: RuleIdx) -> Priority {
        self.priorities[usize::from(rule)]
    }

    pub(super) fn set_priority(&mut self, rule: RuleIdx, priority: Priority) {
        let held = self.of(rule);
        // Takes the rule's records out of its old class, and then adds them to the new one.
        self.set(rule, 0);
        self.priorities[usize::from(rule)] = priority;
        self.set(rule, held);
    }

    pub(super) fn of(&self, rule: RuleIdx) -> u32 {
        self.held[usize::from(rule)]
    }

    pub(super) fn add(&mut self, rule: RuleIdx) {
        self.set(rule, self.of(rule) + 1);
    }

    pub(super) fn subtract(&mut self, rule: RuleIdx, records: u32) {
        self.set(rule, self.of(rule) - records);
    }

    pub(super) fn set(&mut self, rule: RuleIdx, count: u32) {
        let old = std::mem::replace(&mut self.held[usize::from(rule)], count);
        let class = &mut self.classes[self.priorities[usize::from(rule)] as usize];
        class.held = class.held + u64::from(count) - u64::from(old);
        if rank(old) != rank(count) {
            class.ranking.remove(&(rank(old), rule));
            if count > 0 {
                class.ranking.insert((rank(count), rule));
            }
        }
    }

    /// The size and index of the largest rule of a priority.
    fn largest(&self, priority: Priority) -> Option<(u32, RuleIdx)> {
        self.classes[priority as usize].ranking.last().copied()
    }

    /// Whether the rules of `least` priority and above hold more than the rated load.
    fn exceeds_rated_load(&self, least: Priority) -> bool {
        let held: u64 = self.classes[least as usize..].iter().map(|c| c.held).sum();
        held * 100 > self.total() * RATED_LOAD_PERCENT
    }

    fn total(&self) -> u64 {
        self.classes.iter().map(|class| class.held).sum()
    }

    /// The rule that gives up a record when `rule` needs one, which may be `rule` itself.
    /// spec: rep-13, use-4
    pub(super) fn donor_for(&self, rule: RuleIdx) -> RuleIdx {
        let claimant = self.priority(rule);
        // From the lowest priority up, the first class whose largest rule must donate is chosen.
        for priority in Priority::ALL {
            let Some((size, largest)) = self.largest(priority) else {
                continue;
            };
            // The margin of one keeps two rules from swapping a record back and forth.
            let is_larger = size > self.of(rule) + 1;
            let donates = match priority.cmp(&claimant) {
                // A lower priority donates even if it is smaller, unless it holds very little or
                // the higher priorities are beyond the rated load.
                Ordering::Less => {
                    let is_spared = u64::from(size) <= self.total() / SPARED_DIVISOR;
                    is_larger || !is_spared && !self.exceeds_rated_load(claimant)
                }
                Ordering::Equal => is_larger,
                // A higher priority is protected up to the rated load.
                Ordering::Greater => is_larger && self.exceeds_rated_load(priority),
            };
            if donates {
                return largest;
            }
        }
        rule
    }

    /// Whether `rule` can still grow in a full pool, because its donor has a lower priority or is
    /// over twice its size. Only then is it worth fetching counts that the rule has had to drop.
    pub(super) fn is_small(&self, rule: RuleIdx) -> bool {
        let donor = self.donor_for(rule);
        self.priority(donor) < self.priority(rule) || self.of(rule) < self.of(donor) / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // spec: use-4
    #[test]
    fn quotas_keep_their_records_up_to_the_rated_load() {
        // Rule 0 holds quotas. The result is the donor for each rule.
        for (held, donors) in [
            ([600, 390, 10], [1, 1, 1]),
            ([800, 190, 10], [1, 1, 1]),
            ([850, 140, 10], [0, 0, 1]),
            ([990, 0, 0], [0, 0, 0]),
            ([100, 800, 100], [1, 1, 1]),
            ([780, 110, 110], [0, 1, 2]),
        ] {
            let mut usage = Usage::new(3);
            for (rule, held) in (0..).zip(held) {
                usage.set(rule, held);
            }
            usage.set_priority(0, Priority::Long);
            assert_eq!([0, 1, 2].map(|r| usage.donor_for(r)), donors, "{held:?}");
        }
    }
}

//! How many records of one pool each rule holds, and which rule holds the most.
//!
//! Rules are ranked by their count rounded down to five significant bits. The ranking therefore
//! changes rarely, and two rules of nearly equal size do not take records from each other in turn.

use std::collections::BTreeSet;

use gabion_rule::RuleIdx;

#[derive(Debug)]
pub(super) struct Usage {
    held: Vec<u32>,
    ranking: BTreeSet<(u32, RuleIdx)>,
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
            ranking: BTreeSet::new(),
        }
    }

    pub(super) fn push_rule(&mut self) {
        self.held.push(0);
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
        if rank(old) != rank(count) {
            self.ranking.remove(&(rank(old), rule));
            self.ranking.insert((rank(count), rule));
        }
    }

    /// The rule that gives up a record when `rule` needs one: the largest, or `rule` itself when
    /// no other is clearly larger.
    pub(super) fn donor_for(&self, rule: RuleIdx) -> RuleIdx {
        match self.ranking.last() {
            Some(&(size, largest)) if size > self.of(rule) + 1 => largest,
            _ => rule,
        }
    }

    /// Whether `rule` holds less than half of what the largest rule holds.
    pub(super) fn is_small(&self, rule: RuleIdx) -> bool {
        self.of(rule) < self.of(self.donor_for(rule)) / 2
    }
}

//! Match results, and an allocation-free merge of rule lists into configuration order.
//!
//! An index of rules gives several sorted lists of the rules that match a request. Rules must be
//! evaluated in the order in which they were configured, and the request path must not allocate, so
//! `merge` interleaves the lists through a small array on the stack.

use crate::limits::MAX_MATCHED_RULES;

/// The index of a rule in its configuration.
pub type RuleIdx = u16;

/// Visits the rules of several sorted, disjoint lists in ascending order and returns their number.
///
/// The merge fills one fixed-size batch at a time and calls `lists` once per batch, so any number
/// of rules fits in constant memory.
#[inline]
pub(crate) fn merge<'l, L: Iterator<Item = &'l [RuleIdx]>>(
    lists: impl Fn() -> L,
    mut visit: impl FnMut(RuleIdx),
) -> u32 {
    let mut visited = 0;
    let mut last = None;
    loop {
        let mut batch = Matches::new();
        let mut left = 0;
        // The lists come from a chain of iterators, for which `for_each` optimizes best.
        lists().for_each(|list| {
            // Skip the rules that earlier batches have visited. The batch keeps the lowest indexes
            // of the rest, and `left` counts all of the rest.
            let done = last.map_or(0, |last| list.partition_point(|rule| *rule <= last));
            left += list.len() - done;
            for rule in list[done..].iter().take(MAX_MATCHED_RULES) {
                batch.insert(*rule);
            }
        });
        batch.iter().for_each(&mut visit);
        visited += u32::from(batch.len);
        // The batch held all the remaining rules, so no further pass is needed.
        if left == batch.len() {
            return visited;
        }
        last = batch.as_slice().last().copied();
    }
}

/// The rules that match one descriptor, in configuration order; at most [`MAX_MATCHED_RULES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Matches {
    rules: [RuleIdx; MAX_MATCHED_RULES],
    len: u8,
}

impl Matches {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// How many rules matched and were kept.
    pub fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// Whether no rule matched.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The rules in configuration order.
    pub fn as_slice(&self) -> &[RuleIdx] {
        &self.rules[..self.len()]
    }

    /// The rules in configuration order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = RuleIdx> + '_ {
        self.as_slice().iter().copied()
    }

    /// Inserts in sorted order. When full, drops the highest index.
    pub(crate) fn insert(&mut self, rule: RuleIdx) {
        let mut position = self.len();
        if position == MAX_MATCHED_RULES {
            if rule > self.rules[MAX_MATCHED_RULES - 1] {
                return;
            }
            position -= 1;
        } else {
            self.len += 1;
        }
        while position > 0 && self.rules[position - 1] > rule {
            self.rules[position] = self.rules[position - 1];
            position -= 1;
        }
        self.rules[position] = rule;
    }
}

/// Statistics about matching one descriptor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MatchReport {
    /// Rules that matched, including those counted in `skipped` and `shielded`. At most one has
    /// `match: path`.
    pub matched: u32,
    /// Rules that did not fit [`Matches`]. Always 0 for [`crate::RuleTable::for_each_match`].
    pub skipped: u32,
    /// The descriptor had more entries than [`crate::limits::MAX_DESCRIPTOR_ENTRIES`] and was
    /// skipped.
    pub too_many_entries: bool,
    /// Rules that matched but were left out, because a rule with `mode: unlimited` that is at least
    /// as specific exempts the descriptor.
    pub shielded: u32,
    /// The number of binary searches, a measure of the work done.
    pub lookups: u32,
}

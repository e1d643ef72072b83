//! Counts the requests that the index keeps from each rule, without touching that rule. The count
//! is the domain's requests minus those for which the rule was a candidate.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::matches::RuleIdx;

/// The tallies of one domain.
#[derive(Debug)]
pub(crate) struct Exclusions {
    requests: AtomicU64,
    /// The rules that are indexed by their `only_if`, sorted.
    rules: Box<[RuleIdx]>,
    /// In the order of `rules`.
    tallies: Box<[Tally]>,
}

#[derive(Debug, Default)]
struct Tally {
    candidacies: AtomicU64,
    /// The exclusions that have been taken.
    taken: AtomicU64,
}

impl Exclusions {
    pub(super) fn new(rules: Vec<RuleIdx>) -> Exclusions {
        Exclusions {
            requests: AtomicU64::new(0),
            tallies: rules.iter().map(|_| Tally::default()).collect(),
            rules: rules.into(),
        }
    }

    #[inline(always)]
    fn tally(&self, rule: RuleIdx) -> Option<&Tally> {
        self.tallies.get(self.rules.binary_search(&rule).ok()?)
    }

    /// Counts a request for which the index has found these rules.
    #[inline]
    pub(super) fn count(&self, found: &[RuleIdx]) {
        for &rule in found {
            if let Some(tally) = self.tally(rule) {
                tally.candidacies.fetch_add(1, Ordering::Relaxed);
            }
        }
        // Release: `take` sees the candidacies of every request that it sees, and so never reports
        // too many.
        self.requests.fetch_add(1, Ordering::Release);
    }

    /// A rule's exclusions since the last call. If two threads call at once, `fetch_max` lets only
    /// one of them take each.
    pub(crate) fn take(&self, rule: RuleIdx) -> u64 {
        let Some(tally) = self.tally(rule) else {
            return 0;
        };
        let requests = self.requests.load(Ordering::Acquire);
        let all = requests.saturating_sub(tally.candidacies.load(Ordering::Relaxed));
        all.saturating_sub(tally.taken.fetch_max(all, Ordering::Relaxed))
    }
}

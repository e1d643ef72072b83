//! When each rule last matched a request.
//!
//! The time is one word of a rule's statistics in each worker's slot. It is written at most once a
//! second, and shows operators the rules that match nothing.

use gabion::pipeline::activity::LAST_MATCH;
use gabion::table::Mem;

use super::Zone;

/// Release 0.1 counted skipped rules in the same word. No count reaches the year 2001.
const PLAUSIBLE_S: u64 = 1_000_000_000;

impl<M: Mem> Zone<M> {
    /// Notes a match in a worker's slot. `now_s` is in seconds since 1970.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn note_match(&self, slot: usize, rule: usize, now_s: u64) {
        let at = self.layout.stats(slot & (self.layout.slots - 1), rule) + LAST_MATCH;
        if rule < self.layout.rules && self.head.load(at) != now_s {
            self.head.swap(at, now_s);
        }
    }

    /// Counts an admitted finding in a worker's slot, and notes its match.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn count_admitted(
        &self,
        slot: usize,
        finding: gabion::pipeline::Finding<'_>,
        now_s: u64,
    ) {
        let rule = usize::from(finding.check.index);
        if rule >= self.layout.rules {
            return;
        }
        let line = self.layout.stats(slot & (self.layout.slots - 1), rule);
        if self.head.load(line + LAST_MATCH) != now_s {
            std::hint::cold_path();
            self.head.swap(line + LAST_MATCH, now_s);
        }
        finding.count_admitted(|counter, n| {
            self.head.fetch_add(line + counter as usize, n);
        });
    }

    fn words(&self, rule: usize) -> impl Iterator<Item = u64> + '_ {
        let slots = if rule < self.layout.rules {
            self.layout.slots
        } else {
            0
        };
        (0..slots).map(move |slot| self.head.load(self.layout.stats(slot, rule) + LAST_MATCH))
    }

    /// The latest match in any worker.
    pub(crate) fn last_match_s(&self, rule: usize) -> Option<u64> {
        self.words(rule).filter(|word| *word >= PLAUSIBLE_S).max()
    }

    /// What release 0.1 has counted there.
    pub(super) fn skipped(&self, rule: usize) -> u64 {
        self.words(rule).filter(|word| *word < PLAUSIBLE_S).sum()
    }

    /// The requests of one worker that have lacked a rule's key.
    #[cfg(feature = "ngx-module")]
    pub(crate) fn absent_at(&self, slot: usize, rule: usize) -> u64 {
        use gabion::stats::Counter;
        let line = self.layout.stats(slot & (self.layout.slots - 1), rule);
        if rule < self.layout.rules {
            self.head.load(line + Counter::Absent as usize)
        } else {
            0
        }
    }
}

//! Records when each rule last matched a request, which shows operators the rules that match
//! nothing.
//!
//! A zone of shared memory has several copies of each rule's statistics, called *slots*, so that
//! workers do not contend. A worker's slot is its number modulo the number of slots, which is a
//! power of two. The time of the last match is one word in each slot. The request path writes that
//! word only when the second has changed, and a status report takes the latest of all slots.

use gabion_pipeline::activity::LAST_MATCH;
use gabion_table::Mem;

use super::Zone;

impl<M: Mem> Zone<M> {
    /// Notes a match in a worker's slot. `now_s` is in seconds since 1970.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn note_match(&self, slot: usize, rule: usize, now_s: u64) {
        // The mask takes the worker's number modulo the number of slots.
        let at = self.layout.stats(slot & (self.layout.slots - 1), rule) + LAST_MATCH;
        if rule < self.layout.rules && self.head.load(at) != now_s {
            self.head.swap(at, now_s);
        }
    }

    /// Counts a rule's result for an admitted request in a worker's slot, and notes the match.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn count_admitted(
        &self,
        slot: usize,
        finding: gabion_pipeline::Finding<'_>,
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

    /// The rule's `LAST_MATCH` word in each slot.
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
        self.words(rule).max().filter(|&time_s| time_s > 0)
    }

    /// The requests that have lacked a rule's key, in one worker's slot. Other workers may share
    /// that slot.
    #[cfg(feature = "ngx-module")]
    pub(crate) fn absent_at(&self, slot: usize, rule: usize) -> u64 {
        use gabion_pipeline::stats::Counter;
        let line = self.layout.stats(slot & (self.layout.slots - 1), rule);
        if rule < self.layout.rules {
            self.head.load(line + Counter::Absent as usize)
        } else {
            0
        }
    }
}

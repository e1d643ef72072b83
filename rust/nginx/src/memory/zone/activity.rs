//! Records when each rule last matched a request, so that operators can find unused rules.
//!
//! Each shard has one word, which the request path writes only when the second has changed.

use gabion_pipeline::activity::LAST_MATCH;
use gabion_table::Mem;

use super::Zone;

impl<M: Mem> Zone<M> {
    /// Notes a match in a worker's shard. `now_s` is in seconds since 1970.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn note_match(&self, worker: usize, rule: usize, now_s: u64) {
        // The mask takes the worker's number modulo the number of shards.
        let at = self.layout.stats(worker & (self.layout.shards - 1), rule) + LAST_MATCH;
        if rule < self.layout.rules && self.head.load(at) != now_s {
            self.head.swap(at, now_s);
        }
    }

    /// Counts a rule's result for an admitted request in a worker's shard, and notes the match.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn count_admitted(
        &self,
        worker: usize,
        finding: gabion_pipeline::Finding<'_>,
        now_s: u64,
    ) {
        let rule = usize::from(finding.check.index);
        if rule >= self.layout.rules {
            return;
        }
        let line = self.layout.stats(worker & (self.layout.shards - 1), rule);
        if self.head.load(line + LAST_MATCH) != now_s {
            std::hint::cold_path();
            self.head.swap(line + LAST_MATCH, now_s);
        }
        finding.count_admitted(|counter, n| {
            self.head.fetch_add(line + counter as usize, n);
        });
    }

    /// The rule's `LAST_MATCH` word in each shard.
    fn words(&self, rule: usize) -> impl Iterator<Item = u64> + '_ {
        let shards = if rule < self.layout.rules {
            self.layout.shards
        } else {
            0
        };
        (0..shards).map(move |shard| self.head.load(self.layout.stats(shard, rule) + LAST_MATCH))
    }

    /// The latest match in any worker.
    pub(crate) fn last_match_s(&self, rule: usize) -> Option<u64> {
        self.words(rule).max().filter(|&time_s| time_s > 0)
    }

    /// The requests that have lacked a rule's key, in one worker's shard. Other workers may share
    /// that shard.
    #[cfg(feature = "ngx-module")]
    pub(crate) fn absent_at(&self, worker: usize, rule: usize) -> u64 {
        use gabion_pipeline::stats::Counter;
        let line = self.layout.stats(worker & (self.layout.shards - 1), rule);
        if rule < self.layout.rules {
            self.head.load(line + Counter::Absent as usize)
        } else {
            0
        }
    }
}

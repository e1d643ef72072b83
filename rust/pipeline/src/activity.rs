//! Statistics that show whether a rule is in use. Adapters and the console warn from these, since a
//! rule that never matches limits nothing, as when requests lack an attribute of its key.

use std::sync::atomic::Ordering::Relaxed;

use gabion_rule::ClusterTime;

use crate::stats::{Counter, RuleStats};

/// The word among a rule's statistics that holds the time of its last match, in seconds since 1970.
/// No [`Counter`] has this index.
pub const LAST_MATCH: usize = 11;
/// How many requests must fail to match before a warning says so.
pub const UNMATCHED_MIN: u64 = 100;

impl RuleStats {
    /// Notes a match.
    #[inline]
    pub fn note_match(&self, now: ClusterTime) {
        self.0[LAST_MATCH].store(now.as_secs(), Relaxed); // a statistic needs no ordering
    }

    /// The time of the rule's last match, in seconds since 1970; `None` if it has had none.
    #[inline]
    pub fn last_match_s(&self) -> Option<u64> {
        let seconds = self.0[LAST_MATCH].load(Relaxed);
        (seconds > 0).then_some(seconds)
    }

    /// Counts a request that lacked the rule's key. Returns how many have.
    pub fn note_absent(&self) -> u64 {
        self.0[Counter::Absent as usize].fetch_add(1, Relaxed) + 1
    }
}

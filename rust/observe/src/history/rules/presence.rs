//! Counts the requests with and without a rule's key, since a header that a proxy stops sending
//! would silently switch the limit off. The totals outlive the replacement of an nginx zone.

use gabion_pipeline::stats::{LEFT_OUT, RuleCounts};

use super::RuleNotes;
use crate::history::History;

/// Mixed into the id, which tells these rows from the other rows of the same rule.
const TAG: u64 = u64::from_be_bytes(*b"presence");
const WITH_KEY: usize = 1;
const WITHOUT_KEY: usize = 2;

/// A rule's requests at this member.
pub struct Presence {
    /// The requests that the rule has decided.
    pub with_key: u64,
    /// The requests that it has left out for lack of its key.
    pub without_key: u64,
}

/// The requests that a rule has left out for one of the reasons in [`LEFT_OUT`].
pub fn left_out(counts: &RuleCounts, reason: &str) -> Option<u64> {
    let mut all = LEFT_OUT.into_iter().zip(counts.left_out);
    all.find_map(|(name, count)| (name == reason).then_some(count))
}

impl RuleNotes {
    /// The requests in `counts`, plus those that were carried over for the counters with this name.
    pub fn presence(&self, name: u64, counts: &RuleCounts) -> Presence {
        let absent = left_out(counts, "absent");
        let decided = counts.allowed + counts.denied + counts.would_deny;
        Presence {
            with_key: self.get(name ^ TAG, WITH_KEY) + decided,
            without_key: self.get(name ^ TAG, WITHOUT_KEY) + absent.unwrap_or(0),
        }
    }
}

impl History {
    /// Saves the totals. Call it when the statistics of the counters with this name start over.
    pub fn carry_over(&self, name: u64, counts: &RuleCounts) {
        let total = self.rules.presence(name, counts);
        self.rules.set(name ^ TAG, WITH_KEY, total.with_key);
        self.rules.set(name ^ TAG, WITHOUT_KEY, total.without_key);
    }
}

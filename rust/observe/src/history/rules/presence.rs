//! How often requests had a rule's key, which must outlast the statistics of a replaced zone.

use gabion_pipeline::stats::{LEFT_OUT, RuleCounts};
use gabion_table::Mem as _;

use super::RuleNotes;
use crate::history::History;

/// Tells these slots from the others.
const TAG: u64 = u64::from_be_bytes(*b"presence");
const WITH_KEY: usize = 1;
const WITHOUT_KEY: usize = 2;

/// A rule's requests at this member.
pub struct Presence {
    pub with_key: u64,
    pub without_key: u64,
}

/// The requests that a rule has left out for one of the reasons in [`LEFT_OUT`].
pub fn left_out(counts: &RuleCounts, reason: &str) -> Option<u64> {
    let mut all = LEFT_OUT.into_iter().zip(counts.left_out);
    all.find_map(|(own, count)| (own == reason).then_some(count))
}

impl RuleNotes {
    /// Those in `counts`, and those that were carried over for the counters with this name.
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
    /// Call it when the statistics of the counters with this name start over.
    pub fn carry_over(&self, name: u64, counts: &RuleCounts) {
        let total = self.rules.presence(name, counts);
        if let Some(at) = self.rules.claim(name ^ TAG) {
            self.rules.0.swap(at + WITH_KEY, total.with_key);
            self.rules.0.swap(at + WITHOUT_KEY, total.without_key);
        }
    }
}

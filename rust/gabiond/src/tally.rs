//! gabiond's state for each rule: its [`gabion::stats`] counters and its log throttles.

use std::sync::atomic::AtomicBool;

use gabion::rule::Dropped;
use gabion::runtime::{Gate, Throttle};
pub use gabion::stats::{
    Cause, Count, LEFT_OUT, NEAR_LIMIT_PERCENT, RuleCounts, Said, Tally, is_near,
};
use gabion::stats::{Counter, RuleStats};

/// Counters of one rule, in requests.
#[derive(Debug, Default)]
pub struct RuleTally {
    pub(crate) stats: RuleStats,
    gate: Gate,
    /// Whether a request has checked this rule with 0 hits.
    pub(crate) checked: AtomicBool,
    /// Throttles the warning that this rule needs `overdraft`.
    pub(crate) overdraft_warning: Throttle,
}

impl RuleTally {
    /// Counts the rule's verdict on a request of `hits`, and whether it was `near` its limit.
    pub fn add(&self, said: Said, near: bool, hits: u32) {
        self.stats.add(said.into(), 1);
        if near && said == Said::Allowed {
            self.stats.add(Counter::NearLimit, 1);
        }
        if said != Said::Denied {
            self.add_late(hits);
        }
    }

    /// Counts hits without counting a request.
    pub fn add_late(&self, hits: u32) {
        self.stats.add(Counter::Hits, hits.into());
    }

    /// Counts that the rule was skipped.
    pub fn left_out(&self, why: Dropped) {
        if let Some(counter) = Counter::of_skipped(why) {
            self.stats.add(counter, 1);
        }
    }

    /// The rule's throttle for the denial log.
    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// The current values.
    pub fn counts(&self) -> RuleCounts {
        self.stats.counts()
    }
}

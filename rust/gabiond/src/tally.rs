//! gabiond's state for each rule: its [`gabion_pipeline::stats`] counters and its log throttles.
//!
//! Decisions update a `RuleTally` through shared references, and the metrics and status pages read
//! it. A reload hands it on to the rule with the same domain and name. These are statistics only:
//! the counters that limit requests are in the table. `Said` is a rule's verdict: allowed, denied,
//! or denied only in a dry run.

use std::sync::atomic::AtomicBool;

use gabion::runtime::{Gate, Throttle};
use gabion_pipeline::stats::{Counter, RuleCounts, RuleStats, Said};
use gabion_rule::Dropped;

/// Counters of one rule, in requests.
#[derive(Debug, Default)]
pub struct RuleTally {
    pub(crate) stats: RuleStats,
    gate: Gate,
    /// Whether a request has checked this rule with 0 hits. A caller that does so usually reports
    /// the cost in a later call.
    pub(crate) checked: AtomicBool,
    /// Throttles the warning that this rule needs `overdraft`, the option that records such a later
    /// cost even when it exceeds the limit.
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

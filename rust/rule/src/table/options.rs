//! Single options of a rule, by its index.
//!
//! A check can have an index beyond the table, as a limit override does. It has no options.

use super::{RuleIdx, RuleTable};
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::price::{Kind, Price};
use crate::queue::Queue;
use crate::reference::entry::Entry;
use crate::rule::Rule;

impl RuleTable {
    /// The queue of a rule.
    #[inline]
    pub fn queue(&self, index: RuleIdx) -> Option<Queue> {
        self.rule(index)?.queue
    }

    /// The attribute whose values a rule's queue serves in turn.
    #[inline]
    pub fn fair_by(&self, index: RuleIdx) -> Option<&String> {
        self.rule(index)?.queue_fair_by.as_ref()
    }

    /// A rule's `delay`.
    #[inline]
    pub fn delay(&self, index: RuleIdx) -> Option<u32> {
        self.rule(index)?.delay
    }

    /// The length of a rule's bans.
    #[inline]
    pub fn ban_seconds(&self, index: RuleIdx) -> Option<u32> {
        self.rule(index)?.ban_seconds
    }

    /// A rule's `notify`.
    #[inline]
    pub fn notify(&self, index: RuleIdx) -> Option<Thresholds> {
        self.rule(index)?.notify
    }

    /// A rule's `overdraft`.
    #[inline]
    pub fn overdraft(&self, index: RuleIdx) -> Overdraft {
        self.rule(index)
            .map_or(Overdraft::Off, |rule| rule.overdraft)
    }

    /// Whether a rule has `reserve`.
    #[inline]
    pub fn reserves(&self, index: RuleIdx) -> bool {
        self.rule(index).is_some_and(|rule| rule.reserve)
    }

    /// Whether a rule has `estimate` or `cost`.
    #[inline]
    pub fn has_price(&self, index: RuleIdx) -> bool {
        self.rule(index).is_some_and(Rule::has_price)
    }

    /// A rule's `reference` option.
    #[inline]
    pub fn reference(&self, index: RuleIdx) -> Option<Entry> {
        self.rule(index)?.reference
    }

    /// A rule's `estimate` or `cost`.
    #[inline]
    pub fn price(&self, index: RuleIdx, kind: Kind) -> Option<&Price> {
        Price::of(self.rule(index)?, kind)
    }
}

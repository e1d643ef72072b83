//! Applies the prices of rules to checks, and counts how reservations were settled.
//!
//! A price is a number, or the sum of attributes times weights. Each value is rounded up to a
//! millionth. The sum is exact, is rounded up once, and saturates at 2^64 - 1. So 3 input tokens at
//! 0.5 and 1 output token at 1.25 cost 2.75, which is 3 hits. Prices are in the digest by which
//! members compare their rules, but not in the identity of a rule's counters, so a new price keeps
//! the counts.
//!
//! A request of 0 hits only reads, and is not priced. A request whose estimate comes to 0 still
//! waits for its turn in a queue. A request that no upstream received pays no price (spec: slt-13).
//!
//! A sum that lacks a value is a lower bound. The hits are then the higher of that sum and what
//! they would be without the price.
//!
//! A weight can come from a lookup. A request that the list lacks gets its highest weight. If only
//! part of the list is loaded, the highest may be missing, so the sum is again a lower bound. A
//! list is faulty if it has a value that is no weight, or if several of its fields could be the
//! weight.
//!
//! An adapter's setting for one rule overrides that rule's price, and the price overrides a setting
//! for all rules. In gabiond a complete price overrides the call's `hits_addend`, but a call that
//! ends a request with 0 hits and no attributes is free. A cost is worked out under the policy of
//! the member that sees the request end.
// defines: prc-1, prc-2, prc-3, prc-4

use gabion_rule::price::{self, Amount, Kind};
use gabion_rule::{Counted, RuleIdx, Values};
use gabion_table::denied::DeniedKeys;

use crate::{Check, Rules};

/// Where a check has its hits from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PricedBy {
    /// The adapter has set them.
    Adapter,
    /// The rule's price has set them.
    Rule,
    /// The rule's price lacked an attribute, so the higher of the two holds.
    Both,
}

/// What a request comes to under a rule; `None` if the rule has no such price.
fn amount(
    rules: &impl Rules,
    rule: RuleIdx,
    kind: Kind,
    values: &(impl Values + ?Sized),
) -> Option<Amount> {
    price::of_request(rules.table(), rule, kind, values, |attribute| {
        rules.report_invalid_price(rule, attribute);
    })
}

/// The cost of a request that has ended; `None` if the check keeps its estimate. That is so if the
/// rule has no `cost`, or if the sum lacks a value and is only a lower bound that does not exceed
/// the estimate.
pub fn late_cost(
    rules: &impl Rules,
    check: &Check,
    values: &(impl Values + ?Sized),
) -> Option<u64> {
    amount(rules, check.rule, Kind::Cost, values)?.over(check.hits)
}

impl Check {
    /// Gives the check the price that is due now: a reservation's estimate, or the cost of a check
    /// that is charged. A check without hits only reads, and is left alone.
    #[inline(never)]
    pub(crate) fn price(&mut self, rules: &impl Rules, values: &(impl Values + ?Sized)) {
        let kind = match self.counted {
            _ if self.hits == 0 || !self.mode.counts() => return,
            _ if self.reserves() => Kind::Estimate,
            // The check is charged after the response, and is priced then.
            Counted::Read => return,
            Counted::Now | Counted::Late => Kind::Cost,
        };
        match amount(rules, self.rule, kind, values) {
            Some(Amount::Exactly(hits)) => {
                self.hits = hits;
                self.priced = PricedBy::Rule;
            }
            Some(Amount::AtLeast(hits)) => {
                self.hits = self.hits.max(hits);
                self.priced = PricedBy::Both;
            }
            None => {}
        }
    }

    /// Whether its rule's price has given it its hits.
    pub(crate) fn is_priced(&self) -> bool {
        self.priced != PricedBy::Adapter
    }

    /// Gives the check the estimate that its adapter has for all rules, unless its rule's price
    /// comes first.
    #[inline]
    pub fn assume(&mut self, estimate: u64) {
        match self.priced {
            PricedBy::Adapter => self.hits = estimate,
            PricedBy::Rule => {}
            PricedBy::Both => self.hits = self.hits.max(estimate),
        }
    }
}

/// How many of a rule's reservations a member has charged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settlements {
    /// The reservations that were charged their real cost.
    pub by_cost: u64,
    /// The reservations that were charged their estimate, because no cost was known.
    pub by_estimate: u64,
}

/// The two counts are kept in [`DeniedKeys`], because that memory is shared by all workers, and has
/// room for totals under arbitrary 64-bit names. Their names are the rule's counter name XOR these
/// arbitrary words.
const BY_COST: u64 = u64::from_be_bytes(*b"by cost ");
const BY_ESTIMATE: u64 = u64::from_be_bytes(*b"estimate");

impl Settlements {
    /// The counts of the rule whose counters have this name.
    pub fn read(keys: &DeniedKeys, name: u64) -> Settlements {
        Settlements {
            by_cost: keys.total(name ^ BY_COST),
            by_estimate: keys.total(name ^ BY_ESTIMATE),
        }
    }

    pub(crate) fn count(keys: &DeniedKeys, name: u64, has_cost: bool) {
        let kind = if has_cost { BY_COST } else { BY_ESTIMATE };
        keys.add_to_total(name ^ kind, 1);
    }
}

//! Applies the prices of rules, and counts how reservations were settled. spec: prc-1

use gabion_rule::price::{self, Amount, Kind};
use gabion_rule::{Counted, RuleIdx, Values};
use gabion_table::denied::DeniedKeys;

use crate::{Check, Rules};

/// Where a check has its hits from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PricedBy {
    Adapter,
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

/// The cost of a request that has ended; `None` if the check keeps its estimate.
pub fn late_cost(
    rules: &impl Rules,
    check: &Check,
    values: &(impl Values + ?Sized),
) -> Option<u64> {
    amount(rules, check.rule, Kind::Cost, values)?.over(check.hits)
}

impl Check {
    /// Gives it the price that is due now. A request without hits only reads.
    #[inline(never)]
    pub(crate) fn price(&mut self, rules: &impl Rules, values: &(impl Values + ?Sized)) {
        let kind = match self.counted {
            _ if self.hits == 0 || !self.mode.counts() => return,
            _ if self.reserves() => Kind::Estimate,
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

    /// Gives it the estimate that its adapter has for all rules.
    ///
    /// Unstable.
    #[doc(hidden)]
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
    /// Their real cost.
    pub by_cost: u64,
    /// Their estimate, for lack of that.
    pub by_estimate: u64,
}

const BY_COST: u64 = u64::from_be_bytes(*b"by cost ");
const BY_ESTIMATE: u64 = u64::from_be_bytes(*b"estimate");

impl Settlements {
    /// Those of the rule whose counters have this name.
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

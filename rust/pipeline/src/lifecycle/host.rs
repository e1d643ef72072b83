//! What a request's [life cycle](super::Lifecycle) needs of its adapter.
//!
//! A request can outlive a reload, so it keeps no reference to rules or tables. An nginx worker
//! that a reload has replaced cannot load the new rules, and may have lost its counters.

use gabion_rule::in_flight::Part;
use gabion_rule::own_limits::{OwnLimit, Plan};
use gabion_rule::queue::{self, Queue, Tenant};
use gabion_rule::{Applies, Counted, RuleIdx};

use crate::{Check, Cost, Rules, Store};

/// The active rules, as far as a request needs them after selection.
pub trait Catalog {
    /// The name of a rule's counters on the wire. Unlike an index, it is the same on every member
    /// and across reloads.
    fn counter_name(&self, rule: RuleIdx) -> Option<u64>;
    /// As [`Catalog::counter_name`], if the rule is exact, so that the owners of its keys are
    /// asked.
    fn exact_name(&self, rule: RuleIdx) -> Option<u64>;
    /// Rebuilds a check for the rule that has the part's counters. `likely` is the index to try
    /// first. `None` if a reload has removed the rule.
    fn check_of(&self, part: &Part, likely: RuleIdx) -> Option<Check>;
    /// The plan of a check whose rule is a token bucket with tiers.
    fn plan_of(&self, _check: &Check) -> Option<Plan> {
        None
    }
    /// As [`Catalog::check_of`], at the rate that the part's plan has now. It is for a charge after
    /// the response, when a reload may have changed the rates.
    fn late_check(&self, part: &Part, likely: RuleIdx) -> Option<Check> {
        self.check_of(part, likely)
    }
    /// Whether a rule charges a response with this status. A rule without a `charge` option charges
    /// all.
    fn charges(&self, rule: RuleIdx, status: &[u8]) -> bool;
    /// A rule's queue.
    fn queue(&self, rule: RuleIdx) -> Option<Queue>;
    /// Whether any rule has a queue.
    fn any_queues(&self) -> bool;
    /// The rule's place in the order in which a request passes several queues. One order for all
    /// keeps two requests from waiting for each other. See [`queue::rank`].
    fn queue_rank(&self, rule: RuleIdx) -> u64;
    /// Whether a rule is a token bucket.
    fn is_bucket(&self, _rule: RuleIdx) -> bool {
        false
    }
    /// The excess requests that a rule with `delay` serves at once; `None` for a rule without
    /// `delay`.
    fn undelayed(&self, _rule: RuleIdx) -> Option<u32> {
        None
    }
}

impl<R: Rules> Catalog for R {
    fn counter_name(&self, rule: RuleIdx) -> Option<u64> {
        self.table().counter_name(rule)
    }

    fn exact_name(&self, rule: RuleIdx) -> Option<u64> {
        self.table().exact_name(rule)
    }

    fn check_of(&self, part: &Part, likely: RuleIdx) -> Option<Check> {
        let all = (0..=RuleIdx::MAX).take(self.table().rules().len());
        let mut candidates = std::iter::once(likely).chain(all);
        let applies = Applies {
            rule: candidates.find(|rule| self.counter_name(*rule) == Some(part.name))?,
            key: part.key,
            limit: part.limit,
            counted: Counted::Now,
        };
        let cost = Cost {
            hits: part.hits,
            ..Cost::ONE
        };
        Some(Check {
            // A limit that the request has kept includes the grants that it had.
            has_grants: part.limit.is_some(),
            ..Check::recalled(self, applies, cost)
        })
    }

    fn plan_of(&self, check: &Check) -> Option<Plan> {
        Plan::of(self.table().rule(check.rule)?, check.scale)
    }

    fn late_check(&self, part: &Part, likely: RuleIdx) -> Option<Check> {
        let check = self.check_of(part, likely)?;
        // The limit is rebuilt only if the plan has changed. A plan stores its rate to just 7
        // digits, and a limit that was rebuilt from it could be slightly off. Each rate is counted
        // in a row of its own, so the hits would then go to another row.
        if self.plan_of(&check) == part.plan {
            return Some(check);
        }
        let rule = self.table().rule(check.rule);
        // `kept_under` gives the part's limit under the present rule. If the plan's tier has gone,
        // the part keeps the limit that it had.
        match part.plan.and_then(|plan| plan.kept_under(rule?)) {
            None => Some(check),
            limit => self.check_of(&Part { limit, ..*part }, check.rule),
        }
    }

    fn charges(&self, rule: RuleIdx, status: &[u8]) -> bool {
        let charge = self
            .table()
            .rule(rule)
            .and_then(|rule| rule.charge.as_ref());
        charge.is_none_or(|charge| charge.fits(status))
    }

    #[inline]
    fn queue(&self, rule: RuleIdx) -> Option<Queue> {
        self.table().queue(rule)
    }

    #[inline]
    fn any_queues(&self) -> bool {
        self.table().any_queues()
    }

    fn queue_rank(&self, rule: RuleIdx) -> u64 {
        queue::rank(self.table(), rule, |other, position| {
            self.key_template(other, position)
        })
    }

    fn is_bucket(&self, rule: RuleIdx) -> bool {
        let rule = self.table().rule(rule);
        rule.is_some_and(|rule| rule.algorithm.burst().is_some())
    }

    fn undelayed(&self, rule: RuleIdx) -> Option<u32> {
        self.table().delay(rule)
    }
}

/// What a newer configuration, which this process cannot load, says about a rule with a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Present {
    /// It no longer enforces the rule.
    Gone,
    /// It still enforces the rule.
    Enforced {
        /// The request's limit, if that has changed.
        limit: Option<OwnLimit>,
        /// The rule's queue.
        queue: Option<Queue>,
    },
}

/// The memory and the rules of an adapter. They may differ from one step to the next.
pub trait Host: Store {
    /// The rules.
    fn catalog(&self) -> &impl Catalog;

    /// The wire name of a check's limiter, if it is exact.
    fn exact_name(&self, check: &Check) -> Option<u64> {
        self.catalog().exact_name(check.rule)
    }

    /// The queue in which a check waits.
    #[inline]
    fn queue(&self, check: &Check) -> Option<Queue> {
        self.catalog().queue(check.rule)
    }

    /// Learns that a request has waited in a check's queue, so that the adapter can record the
    /// wait.
    fn note_wait(&self, _check: &Check, _tenant: Tenant, _waited_ns: u64) {}

    /// The request's tenant in a check's queue.
    fn tenant(&self, _check: &Check) -> Tenant {
        Tenant::NONE
    }

    /// What has become of a check that has a queue; `None` unless a reload has replaced this
    /// process. spec: que-8
    fn present(&self, _check: &Check) -> Option<Present> {
        None
    }

    /// Whether a reload has moved a check's counters to a new zone, which this process cannot read.
    /// Only the driver (the gossip thread) then has the present counts.
    fn has_moved(&self, _check: &Check) -> bool {
        false
    }

    /// Whether the check's rule no longer applies now that the status is known, because its
    /// conditions test the status. The check is then not charged.
    fn is_exempt(&self, _check: &Check) -> bool {
        false
    }

    /// Offers the adapter a charge to pass on to the new counters, if a reload has replaced these.
    /// Returns whether it did, in which case the charge must not be counted here. The part has the
    /// hits to charge, and is for [`Catalog::late_check`].
    fn diverts(&self, _check: &Check, _part: &Part) -> bool {
        false
    }
}

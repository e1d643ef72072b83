//! Budgets that a caller checks with no hits, and charges afterwards. spec: rule-34

use super::select::Check;
use super::{Ideal, Skip, require};
use crate::drawn::policy::{Entry, Mode};
use crate::drawn::scenario::{Port, Request};

impl Ideal {
    /// Notes that a member has seen a check of no hits. Only plain rules are followed after that.
    pub(super) fn note_if_budget(&mut self, request: &Request) -> Result<(), Skip> {
        if request.hits > 0 {
            return Ok(());
        }
        require(request.port == Some(Port::Json) && self.is_whole())?;
        for Check { rule, .. } in self.first_checks(request) {
            let sets_cost = rule.reserve || rule.cost.is_some() || rule.charge.is_some();
            let is_plain = rule.rate.is_some() && rule.queue.is_none() && rule.ban.is_none();
            // The other keys are those of lookups, so their rules may be billed.
            let is_unbilled = rule.descriptors == [Entry::of("client")];
            if rule.mode() != Mode::Enforce || sets_cost || !is_plain || !is_unbilled {
                return Err(Skip::InDoubt);
            }
            self.budgets.insert((request.at, rule.limiter().to_owned()));
        }
        Ok(())
    }

    /// Whether a rule counts a request that is denied.
    pub(super) fn overdraws(&self, request: &Request, check: &Check) -> bool {
        let budget = (request.at, check.rule.limiter().to_owned());
        check.rule.overdraft || request.hits > 1 && self.budgets.contains(&budget)
    }
}

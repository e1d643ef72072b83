//! Faults that the oracle finds, and that are not fixed yet.
//!
//! Drawn scenarios stay clear of them, so that they can find others. Each has a shrunk scenario in
//! `cases/known`, which must go on failing. To take one off the list, delete its variant and move
//! its scenario to `cases/fixed`.

use std::collections::BTreeSet;

use serde::Serialize;

use super::ideal::{Ideal, Outcome};
use super::scenario::{Member, Step};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Known {
    /// The Envoy module charges a rule with `charge` one hit, whatever the request's `hits`.
    ModuleIgnoresHits,
    /// nginx does not keep the value of a flag that none of its rules names.
    NginxDropsUnusedFlag,
}

impl Known {
    pub(super) fn all() -> BTreeSet<Known> {
        BTreeSet::from([Known::ModuleIgnoresHits, Known::NginxDropsUnusedFlag])
    }

    /// Those that can show in this state, whatever has led to it.
    pub(super) fn in_state(ideal: &Ideal) -> Vec<Known> {
        let mut met = Vec::new();
        let mut rules = ideal.rules_at(Member::Nginx);
        let names_flag = rules.any(|rule| rule.if_flag.is_some() || rule.unless_flag.is_some());
        if ideal.members.contains(&Member::Nginx) && ideal.flag.is_some() && !names_flag {
            met.push(Known::NginxDropsUnusedFlag);
        }
        met
    }

    /// Those that a step can show.
    pub(super) fn in_step(step: &Step, outcome: &Outcome) -> Vec<Known> {
        let Step::Send { request, .. } = step else {
            return Vec::new();
        };
        let mut rules = outcome.checks.iter().map(|check| &check.rule);
        let is_met = request.at == Member::Module
            && request.hits > 1
            && rules.any(|rule| rule.charge.is_some() && !rule.reserve);
        Vec::from_iter(is_met.then_some(Known::ModuleIgnoresHits))
    }
}

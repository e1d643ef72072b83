//! What members miss while their list is broken. The row of the change that repairs it counts as
//! having been in the source all along. Follows the `use` clauses.

use std::collections::BTreeSet;
use std::ops::Range;

use super::Ideal;
use super::select::Check;
use crate::drawn::policy::Rule;
use crate::drawn::scenario::{Member, Request};

#[derive(Clone, Debug, Default)]
pub(in crate::drawn) struct Staleness {
    /// The users whom requests have sought in it.
    sought: BTreeSet<String>,
    /// Their admitted requests, as long as a member must remember them.
    admitted: Vec<Admitted>,
    /// Whether a member may have lacked a row that its source had.
    pub(in crate::drawn) may_have_missed: bool,
    /// The limiters that have certainly missed a hit, each with the day.
    lapses: BTreeSet<(String, u64)>,
}

#[derive(Clone, Debug)]
struct Admitted {
    request: Request,
    day: u64,
    /// The rules that its member had.
    rules: Vec<Rule>,
}

impl Staleness {
    pub(in crate::drawn) fn has_lapse(&self, rule: &Rule, days: Range<u64>) -> bool {
        let mut lapses = self.lapses.iter();
        lapses.any(|(limiter, day)| limiter == rule.limiter() && days.contains(day))
    }

    /// A member may have lost what it had noted.
    pub(super) fn doubt(&mut self, member: Member) {
        self.admitted.retain(|own| own.request.at != member);
        self.lapses.clear();
    }
}

impl Ideal {
    pub(super) fn note_if_stale(&mut self, request: &Request, is_admitted: bool) {
        let Some(user) = &request.client.user else {
            return;
        };
        let is_stale = self.is_list_broken || self.policy.is_source_mistyped;
        if !is_stale {
            return;
        }
        self.staleness.sought.insert(user.clone());
        // A member notices a mistyped source at its own pace.
        if is_admitted && !self.policy.is_source_mistyped && self.is_whole() {
            let rules = self.rules_at(request.at).cloned().collect();
            self.staleness.admitted.push(Admitted {
                request: request.clone(),
                day: self.today,
                rules,
            });
        }
    }

    /// Call it once the list has changed. `before` is the limiter without that change.
    pub(super) fn end_staleness(&mut self, before: &Ideal) {
        let sought = std::mem::take(&mut self.staleness.sought);
        let is_corrected = |user: &String| {
            let row = self.customers.get(user);
            row.is_some() && row != before.customers.get(user)
        };
        self.staleness.may_have_missed |= sought.iter().any(is_corrected);
        for admitted in std::mem::take(&mut self.staleness.admitted) {
            let had = before.first_checks(&admitted.request);
            for check in self.first_checks(&admitted.request) {
                if is_lost(&check, &had, &admitted) {
                    let limiter = check.rule.limiter().to_owned();
                    self.staleness.lapses.insert((limiter, admitted.day));
                }
            }
        }
    }
}

/// Whether only the plan's absence can have kept a rule from counting a request.
fn is_lost(check: &Check, had: &[Check], admitted: &Admitted) -> bool {
    let rule = &check.rule;
    let needs_plan = rule.only_if.iter().all(|own| own.keys().eq(["plan"]));
    let is_plain =
        rule.except_if.is_empty() && rule.if_flag.is_none() && rule.unless_flag.is_none();
    let is_never_displaced = admitted
        .rules
        .iter()
        .all(|own| own.replaces.is_empty() && !own.last);
    needs_plan
        && is_plain
        && is_never_displaced
        && admitted.rules.contains(rule)
        && !had.iter().any(|own| own.has_counter_of(check))
}

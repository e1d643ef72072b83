//! What a request carries across internal redirects and into the log phase.

use std::iter;

use gabion::pipeline::Check;
use gabion::rule::{Matching, RuleIdx, RuleTable};
use gabion::stats::Counter;

use super::{Delay, Scratch};
use crate::answer::{Answer, Status};

/// The result of evaluating a request in one location. It lives in the request's pool.
pub(crate) struct Evaluation<'r> {
    pub(crate) answer: Answer,
    pub(crate) delay: Option<Delay>,
    /// See [`super::Decided::is_final`].
    pub(crate) is_final: bool,
    /// What is charged once the response is known.
    pub(crate) late: &'r [Check],
    /// What happened to each rule, sorted by rule; empty when final.
    pub(crate) outcomes: &'r [(RuleIdx, Counter)],
    /// The evaluation in the location that redirected here.
    pub(crate) previous: Option<&'r Evaluation<'r>>,
}

impl Scratch {
    /// The `late` and `outcomes` of an [`Evaluation`].
    #[inline]
    pub(crate) fn retained(&mut self, is_final: bool) -> (&[Check], &[(RuleIdx, Counter)]) {
        if is_final {
            return (&self.late, &[]);
        }
        let findings = self.batch.findings();
        self.outcomes
            .extend(findings.map(|finding| (finding.check.rule, finding.counter())));
        self.outcomes.sort_unstable_by_key(|outcome| outcome.0);
        (&self.late, &self.outcomes)
    }
}

impl Evaluation<'_> {
    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |evaluation| evaluation.previous)
    }

    /// The answer of the last location in which a rule applied.
    pub(crate) fn reported(&self) -> &Answer {
        let mut answers = self.history().map(|evaluation| &evaluation.answer);
        answers
            .find(|answer| answer.status != Status::Exempted)
            .unwrap_or(&self.answer)
    }

    /// The checks that wait for the response.
    pub(super) fn pending(&self) -> impl Iterator<Item = Check> + '_ {
        let all = self.history().flat_map(|evaluation| evaluation.late);
        all.copied().filter(|check| check.mode.counts())
    }

    /// Whether a rule had such an outcome here or in an earlier location.
    fn any(&self, rule: RuleIdx, test: impl Fn(Counter) -> bool) -> bool {
        self.history().any(|Evaluation { outcomes, .. }| {
            let at = outcomes.binary_search_by_key(&rule, |outcome| outcome.0);
            at.is_ok_and(|at| test(outcomes[at].1))
        })
    }

    /// Removes the rules whose earlier outcome still holds after a redirect.
    #[cold]
    pub(super) fn remove_settled(&self, rules: &RuleTable, scratch: &mut Scratch) {
        scratch.batch.checks.retain(|check| {
            !self.any(check.rule, |earlier| match earlier {
                Counter::Allowed | Counter::WouldDeny | Counter::Replaced | Counter::AfterLast => {
                    true
                }
                // A policy exempts the path that the client asked for, whatever it is rewritten to.
                Counter::ExceptIf => rules
                    .rule(check.rule)
                    .is_some_and(|rule| rule.matching == Matching::Request),
                _ => false,
            })
        });
        scratch
            .outcomes
            .retain(|&(rule, now)| !self.any(rule, |earlier| earlier == now));
    }
}

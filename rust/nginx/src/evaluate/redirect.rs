//! What a request carries across internal redirects.

use std::iter;

use gabion::admit::headers::Shown;
use gabion::pipeline::Check;
use gabion::rule::{Matching, RuleIdx, RuleTable};
use gabion::stats::Counter;

use super::{Delay, Scratch, Stage, State};
use crate::answer::{Answer, Status};

/// The result of evaluating a request in one location. It lives in the request's pool.
pub(crate) struct Evaluation<'r> {
    pub(crate) answer: Answer,
    pub(crate) delay: Option<Delay>,
    /// See [`super::Decided::is_final`].
    pub(crate) is_final: bool,
    /// The checks whose limit exceeds 32 bits.
    pub(crate) wide: &'r [Check],
    /// What happened to each rule, sorted by rule; empty when final.
    pub(crate) outcomes: &'r [(RuleIdx, Counter)],
    /// The evaluation in the location that redirected here.
    pub(crate) previous: Option<&'r Evaluation<'r>>,
}

impl Scratch {
    /// The `wide` and `outcomes` of an [`Evaluation`].
    #[inline]
    pub(crate) fn retained(&mut self, is_final: bool) -> (&[Check], &[(RuleIdx, Counter)]) {
        if is_final {
            return (&self.wide, &[]);
        }
        let findings = self.batch.findings();
        self.outcomes
            .extend(findings.map(|finding| (finding.check.rule, finding.counter())));
        self.outcomes.sort_unstable_by_key(|outcome| outcome.0);
        (&self.wide, &self.outcomes)
    }
}

impl Evaluation<'_> {
    /// A first evaluation with limits of 32 bits.
    #[inline(always)]
    pub(crate) fn new(answer: Answer, delay: Option<Delay>) -> Self {
        Evaluation {
            answer,
            delay,
            is_final: answer.status != Status::Bypassed,
            wide: &[],
            outcomes: &[],
            previous: None,
        }
    }

    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |evaluation| evaluation.previous)
    }

    /// The last evaluation in which a rule applied, and those that delayed or would have rejected.
    pub(super) fn reported(&self) -> impl Iterator<Item = &Self> {
        let applied = self.history().find(|e| e.answer.status != Status::Exempted);
        let objects = |e: &&Self| e.answer.status == Status::RejectedDryRun || e.delay.is_some();
        self.history()
            .filter(objects)
            .chain([applied.unwrap_or(self)])
    }

    /// Whether a rule had such an outcome here or in an earlier location.
    fn any(&self, rule: RuleIdx, test: impl Fn(Counter) -> bool) -> bool {
        self.history().any(|Evaluation { outcomes, .. }| {
            let at = outcomes.binary_search_by_key(&rule, |outcome| outcome.0);
            at.is_ok_and(|at| test(outcomes[at].1))
        })
    }

    fn remove_settled(&self, rules: &RuleTable, scratch: &mut Scratch) {
        scratch.batch.checks.retain(|check| {
            !self.any(check.rule, |earlier| match earlier {
                Counter::Allowed | Counter::WouldDeny | Counter::Replaced | Counter::AfterLast => {
                    true
                }
                // A policy exempts the path that the client requested, whatever it is rewritten to.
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

impl State<'_> {
    /// The limit that a rule's figures may have saturated.
    #[inline]
    pub(crate) fn full_limit(&self, rule: RuleIdx, shown: &Shown) -> u64 {
        let wide = || {
            let all = Stage::ALL.iter().filter_map(|stage| self.latest(*stage));
            let mut checks = all.flat_map(Evaluation::history).flat_map(|each| each.wide);
            checks.find(|check| check.rule == rule)?.full_limit()
        };
        let limit = shown.reading.limit;
        (limit == u32::MAX)
            .then(wide)
            .flatten()
            .unwrap_or(limit.into())
    }

    /// Removes the rules whose earlier outcome still holds after a redirect. The target may
    /// evaluate a rule in the other stage.
    #[cold]
    pub(super) fn remove_settled(&self, rules: &RuleTable, scratch: &mut Scratch) {
        for stage in [Stage::Rules, Stage::RulesAfterAccess] {
            self.latest(stage)
                .inspect(|earlier| earlier.remove_settled(rules, scratch));
        }
    }
}

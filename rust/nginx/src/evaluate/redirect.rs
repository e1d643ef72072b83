//! What a request carries across internal redirects.

use std::iter;

use gabion::admit::headers::Shown;
use gabion::pipeline::Check;
use gabion::rule::{Matching, Mode, RuleIdx, RuleTable};
use gabion::stats::Counter;

use super::{Delay, Directive, Origins, Scratch, Stage, State};
use crate::answer::{Answer, Status};

/// The result of evaluating a request in one location. It lives in the request's pool.
pub(crate) struct Evaluation<'r> {
    pub(crate) answer: Answer,
    pub(crate) delay: Option<Delay>,
    /// Whether it ends its stage. Rules go on in the target of a redirect, unless they reject.
    pub(crate) is_final: bool,
    /// The checks whose limit exceeds 32 bits.
    pub(crate) wide: &'r [Check],
    /// What happened to each rule, sorted by rule.
    pub(crate) outcomes: &'r [(RuleIdx, Counter)],
    /// The rules that the short path has counted, which keeps no outcomes.
    pub(crate) counted: &'r [RuleIdx],
    /// Where the location has its rules from. `None` for the prefixed directives.
    pub(crate) origins: Option<&'r Origins>,
    /// Those of its rules that come from `gabion_limit`.
    pub(crate) named: &'r [RuleIdx],
    /// The evaluation in the location that redirected here.
    pub(crate) previous: Option<&'r Evaluation<'r>>,
}

impl Scratch {
    /// The `wide` and `outcomes` of an [`Evaluation`].
    #[inline]
    pub(crate) fn retained(&mut self) -> (&[Check], &[(RuleIdx, Counter)]) {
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
            counted: &[],
            origins: None,
            named: &[],
            previous: None,
        }
    }

    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |evaluation| evaluation.previous)
    }

    /// The evaluations in which a rule applied, or else this one.
    pub(super) fn reported(&self) -> impl Iterator<Item = &Self> {
        let applied = |e: &&Self| e.answer.status != Status::Exempted;
        iter::once(self).chain(self.history().skip(1).filter(applied))
    }

    /// Whether a rule had such an outcome here or in an earlier location.
    fn any(&self, rule: RuleIdx, test: impl Fn(Counter) -> bool) -> bool {
        self.history().any(|each| {
            let at = (each.outcomes).binary_search_by_key(&rule, |outcome| outcome.0);
            at.is_ok_and(|at| test(each.outcomes[at].1))
                || each.counted.contains(&rule) && test(Counter::Allowed)
        })
    }

    /// Whether a rule has decided the request here that is no dry run, and that `target` would not
    /// get from the same directive.
    fn has_enforced_instead(&self, own: &Origins, target: &Origins, rules: &RuleTable) -> bool {
        let decided = self.outcomes.iter().filter(|each| has_decided(each.1));
        decided.map(|each| &each.0).chain(self.counted).any(|at| {
            let directive = if self.named.contains(at) {
                Directive::Limit
            } else {
                Directive::Domain
            };
            let is_enforced = rules
                .rule(*at)
                .is_some_and(|rule| rule.mode != Mode::DryRun);
            is_enforced && !own.shares(target, directive)
        })
    }

    fn remove_settled(&self, rules: &RuleTable, scratch: &mut Scratch) {
        scratch.batch.checks.retain(|check| {
            !self.any(check.rule, |earlier| match earlier {
                Counter::Replaced | Counter::AfterLast => true,
                // A policy exempts the path that the client requested, whatever it is rewritten to.
                Counter::ExceptIf => rules
                    .rule(check.rule)
                    .is_some_and(|rule| rule.matching == Matching::Request),
                other => has_decided(other),
            })
        });
        scratch
            .outcomes
            .retain(|&(rule, now)| !self.any(rule, |earlier| earlier == now));
    }
}

fn has_decided(outcome: Counter) -> bool {
    matches!(
        outcome,
        Counter::Allowed | Counter::WouldDeny | Counter::FailOpen
    )
}

impl<'r> State<'r> {
    fn evaluations_of_rules(&self) -> impl Iterator<Item = &'r Evaluation<'r>> + '_ {
        let stages = [Stage::Rules, Stage::RulesAfterAccess];
        stages.into_iter().filter_map(|stage| self.latest(stage))
    }

    /// Whether each of `rules` has decided the request already.
    pub(crate) fn has_met(&self, rules: &[RuleIdx]) -> bool {
        let is_met = |rule| (self.evaluations_of_rules()).any(|each| each.any(rule, has_decided));
        rules.iter().copied().all(is_met)
    }

    /// Whether an earlier location has enforced its own rules in place of those that `target`
    /// inherits. One that has not limited the request leaves that to the target.
    #[cold]
    pub(crate) fn has_replaced(
        &self,
        target: &Origins,
        directive: Directive,
        rules: &RuleTable,
    ) -> bool {
        let mut earlier = self.evaluations_of_rules().flat_map(Evaluation::history);
        earlier.any(|each| {
            each.origins.is_some_and(|own| {
                own.replaces(target, directive) && each.has_enforced_instead(own, target, rules)
            })
        })
    }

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
        for earlier in self.evaluations_of_rules() {
            earlier.remove_settled(rules, scratch);
        }
    }
}

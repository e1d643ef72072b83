//! Decides which rules still apply to a request after an internal redirect.
//!
//! nginx runs its phases again in the target of `try_files`, `index` or `error_page`. Each location
//! leaves an [`Evaluation`] in the request, and the target uses those in two ways:
//!
//! - A rule that has already decided the request is *settled*, and does not count it again.
//! - A rule that the target only inherits is *replaced* if an earlier location overrode that
//!   directive and charged the request under its own rules.

use std::hint::cold_path;
use std::iter;

use arrayvec::ArrayVec;
use gabion_admit::headers::Shown;
use gabion_pipeline::stats::Counter;
use gabion_pipeline::{Check, standing_of};
use gabion_rule::{Matching, Mode, RuleIdx, RuleTable};

use super::{Delay, Directive, Origins, Scratch, Stage, State};
use crate::limits::RULES_PER_REQUEST_MAX;
use crate::request::answer::{Answer, Status};

/// The most outcomes that are searched linearly. Only a redirect reads a request's outcomes, so
/// sorting a short list on every request would not pay.
const UNSORTED_MAX: usize = 16;

/// The directives under whose rules a decision has charged a request. A slot, a reservation, a
/// dry run and a cost of 0 charge nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct ChargedBy {
    limit: bool,
    domain: bool,
}

/// The result of evaluating a request in one location. It lives in the request's pool.
pub(crate) struct Evaluation<'r> {
    pub(crate) answer: Answer,
    pub(crate) delay: Option<Delay>,
    /// Whether its stage (a group of limits) is done for the whole request. That is never so for
    /// `gabion_limit` and `gabion_domain`, since the target of a redirect may have further rules. A
    /// rejection ends the stage whatever this says.
    pub(crate) is_final: bool,
    /// The checks (rules with their keys) whose limit may exceed the 32 bits that `answer` has.
    pub(crate) wide: &'r [Check],
    /// What happened to each rule. Sorted by rule if there are more than [`UNSORTED_MAX`].
    pub(crate) outcomes: &'r [(RuleIdx, Counter)],
    /// The rules of the zones that `gabion_limit_req` has counted. Those keep no outcomes.
    pub(crate) counted: &'r [RuleIdx],
    /// Where the location's rule directives were written. `None` for `gabion_limit_req` and
    /// `gabion_limit_conn`.
    pub(crate) origins: Option<&'r Origins>,
    /// Whether it is of a whole pass, which counts the rules that the request skips.
    pub(crate) is_whole: bool,
    /// Which directives have charged the request. This matters only if the location replaces
    /// inherited rules.
    pub(crate) charged_by: ChargedBy,
    /// The evaluation in the location that redirected here.
    pub(crate) previous: Option<&'r Evaluation<'r>>,
}

impl ChargedBy {
    /// The value for a location whose only rule comes from `gabion_limit`.
    pub(crate) const LIMIT: ChargedBy = ChargedBy {
        limit: true,
        domain: false,
    };
}

impl Scratch {
    /// Finds the directives whose rules charged the request in the latest decision. `origins` are
    /// those of the location that made it.
    #[cold]
    pub(crate) fn charged_by(&self, origins: &Origins, rules: &RuleTable) -> ChargedBy {
        let mut charged_by = ChargedBy::default();
        for finding in self.batch.findings() {
            let check = finding.check;
            // A rule with `charge` counts after the response, and one that `holds` takes a slot or
            // a reservation.
            let charges_on_admission = rules.rule(check.rule).is_some_and(|rule| {
                rule.mode == Mode::Enforce && rule.charge.is_none() && !rules.holds(check.rule)
            });
            // A check with a standing is not decided by its counter, as under an unlimited plan or
            // an exemption. It counts here, or such a client would come under the replaced limit.
            let is_enforced = check.mode == Mode::Enforce || standing_of(check).is_some();
            let has_passed = check.hits > 0 && finding.counter() == Counter::Allowed;
            if charges_on_admission && is_enforced && has_passed {
                match origins.directive_of(check.rule) {
                    Directive::Limit => charged_by.limit = true,
                    Directive::Domain => charged_by.domain = true,
                }
            }
        }
        charged_by
    }

    /// The `outcomes` of an [`Evaluation`].
    #[inline(always)]
    pub(crate) fn outcomes(&mut self) -> &[(RuleIdx, Counter)] {
        if self.outcomes.len() > UNSORTED_MAX {
            cold_path();
            self.outcomes.sort_unstable_by_key(|(rule, _)| *rule);
        }
        &self.outcomes
    }

    /// The `wide` of an `Evaluation`. It is valid only after a decision that was not a plain
    /// admission.
    pub(crate) fn wide(&self) -> &[Check] {
        &self.wide
    }
}

impl Evaluation<'_> {
    /// A first evaluation with limits of 32 bits.
    ///
    /// It is final unless the request passed uncounted, in which case a later location may count
    /// it.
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
            is_whole: true,
            charged_by: ChargedBy::default(),
            previous: None,
        }
    }

    /// This evaluation and those of the earlier locations, latest first.
    fn history(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |evaluation| evaluation.previous)
    }

    /// The evaluations that variables may show: this one, and the earlier ones in which a rule
    /// applied.
    pub(super) fn reported(&self) -> impl Iterator<Item = &Self> {
        let earlier = self.history().skip(1);
        iter::once(self)
            .chain(earlier.filter(|evaluation| evaluation.answer.status != Status::Exempted))
    }

    /// What happened to a rule here.
    fn outcome(&self, rule: RuleIdx) -> Option<Counter> {
        let all = self.outcomes;
        let at = if all.len() > UNSORTED_MAX {
            all.binary_search_by_key(&rule, |(rule, _)| *rule).ok()?
        } else {
            all.iter().position(|(other, _)| *other == rule)?
        };
        let (_, outcome) = self.outcomes[at];
        Some(outcome)
    }

    /// Whether a rule had such an outcome here or in an earlier location.
    fn any(&self, rule: RuleIdx, test: impl Fn(Counter) -> bool) -> bool {
        self.history()
            .any(|evaluation| evaluation.outcome(rule).is_some_and(&test))
    }

    /// Whether this location (`source`) has charged the request through a directive that `target`
    /// does not share with it. A charge through a shared directive is no substitute for the
    /// target's rules.
    fn has_charged_instead(&self, source: &Origins, target: &Origins) -> bool {
        (self.charged_by.limit && !source.shares(target, Directive::Limit))
            || (self.charged_by.domain && !source.shares(target, Directive::Domain))
    }

    /// Removes the checks that this evaluation or an earlier one has settled, and the outcomes that
    /// are counted already.
    fn remove_settled(&self, rules: &RuleTable, scratch: &mut Scratch) {
        scratch.batch.checks.retain(|check| {
            !self.any(check.rule, |earlier| match earlier {
                // Another rule took precedence, by its `replaces` or `last`, and that still holds.
                Counter::Replaced | Counter::AfterLast => true,
                // A policy exempts the path that the client requested, whatever it is rewritten to.
                // The `except_if=` of a directive's rule is evaluated again.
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

/// Whether a rule with this outcome has judged the request and let it go on, rather than skipped
/// it.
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
        rules.iter().all(|rule| {
            self.evaluations_of_rules()
                .any(|evaluation| evaluation.any(*rule, has_decided))
        })
    }

    /// Whether a whole pass of this stage has evaluated the domain of `target`.
    pub(crate) fn has_met_domain(&self, stage: Stage, target: &Origins) -> bool {
        let mut earlier = self.latest(stage).into_iter().flat_map(Evaluation::history);
        earlier.any(|evaluation| {
            let source = evaluation.origins.filter(|_| evaluation.is_whole);
            source.is_some_and(|source| source.domain == target.domain)
        })
    }

    /// The earlier locations that have charged the request under their own rules, in place of those
    /// that `target` inherits for a stage.
    ///
    /// A location that has charged nothing replaces nothing, so the target's rules apply. A charge
    /// before the access checks replaces no rule that runs after them.
    fn replacing<'s>(
        &'s self,
        stage: Stage,
        target: &'s Origins,
        directive: Directive,
    ) -> impl Iterator<Item = &'r Origins> + 's {
        let stages = [Stage::Rules, Stage::RulesAfterAccess].into_iter();
        let latest = stages
            .filter(move |earlier| earlier.covers(stage))
            .filter_map(|earlier| self.latest(earlier));
        let earlier = latest.flat_map(Evaluation::history);
        earlier.filter_map(move |evaluation| {
            let source = evaluation.origins?;
            if source.replaces(target, directive) && evaluation.has_charged_instead(source, target)
            {
                Some(source)
            } else {
                None
            }
        })
    }

    /// The `named` rules of `target`, less those that an earlier location has replaced.
    ///
    /// A rule stays if the earlier location names it too.
    #[cold]
    pub(crate) fn unreplaced_rules(
        &self,
        stage: Stage,
        target: &Origins,
        named: &[RuleIdx],
    ) -> ArrayVec<RuleIdx, RULES_PER_REQUEST_MAX> {
        let mut kept = ArrayVec::from_iter(named.iter().copied());
        for earlier in self.replacing(stage, target, Directive::Limit) {
            kept.retain(|rule| earlier.rules.contains(rule));
        }
        kept
    }

    /// Whether an earlier location has replaced the domain of `target` with another, or with none.
    #[cold]
    pub(crate) fn has_replaced_domain(&self, stage: Stage, target: &Origins) -> bool {
        self.replacing(stage, target, Directive::Domain)
            .any(|earlier| earlier.domain != target.domain)
    }

    /// A rule's limit in 64 bits. `shown` holds only 32, and saturates.
    #[inline]
    pub(crate) fn full_limit(&self, rule: RuleIdx, shown: &Shown) -> u64 {
        match shown.reading.limit {
            u32::MAX => self.wide_limit(rule).unwrap_or(u32::MAX.into()),
            limit => limit.into(),
        }
    }

    /// The limit of a rule, if it exceeds 32 bits.
    fn wide_limit(&self, rule: RuleIdx) -> Option<u64> {
        let all = Stage::ALL.iter().filter_map(|stage| self.latest(*stage));
        let mut checks = all
            .flat_map(Evaluation::history)
            .flat_map(|evaluation| evaluation.wide);
        checks.find(|check| check.rule == rule)?.full_limit()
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

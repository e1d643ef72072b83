//! Applies a stage's `gabion_limit` and `gabion_domain` to a request or a session.
//!
//! The worker's one set of scratch buffers holds the selected rules and their keys, so that a
//! decision allocates nothing on the heap.
//!
//! There are three paths, from fastest to most general. A location's only rule needs no selection
//! ([`Context::apply_sole_rule`]). Rules that need no life cycle are selected and charged in one
//! pass ([`Context::decide`]). A request that is denied, delayed, queued or redirected leaves
//! either path for [`Context::finish_rules`], which is kept out of line.

use std::hint::cold_path;

use gabion::Families;
use ngx::ffi::ngx_int_t;

use super::conf::Limits;
use super::context::Context;
use super::subject::Subject;
use super::{code, log, planted};
use crate::request::answer::{Answer, InHeaders, Status};
use crate::request::evaluate::{
    ChargedBy, Delay, Evaluation, Evaluator, Pass, Scope, Scratch, Stage, State, Undecided,
    Unfinished,
};

/// Status of a request whose key values together exceed `gabion_storage_max_descriptor_bytes`.
const TOO_LARGE: ngx_int_t = 400;

/// Acts on a decision, and gives the handler's result.
///
/// HTTP responds and delays, while `stream` only logs and closes. `InHeaders` is the limit that the
/// response's headers describe.
type Act<'r, R> = fn(&Context<'r, R>, &Answer, &InHeaders, Option<Delay>) -> ngx_int_t;

impl Limits {
    /// Describes one pass over these limits.
    ///
    /// `flight` is set if the request may wait, or matters after its decision, as with a
    /// concurrency slot. The pass for overdrafts needs no flight. It only charges the rules that
    /// count denied requests, when another limit is about to reject this one.
    #[inline(always)]
    pub(super) fn scope(&self, stage: Stage, pass: Pass) -> Scope<'_> {
        Scope {
            rules: &self.rules,
            program: self.program.as_deref(),
            is_plain: self.is_plain,
            has_costs: self.has_costs,
            flight: (self.has_flight && pass != Pass::Overdrafts).then_some(stage),
            takes_slots: false,
            has_met_domain: false,
            pass,
        }
    }
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// Selects and decides the rules of a stage. `earlier` has the evaluations before a redirect or
    /// a delay.
    #[inline(always)]
    pub(super) fn decide(
        &self,
        stage: Stage,
        pass: Pass,
        limits: &Limits,
        earlier: Option<&State<'r>>,
        act: Act<'r, R>,
    ) -> ngx_int_t {
        let mut scope = limits.scope(stage, pass);
        scope.takes_slots = !self.ready.undoes_rejections;
        let unreplaced;
        // The request has been here before, or comes from another location. Rules that it has met,
        // or that the other location has overridden, do not apply again.
        if let Some(state) = earlier {
            cold_path();
            let origins = &self.loc.origins;
            unreplaced = state.unreplaced_rules(stage, origins, &limits.rules);
            scope.rules = &unreplaced;
            scope.has_met_domain = state.has_met_domain(stage, origins);
            let has_domain = limits.domain.is_some() && !state.has_replaced_domain(stage, origins);
            if !has_domain {
                scope.program = None;
            }
            if !has_domain && state.has_met(scope.rules) {
                return code::DECLINED;
            }
        }
        let Some(evaluator) = self.evaluator() else {
            return code::DECLINED;
        };
        let mut scratch = self.ready.scratch.borrow_mut();
        let result = evaluator.run_rules(&scope, earlier.is_some(), &mut scratch);
        if !scratch.batch.slots.is_empty() {
            self.hold_slots(&mut scratch.batch);
        }
        let answer = match result {
            Ok(answer) => answer,
            Err(unfinished) => {
                drop(scratch);
                return self.finish_rules(&evaluator, stage, &scope, earlier, unfinished, act);
            }
        };
        let kept = self.remember_all(stage, Evaluation::new(answer, None), &mut scratch);
        // Sending a response calls back into the module, which may borrow the buffers again.
        drop(scratch);
        kept.map_or(code::DECLINED, |kept| {
            let in_headers = if kept.in_headers { &kept.shown } else { &None };
            act(self, kept, in_headers, None)
        })
    }

    /// Continues with a request that its rules have not admitted at once.
    #[inline(never)]
    fn finish_rules(
        &self,
        evaluator: &Evaluator<'_, Self>,
        stage: Stage,
        scope: &Scope<'_>,
        earlier: Option<&State<'r>>,
        unfinished: Unfinished,
        act: Act<'r, R>,
    ) -> ngx_int_t {
        let mut scratch = self.ready.scratch.borrow_mut();
        let mut decided = match evaluator.finish_rules(scope, earlier, unfinished, &mut scratch) {
            Ok(decided) => decided,
            // The request waits in a queue, or for the member that owns its key.
            Err(Undecided::Parked) => return code::AGAIN,
            // This partial pass has nothing to decide, and a later pass takes the rules.
            Err(Undecided::Postponed) => return code::DECLINED,
            Err(Undecided::TooLarge) => {
                self.report_too_large();
                return TOO_LARGE;
            }
        };
        let mut delay = None;
        if self.ready.has_delays && decided.answer.status != Status::Rejected {
            delay = evaluator.delay(&scratch);
        }
        let evaluation = Evaluation {
            // These are the checks whose limit may exceed 32 bits, which headers must show in full.
            wide: self.r.pool().copy(scratch.wide()).unwrap_or_default(),
            is_whole: scope.pass == Pass::Whole,
            previous: earlier.and_then(|state| state.latest(stage)),
            ..Evaluation::new(decided.answer, delay)
        };
        let kept = self.remember_all(stage, evaluation, &mut scratch);
        if decided.answer.status == Status::Rejected
            && let Some((_, shown)) = &mut decided.in_headers
        {
            // A retry must pass `gabion_limit_req` too, so `Retry-After` is the longer of the two
            // waits.
            let buckets = &self.loc.limits_of(stage).buckets;
            if !buckets.is_empty() && !self.loc.limit_req.is_dry_run() {
                let wait_ns = evaluator.buckets_wait_ns(buckets, &mut scratch);
                shown.denied_for_ns = shown.denied_for_ns.max(wait_ns);
            }
        }
        drop(scratch);
        // If there was no memory to keep the evaluation, the delay is skipped. The request would
        // otherwise be counted again when the handler runs after the delay.
        act(self, &decided.answer, &decided.in_headers, kept.and(delay))
    }

    /// Keeps the answer, and what a redirect needs to know of each rule.
    #[inline(always)]
    fn remember_all(
        &self,
        stage: Stage,
        evaluation: Evaluation<'r>,
        scratch: &mut Scratch,
    ) -> Option<&'r Answer> {
        let origins = &self.loc.origins;
        // A location replaces inherited rules only if its own have charged the request. So that is
        // worked out only where something is overridden.
        let charged_by = if origins.replaces_any() {
            scratch.charged_by(origins, &self.ready.catalog.table)
        } else {
            ChargedBy::default()
        };
        let Some(outcomes) = self.r.pool().copy(scratch.outcomes()) else {
            self.report_internal_error();
            return None;
        };
        let is_rejected = evaluation.answer.status == Status::Rejected;
        let evaluation = Evaluation {
            // The stage stays open, since the target of a redirect may have further rules.
            is_final: false,
            outcomes,
            origins: Some(origins),
            charged_by,
            ..evaluation
        };
        let kept = self.remember(stage, evaluation);
        if self.ready.undoes_rejections && !is_rejected {
            self.keep_refundable(&scratch.batch);
        }
        kept
    }
}

impl<'r> Context<'r> {
    /// Decides the request and responds. For `earlier`, see [`Context::decide`].
    #[inline(always)]
    pub(super) fn apply_rules(
        &self,
        stage: Stage,
        pass: Pass,
        limits: &'r Limits,
        earlier: Option<&State<'r>>,
    ) -> ngx_int_t {
        planted("decision");
        if limits.sole_rule.is_some() && self.is_first && pass == Pass::Whole {
            return self.apply_sole_rule(stage, limits);
        }
        self.select_rules(stage, pass, limits, earlier)
    }

    #[inline(never)]
    fn select_rules(
        &self,
        stage: Stage,
        pass: Pass,
        limits: &Limits,
        earlier: Option<&State<'r>>,
    ) -> ngx_int_t {
        self.decide(stage, pass, limits, earlier, Self::act)
    }

    /// Decides a request that no location has seen yet, under a stage's only rule.
    #[inline(never)]
    fn apply_sole_rule(&self, stage: Stage, limits: &'r Limits) -> ngx_int_t {
        let (Some((sole, outcomes)), Some(evaluator)) = (&limits.sole_rule, self.evaluator())
        else {
            return code::DECLINED;
        };
        let result = evaluator.run_sole_rule(*sole, &mut self.ready.scratch.borrow_mut());
        let shown = match result {
            Some(Ok(shown)) => shown,
            Some(Err(unfinished)) => {
                let scope = &limits.scope(stage, Pass::Whole);
                return self.finish_rules(&evaluator, stage, scope, None, unfinished, Self::act);
            }
            // The rule needs selection after all: a condition skips it, or its key is empty or too
            // long.
            None => {
                cold_path();
                return self.select_rules(stage, Pass::Whole, limits, None);
            }
        };
        let evaluation = Evaluation {
            is_final: false,
            outcomes,
            origins: Some(&self.loc.origins),
            charged_by: ChargedBy::LIMIT,
            ..Evaluation::new(Answer::admitted(sole.rule, shown), None)
        };
        let kept = self.remember(stage, evaluation);
        kept.map_or(code::DECLINED, |kept| self.act(kept, &kept.shown, None))
    }

    /// Responds and delays. An admission without headers or a debug log needs neither.
    #[inline(always)]
    fn act(&self, answer: &Answer, in_headers: &InHeaders, delay: Option<Delay>) -> ngx_int_t {
        let is_silent = self.loc.level.families() == Families::NONE && !self.logs(log::DEBUG);
        let result = match answer.status {
            Status::Passed if is_silent => code::DECLINED,
            _ => self.respond(answer, in_headers),
        };
        match delay {
            Some(delay) => self.delay(delay),
            None => result,
        }
    }
}

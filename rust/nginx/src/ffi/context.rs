//! Connects an nginx request to the [`Evaluator`].

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use gabion::pipeline::internal::lifecycle;
use gabion::pipeline::{Batch, Prepared};
use gabion::table::in_flight::Slots;
use gabion::Families;
use ngx::ffi::ngx_int_t;

use super::conf::{Compiled, Limits, LocConf, Ready};
use super::request::{monotonic_ns, worker, Request};
use super::subject::Subject;
use super::{code, log, planted};
use crate::answer::{Answer, Status};
use crate::catalog::Bound;
use crate::evaluate::{
    ChargedBy, Decided, Delay, Evaluation, Evaluator, Pass, RequestContext, Scope, Scratch, Stage,
    State, Undecided, Variable, Warning,
};

/// Status of a request whose descriptors are too long.
const TOO_LARGE: ngx_int_t = 400;

/// Relaxed: only one thread uses it, for a log line.
static COUNTED_LATE: AtomicU64 = AtomicU64::new(0);

/// Requests that this process counted in memory that a reload had replaced.
pub(super) fn counted_late() -> u64 {
    COUNTED_LATE.load(Ordering::Relaxed)
}

/// A request or session that is being decided, with its location and configuration.
pub(super) struct Context<'r, R = Request<'r>> {
    pub(super) r: R,
    pub(super) loc: &'r LocConf,
    pub(super) ready: &'r Ready,
    /// Whether no location or stage has seen the request yet.
    pub(super) is_first: bool,
}

impl<'r, R: Subject<'r>> RequestContext for Context<'r, R> {
    #[inline(always)]
    fn value(&self, variable: Variable) -> Option<&[u8]> {
        let text = match variable {
            Variable::Binding(rule, at) => self.compiled(rule)?.bindings.get(at)?,
            Variable::ExceptIf(rule) => self.compiled(rule)?.except_if.as_ref()?,
            Variable::OnlyIf(rule) => self.compiled(rule)?.only_if.as_ref()?,
            Variable::Cost(rule) => self.compiled(rule)?.cost.as_ref()?,
            Variable::Estimate(rule) => self.compiled(rule)?.estimate.as_ref()?,
            Variable::Tenant(rule) => self.compiled(rule)?.tenant.as_ref()?,
            Variable::TenantOfCap(rule) => {
                let mut tenants = self
                    .loc
                    .early
                    .tenants
                    .iter()
                    .chain(&self.loc.deferred.tenants);
                tenants.find_map(|(own, text)| (*own == rule).then_some(text))?
            }
            Variable::Attribute(slot) => {
                return self.r.evaluate_as_sent(self.ready.sources.get(slot)?)
            }
            Variable::Status => self.ready.status.as_ref()?,
        };
        self.r.evaluate(text)
    }

    fn monotonic_ns(&self) -> u64 {
        monotonic_ns()
    }

    #[inline(always)]
    fn unix_s(&self) -> u64 {
        ngx::ffi::ngx_time().cast_unsigned()
    }

    fn peer(&self) -> &[u8] {
        self.r.peer()
    }

    #[inline(always)]
    fn address(&self) -> Option<IpAddr> {
        self.r.peer_address()
    }

    fn each_forwarded_header(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        self.r.each_forwarded_header(visit);
    }

    fn target(&self) -> &[u8] {
        self.r.target()
    }

    fn slots(&self) -> Option<&dyn Slots> {
        Some(self.ready.slots.get()?)
    }

    fn is_shared(&self, rule: u16) -> bool {
        !self.ready.compiled[usize::from(rule)].is_local
    }

    fn follow_newer(&self) -> bool {
        super::upkeep::follow_newer(self.ready)
    }

    fn is_first_evaluation(&self) -> bool {
        self.is_first
    }

    #[cold]
    #[inline(never)]
    fn begin(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl lifecycle::Host,
        now_ns: u64,
    ) -> bool {
        self.begin_flight(stage, batch, host, now_ns)
    }

    #[cold]
    fn note_queued(&self, queued: lifecycle::Queued) {
        match self.r.pool().state_or_default() {
            Some(state) => state.note_queued(queued),
            None => self.report_internal_error(),
        }
    }

    fn is_resumed(&self) -> bool {
        self.resumed().is_some()
    }

    #[cold]
    #[inline(never)]
    fn conclude(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl lifecycle::Host,
        decided: lifecycle::Decided,
    ) {
        self.keep_flight(stage, batch, host, decided);
    }

    #[cold]
    fn warn(&self, warning: Warning<'_>) {
        match warning {
            Warning::Uncounted(bound, cause) => self.report_uncounted(bound, cause),
            Warning::Evictions(bound, zone) => self.report_evictions(bound, zone),
            Warning::UntrustedPeer(peer) => self.report_untrusted(peer),
            Warning::NeverMatched(rule) => self.report_never_matched(rule),
            Warning::NotANumber(bound, text) => self.report_cost(bound, text),
            Warning::RetiredZone => {
                COUNTED_LATE.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// `None` in a configuration without counters.
    #[inline(always)]
    pub(super) fn evaluator(&self) -> Option<Evaluator<'_, Self>> {
        Some(Evaluator {
            request: self,
            catalog: &self.ready.catalog,
            settings: &self.ready.settings,
            hasher: self.ready.hasher.get()?,
            zones: &self.ready.zones,
            worker: worker(),
            samples: self.ready.shared.get().map(|shared| &shared.samples),
            bytes: Cell::new(0),
            too_long: Cell::new(false),
            counted_in_retired_zone: Cell::new(false),
        })
    }

    /// As many evaluators as are needed.
    pub(super) fn evaluators(&self) -> impl Iterator<Item = Evaluator<'_, Self>> {
        std::iter::from_fn(|| self.evaluator())
    }

    /// Keeps an evaluation; `None` if nginx is out of memory.
    #[inline(always)]
    pub(super) fn remember(&self, stage: Stage, evaluation: Evaluation<'r>) -> Option<&'r Answer> {
        let Some((state, evaluation)) = self.r.pool().state_with(evaluation) else {
            self.report_internal_error();
            return None;
        };
        state.push(stage, evaluation);
        Some(&evaluation.answer)
    }

    /// Keeps the answer, and what a redirect needs to know of each rule.
    #[inline(always)]
    fn remember_all(
        &self,
        stage: Stage,
        decided: &Decided,
        delay: Option<Delay>,
        scratch: &mut Scratch,
    ) -> Option<()> {
        let r = self.r;
        let state = r.pool().state_or_default()?;
        let origins = &self.loc.origins;
        let charged_by = if origins.replaces_any() {
            scratch.charged_by(origins, &self.ready.catalog.table)
        } else {
            ChargedBy::default()
        };
        let (wide, outcomes) = scratch.retained();
        let evaluation = Evaluation {
            answer: decided.answer,
            delay,
            is_final: false,
            wide: r.pool().copy(wide)?,
            outcomes: r.pool().copy(outcomes)?,
            counted: &[],
            origins: Some(origins),
            charged_by,
            previous: state.latest(stage),
        };
        state.push(stage, r.pool().store(evaluation)?);
        Some(())
    }

    /// Selects and decides the rules of a stage. The error is the handler's result.
    #[inline(always)]
    pub(super) fn decide(
        &self,
        stage: Stage,
        pass: Pass,
        limits: &Limits,
        earlier: Option<&State<'_>>,
    ) -> Result<(Decided, Option<Delay>), ngx_int_t> {
        let evaluator = self.evaluator().ok_or(code::DECLINED)?;
        let mut scope = Scope {
            rules: &limits.rules,
            domain: limits.domain.as_deref(),
            is_plain: limits.is_plain,
            has_costs: limits.has_costs,
            flight: (limits.has_flight && pass != Pass::Overdrafts).then_some(stage),
            pass,
        };
        let unreplaced;
        if let Some(state) = earlier {
            let origins = &self.loc.origins;
            let rules = &self.ready.catalog.table;
            unreplaced = state.unreplaced_rules(stage, origins, &limits.rules, rules);
            scope.rules = &unreplaced;
            if state.has_replaced_domain(stage, origins, rules) {
                scope.domain = None;
            }
            if scope.domain.is_none() && state.has_met(scope.rules) {
                return Err(code::DECLINED);
            }
        }
        let mut scratch = self.ready.scratch.borrow_mut();
        let decided = match evaluator.evaluate(scope, earlier, &mut scratch) {
            Ok(decided) => decided,
            Err(Undecided::Parked) => return Err(code::AGAIN),
            Err(Undecided::Postponed) => return Err(code::DECLINED),
            Err(Undecided::TooLarge) => {
                self.report_too_large();
                return Err(TOO_LARGE);
            }
        };
        let may_delay = self.ready.has_delays && decided.answer.status != Status::Rejected;
        let delay = if may_delay {
            evaluator.delay(&scratch)
        } else {
            None
        };
        let remembered = self.remember_all(stage, &decided, delay, &mut scratch);
        if remembered.is_none() {
            self.report_internal_error();
            // After a delay the request would be counted again.
            return Ok((decided, None));
        }
        Ok((decided, delay))
    }

    #[inline(always)]
    pub(super) fn compiled(&self, rule: u16) -> Option<&'r Compiled> {
        self.ready.compiled.get(usize::from(rule))
    }

    pub(super) fn bound(&self, rule: u16) -> &'r Bound {
        &self.ready.catalog.rules[usize::from(rule)]
    }
}

impl<'r> Context<'r> {
    /// Decides the request and responds. For `earlier`, see [`Evaluator::evaluate`].
    #[inline(always)]
    pub(super) fn apply_rules(
        &self,
        stage: Stage,
        limits: &'r Limits,
        earlier: Option<&State<'_>>,
    ) -> ngx_int_t {
        planted("decision");
        let result = match &limits.prepared_rules {
            Some(prepared) if self.is_first => match limits.rules.len() {
                1 => self.decide_prepared::<true>(stage, limits, prepared),
                _ => self.decide_prepared::<false>(stage, limits, prepared),
            },
            _ => None,
        };
        result.unwrap_or_else(|| self.select_and_decide(stage, Pass::Whole, limits, earlier))
    }

    #[inline(never)]
    fn decide_prepared<const ONE: bool>(
        &self,
        stage: Stage,
        limits: &'r Limits,
        prepared: &RefCell<Prepared>,
    ) -> Option<ngx_int_t> {
        let mut prepared = prepared.borrow_mut();
        let evaluator = self.evaluator()?;
        if limits.has_conditions && !evaluator.all_apply(&limits.rules) {
            return None;
        }
        let summary = evaluator.decide_prepared::<ONE>(&mut prepared, evaluator.begin())?;
        // A counted rule is tighter than one that failed open.
        let status = match summary.enforced {
            Some(finding) => Status::Exempted.after(finding),
            None => Status::Exempted,
        };
        let (answer, _) = Answer::new(status, &summary);
        drop(prepared);
        let evaluation = Evaluation {
            is_final: false,
            counted: &limits.rules,
            origins: Some(&self.loc.origins),
            ..Evaluation::new(answer, None)
        };
        let Some(answer) = self.remember(stage, evaluation) else {
            return Some(code::DECLINED);
        };
        let is_silent = self.loc.level.families() == Families::NONE && !self.logs(log::DEBUG);
        Some(match answer.status {
            Status::Passed if is_silent => code::DECLINED,
            _ => self.respond(answer, answer.shown),
        })
    }

    #[inline(never)]
    pub(super) fn select_and_decide(
        &self,
        stage: Stage,
        pass: Pass,
        limits: &Limits,
        earlier: Option<&State<'_>>,
    ) -> ngx_int_t {
        let (decided, delay) = match self.decide(stage, pass, limits, earlier) {
            Ok(decided) => decided,
            Err(code) => return code,
        };
        let result = self.respond(&decided.answer, decided.in_headers);
        match delay {
            Some(delay) => self.delay(delay),
            None => result,
        }
    }
}

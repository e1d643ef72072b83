//! Connects an nginx request to the [`Evaluator`].

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, Ordering};

use gabion::pipeline::{Batch, Prepared, Store, Summary};
use gabion::Families;
use ngx::ffi::ngx_int_t;

use super::conf::{Limits, LocConf, Ready};
use super::request::{monotonic_ns, worker, Request};
use super::{code, log, phase, planted};
use crate::answer::{Answer, Status};
use crate::catalog::Bound;
use crate::evaluate::{Evaluation, Evaluator, Host, Scope, Stage, State, Variable, Warning};

/// Status of a request whose descriptors are too long.
const TOO_LARGE: ngx_int_t = 400;

/// Relaxed: a number for people, in one thread.
static COUNTED_LATE: AtomicU64 = AtomicU64::new(0);

/// Requests that this process counted in memory that a reload had replaced.
pub(super) fn counted_late() -> u64 {
    COUNTED_LATE.load(Ordering::Relaxed)
}

/// A request that is asked.
pub(super) struct Asked<'r> {
    pub(super) r: Request<'r>,
    pub(super) loc: &'r LocConf,
    pub(super) ready: &'r Ready,
    /// Whether no location or stage has seen the request yet.
    pub(super) is_first: bool,
}

impl Host for Asked<'_> {
    #[inline(always)]
    fn value(&self, variable: Variable) -> Option<&[u8]> {
        let compiled = |rule| self.ready.compiled.get(usize::from(rule));
        self.r.evaluate(match variable {
            Variable::Binding(rule, at) => compiled(rule)?.bindings.get(at)?,
            Variable::ExceptIf(rule) => compiled(rule)?.except_if.as_ref()?,
            Variable::OnlyIf(rule) => compiled(rule)?.only_if.as_ref()?,
            Variable::Attribute(slot) => self.ready.sources.get(slot)?,
            Variable::Status => self.ready.status.as_ref()?,
        })
    }

    fn monotonic_ns(&self) -> u64 {
        monotonic_ns()
    }

    fn is_first_evaluation(&self) -> bool {
        self.is_first
    }

    #[cold]
    #[inline(never)]
    fn parks(&self, stage: Stage, batch: &mut Batch, store: &impl Store, now_ns: u64) -> bool {
        self.consult(stage, batch, store, now_ns)
    }

    #[cold]
    fn is_resumed(&self) -> bool {
        self.resumed().is_some()
    }

    #[cold]
    #[inline(never)]
    fn settle(&self, stage: Option<Stage>, summary: Summary<'_>, now_ns: u64) {
        self.end_claims(stage, &summary, now_ns);
    }

    #[cold]
    fn warn(&self, warning: Warning<'_>) {
        match warning {
            Warning::Uncounted(bound, cause) => self.report_uncounted(bound, cause),
            Warning::Evictions(bound, zone) => self.report_evictions(bound, zone),
            Warning::UntrustedPeer(peer) => self.report_untrusted(peer),
            Warning::RetiredZone => _ = COUNTED_LATE.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl<'r> Asked<'r> {
    /// `None` in a configuration without counters.
    #[inline(always)]
    pub(super) fn evaluator(&self) -> Option<Evaluator<'_, Self>> {
        Some(Evaluator {
            host: self,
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

    /// Decides the request and responds. For `earlier`, see [`Evaluator::evaluate`].
    #[inline(always)]
    pub(super) fn ask(
        &self,
        stage: Stage,
        limits: &Limits,
        earlier: Option<&State<'_>>,
    ) -> ngx_int_t {
        planted("decision");
        let result = match &limits.prepared_rules {
            Some(prepared) if self.is_first => match limits.rules.len() {
                1 => self.decide_prepared::<true>(stage, prepared),
                _ => self.decide_prepared::<false>(stage, prepared),
            },
            _ => None,
        };
        result.unwrap_or_else(|| self.select_and_decide(stage, limits, earlier))
    }

    #[inline(never)]
    fn decide_prepared<const ONE: bool>(
        &self,
        stage: Stage,
        prepared: &RefCell<Prepared>,
    ) -> Option<ngx_int_t> {
        let mut prepared = prepared.borrow_mut();
        let summary = self.evaluator()?.decide_prepared::<ONE>(&mut prepared)?;
        // A counted rule is tighter than one that failed open.
        let status = summary
            .enforced
            .into_iter()
            .fold(Status::Exempted, Status::after);
        let (answer, _) = Answer::new(status, &summary);
        drop(prepared);
        let Some(answer) = self.remember(stage, Evaluation::new(answer, None)) else {
            return Some(code::DECLINED);
        };
        let is_silent = self.loc.level.families() == Families::NONE && !self.logs(log::DEBUG);
        Some(match answer.status {
            Status::Passed if is_silent => code::DECLINED,
            _ => self.tell(answer, answer.shown, false),
        })
    }

    /// Keeps an evaluation; `None` if nginx is out of memory.
    #[inline(always)]
    pub(super) fn remember(&self, stage: Stage, evaluation: Evaluation<'r>) -> Option<&'r Answer> {
        let Some((state, evaluation)) = self.r.state_with(evaluation) else {
            self.report_internal_error();
            return None;
        };
        state.push(stage, evaluation);
        Some(&evaluation.answer)
    }

    #[inline(never)]
    fn select_and_decide(
        &self,
        stage: Stage,
        limits: &Limits,
        earlier: Option<&State<'_>>,
    ) -> ngx_int_t {
        let Some(evaluator) = self.evaluator() else {
            return code::DECLINED;
        };
        let scope = Scope {
            rules: &limits.rules,
            domain: limits.domain.as_deref(),
            is_plain: limits.is_plain,
            exact: limits.has_exact_rules.then_some(stage),
        };
        let mut scratch = self.ready.scratch.borrow_mut();
        let Some(decided) = evaluator.evaluate(scope, earlier, &mut scratch) else {
            if self.r.is_parked() {
                return code::AGAIN;
            }
            self.report_too_large();
            return TOO_LARGE;
        };
        let redirected = earlier.is_some_and(|state| state.latest(stage).is_some());
        let may_delay = self.ready.has_delays && decided.answer.status != Status::Rejected;
        let mut delay = may_delay.then(|| evaluator.delay(&scratch)).flatten();
        if phase::remember(self.r, stage, &decided, delay, &mut scratch).is_none() {
            delay = None; // the request would be counted again when it resumes
            self.report_internal_error();
        }
        // Sending a response calls back into the module.
        drop(scratch);
        let result = self.tell(&decided.answer, decided.in_headers, redirected);
        delay.map_or(result, |delay| self.delay(delay))
    }

    pub(super) fn bound(&self, rule: u16) -> &'r Bound {
        &self.ready.catalog.rules[usize::from(rule)]
    }
}

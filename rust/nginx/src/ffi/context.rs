//! Connects an nginx request to the [`Evaluator`].
//!
//! The evaluator knows nothing of nginx's API. [`Context`] implements its [`RequestContext`] by
//! reading variables, clocks and addresses from an HTTP request or a stream session. The files that
//! decide, suspend and answer a request add their methods to the same type.
//!
//! A context lasts for one call of a handler. A *flight* is the record of a request that waits,
//! holds a slot or is charged after its response; the methods for it are in `flight`. A *stage* is
//! a group of limits that is decided together.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use gabion::pipeline::Batch;
use gabion::pipeline::lifecycle;
use gabion::table::in_flight::Slots;

use super::conf::{Compiled, LocConf, Ready};
use super::request::{Request, monotonic_ns, worker};
use super::subject::Subject;
use crate::answer::Answer;
use crate::catalog::Bound;
use crate::evaluate::{Evaluation, Evaluator, RequestContext, Stage, Variable, Warning};
use crate::newer_limits::Source;

/// See [`counted_late`]. Relaxed: only one thread uses it, for a log line.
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
                let LocConf {
                    early, deferred, ..
                } = self.loc;
                let mut tenants = early.tenants.iter().chain(&deferred.tenants);
                tenants.find_map(|(cap, text)| (*cap == rule).then_some(text))?
            }
            Variable::Attribute(slot) => {
                return self.r.evaluate_as_sent(self.ready.sources.get(slot)?);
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

    #[inline(always)]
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

    fn present(&self, counter_name: u64, source: &Source<'_>) -> Option<lifecycle::Present> {
        super::upkeep::present(self.ready, counter_name, source)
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
            client: Cell::new(None),
        })
    }

    /// An endless supply of fresh evaluators, since each accumulates the sizes of what it reads.
    pub(super) fn evaluators(&self) -> impl Iterator<Item = Evaluator<'_, Self>> {
        std::iter::from_fn(|| self.evaluator())
    }

    /// Stores an evaluation in the request's pool, for variables and for later redirects. `None` if
    /// nginx is out of memory.
    #[inline(always)]
    pub(super) fn remember(&self, stage: Stage, evaluation: Evaluation<'r>) -> Option<&'r Answer> {
        let Some((state, evaluation)) = self.r.pool().state_with(evaluation) else {
            self.report_internal_error();
            return None;
        };
        state.push(stage, evaluation);
        Some(&evaluation.answer)
    }

    #[inline(always)]
    pub(super) fn compiled(&self, rule: u16) -> Option<&'r Compiled> {
        self.ready.compiled.get(usize::from(rule))
    }

    pub(super) fn bound(&self, rule: u16) -> &'r Bound {
        &self.ready.catalog.rules[usize::from(rule)]
    }
}

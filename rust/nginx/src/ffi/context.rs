//! Connects an HTTP request or a stream session to the [`Evaluator`], which knows nothing of
//! nginx's API.

use std::cell::Cell;
use std::net::IpAddr;

use gabion_pipeline::{Batch, lifecycle};
use gabion_rule::{ClusterTime, Monotonic};
use gabion_table::in_flight::Slots;

use super::conf::{Compiled, LocConf, Ready};
use super::request::{Request, monotonic_now, worker};
use super::subject::Subject;
use crate::config::catalog::Bound;
use crate::reload::newer_limits::Source;
use crate::request::answer::Answer;
use crate::request::evaluate::{Evaluation, Evaluator, RequestContext, Stage, Variable, Warning};

/// A request or session that is being decided, with its location and configuration.
pub(super) struct Context<'r, R = Request<'r>> {
    /// The request or session.
    pub(super) r: R,
    /// The module's part of its current location, or of its server in `stream`.
    pub(super) loc: &'r LocConf,
    /// The module's part of the whole configuration.
    pub(super) ready: &'r Ready,
    /// Whether no location or stage has seen the request yet.
    pub(super) is_first: bool,
}

impl<'r, R: Subject<'r>> RequestContext for Context<'r, R> {
    /// Evaluates the compiled template that `variable` names. Rules are given by their index.
    #[inline(always)]
    fn value(&self, variable: Variable) -> Option<&[u8]> {
        let text = match variable {
            Variable::Binding(rule, at) => self.compiled(rule)?.bindings.get(at)?,
            Variable::ExceptIf(rule) => self.compiled(rule)?.except_if.as_ref()?,
            Variable::OnlyIf(rule) => self.compiled(rule)?.only_if.as_ref()?,
            Variable::Cost(rule) => self.compiled(rule)?.cost.as_ref()?,
            Variable::Estimate(rule) => self.compiled(rule)?.estimate.as_ref()?,
            Variable::Tenant(rule) => self.compiled(rule)?.tenant.as_ref()?,
            // The `queue_fair_by=` of a `gabion_limit_conn` belongs to the location, and not to the
            // zone's rule. The directive may run before or after the access checks.
            Variable::TenantOfCap(rule) => {
                let LocConf {
                    early, deferred, ..
                } = self.loc;
                let mut tenants = early.tenants.iter().chain(&deferred.tenants);
                tenants.find_map(|(cap, text)| (*cap == rule).then_some(text))?
            }
            // Rules must see the client's method, even if `error_page` has changed it to GET.
            Variable::Attribute(index) => {
                return self.r.evaluate_as_sent(self.ready.sources.get(index)?);
            }
            Variable::Status => self.ready.status.as_ref()?,
        };
        self.r.evaluate(text)
    }

    fn monotonic_now(&self) -> Monotonic {
        monotonic_now()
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

    /// The shared table of what requests in flight hold under concurrency limits and reservations.
    fn slots(&self) -> Option<&dyn Slots> {
        Some(self.ready.slots.get()?)
    }

    /// Whether the rule's counts are replicated to other members.
    fn is_shared(&self, rule: u16) -> bool {
        !self.ready.compiled[usize::from(rule)].is_local
    }

    /// The limit that a newer configuration gives a request which was queued before a reload.
    fn present(&self, counter_name: u64, source: &Source<'_>) -> Option<lifecycle::Present> {
        super::upkeep::present(self.ready, counter_name, source)
    }

    fn is_replaced(&self) -> bool {
        let zone = self.ready.first_zone();
        zone.is_some_and(|zone| zone.generation() != self.ready.generation.get())
    }

    fn is_first_evaluation(&self) -> bool {
        self.is_first
    }

    /// Starts a flight. Returns false if the request has been suspended to wait.
    #[cold]
    #[inline(never)]
    fn begin(
        &self,
        stage: Stage,
        batch: &mut Batch,
        host: &impl lifecycle::Host,
        now: ClusterTime,
    ) -> bool {
        self.begin_flight(stage, batch, host, now)
    }

    /// Keeps the request's time in a queue, for `$gabion_queue_time` and `$gabion_status`.
    #[cold]
    fn note_queued(&self, queued: lifecycle::Queued) {
        match self.r.pool().state_or_default() {
            Some(state) => state.note_queued(queued),
            None => self.report_internal_error(),
        }
    }

    /// Whether the request is being decided again after a wait.
    fn is_resumed(&self) -> bool {
        self.resumed().is_some()
    }

    /// Keeps the flight of a decided request until the request ends.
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
        }
    }
}

impl<'r, R: Subject<'r>> Context<'r, R> {
    /// An evaluator for this request. `None` in a configuration without counters, which has no
    /// hasher for keys.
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

    /// The compiled templates of the rule with this index.
    #[inline(always)]
    pub(super) fn compiled(&self, rule: u16) -> Option<&'r Compiled> {
        self.ready.compiled.get(usize::from(rule))
    }

    /// The rule with this index, with its zone and the fixed parts of its headers.
    pub(super) fn bound(&self, rule: u16) -> &'r Bound {
        &self.ready.catalog.rules[usize::from(rule)]
    }
}

//! Decides a proxy's request, with a fast path for the common case.
//!
//! The fast path is the first attempt of a request in a domain whose rules all have
//! `match: request`. It is inlined into the proxy's hook, keeps its attributes on the stack, and
//! ends as soon as every rule has admitted the request. Anything else continues in
//! `Member::finish`, out of line. The split keeps the common case small, because a proxy evicts the
//! limiter's code from the CPU's caches between requests.
//!
//! The lifetimes nest. `'v` is that of the proxy's values, `'r` that of the values and copies that
//! this request has read, and `'x` that of the resolver of derived attributes.

use std::cell::{Cell, OnceCell};
use std::hint::cold_path;
use std::time::Instant;

use gabion_pipeline::bans::Ban;
use gabion_pipeline::clients::Client;
use gabion_pipeline::lifecycle::Estimate;
use gabion_pipeline::run::Progress;
use gabion_rule::attributes::Resolver;
use gabion_rule::{ClusterTime, Dropped, RuleIdx};
use gabion_table::RawMem;
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use smallvec::SmallVec;

use super::descriptors::as_a_whole;
use super::frame::{Copies, EachHeader, Inputs, Read, Values};
use super::{Attempt, Member, Parked, Request};
use crate::limiter::admission::{OwnedRequest, owned_descriptor};
use crate::limiter::attributes::Frame as _;
use crate::limiter::decider::Reporter;
use crate::limiter::request::SelectOne;
use crate::limiter::run::{AsyncContext, Observed, OpenRequest, Prices, Select, needs_report};
use crate::limiter::workers::Turn;
use crate::limiter::{Admission, Decision, request};
use crate::runtime::{Counters, Ruleset};
use gabion_pipeline::{Check, Finding, Matched, Selector, Store};

/// The most attributes of a domain that are kept without an allocation.
const INLINE_ATTRIBUTES: usize = 16;

/// Selects a domain's rules with `match: request`.
impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> SelectOne for Values<'_, 'x, '_, 'r, R> {
    #[inline(always)]
    fn add(
        &self,
        selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>,
        _index: usize,
    ) -> Matched {
        let mut matched = Matched::default();
        // The program is the domain's compiled rules, and is absent if all of them are disabled.
        // The empty list says that no rule is left out.
        if let Some(program) = &self.inputs.domain.program {
            matched.any = selector.program(program, self.resolver, &[]);
        }
        matched.untrusted_peer = self.resolver.untrusted_peer();
        matched
    }
}

impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Observed for Values<'_, 'x, '_, 'r, R> {
    #[inline(never)]
    fn observe_admitted(&self, reporter: &Reporter, finding: Finding<'_>, now: ClusterTime) {
        self.as_request(1, None, |request| {
            request.observe_admitted(reporter, finding, now);
        });
    }
}

/// Gives the pipeline all that the fast path needs. The slow path uses a full `request::Request`.
impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Store for Values<'_, 'x, '_, 'r, R> {
    type Mem = RawMem;

    #[inline(always)]
    fn counters(&self, zone: u16) -> Option<&Counters> {
        self.policy.ruleset.counters(zone)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.policy.ruleset.slots()
    }

    fn ban(&self, check: &Check) -> Option<Ban> {
        Ban::of(&self.policy.ruleset, check)
    }

    /// The request's client, if an operator has banned or exempted its network. The hits of the
    /// temporary request do not matter to that.
    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.as_request(1, None, |request| request.client(keys, now_ms))
    }

    /// As `client`, for a forwarded address that is part of the check's key.
    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.as_request(1, None, |request| {
            request.client_in_key(check, keys, now_ms)
        })
    }
}

impl<'x, 'r: 'x, 'v: 'r, R: Read<'v>> Values<'_, 'x, '_, 'r, R> {
    /// Calls `f` with the request in a domain that has no rules for whole descriptors.
    fn as_request<T>(
        &self,
        hits: u64,
        sampled_at: Option<Instant>,
        f: impl FnOnce(&request::Request<'_>) -> T,
    ) -> T {
        f(&request::Request {
            policy: self.policy,
            descriptors: &[as_a_whole(self.inputs.domain, self)],
            hits,
            sampled_at,
            frame: Some(self),
        })
    }
}

/// Selects the rules on the fast path.
struct FirstAttempt<'f, V> {
    values: &'f V,
    hits: u64,
    /// Whether single rules have their own hits or estimates, which rules out the fast path.
    is_priced: bool,
    /// Set if no rule matched, or an untrusted peer sent forwarded headers. Both are reported.
    unusual: Cell<Option<Matched>>,
}

impl<V: SelectOne> Select for FirstAttempt<'_, V> {
    /// This is the first attempt, so no skipped rule has been counted yet.
    #[inline(always)]
    fn counts_skipped(&self, _descriptor: usize) -> bool {
        true
    }

    #[inline(always)]
    fn takes_slots(&self) -> bool {
        true
    }

    #[inline(always)]
    fn add(&self, selector: &mut Selector<'_, Ruleset, impl FnMut(usize, RuleIdx, Dropped)>) {
        selector.tally_skipped(true);
        selector.cost.hits = self.hits;
        let matched = self.values.add(selector, 0);
        if needs_report(matched) {
            cold_path();
            self.unusual.set(Some(matched));
        }
        if self.is_priced {
            // This makes the run stop before it charges anything.
            selector.mark_rare();
        }
    }
}

/// What a proxy says about a request, apart from its attributes.
#[derive(Clone, Copy)]
struct Terms<'t> {
    request: &'t Request<'t>,
    prices: Option<Prices<'t>>,
}

impl Member {
    /// As [`Member::attempt`], in place: `attempt` is replaced with the result, and continues the
    /// request if it is [`Attempt::Parked`]. `prices` gives the hits of the rule with a name, or
    /// its estimate if it reserves. With `None` the rule has the request's hits or estimate.
    #[inline(always)]
    pub fn attempt_in<'m, 'v>(
        &'m self,
        attempt: &mut Attempt<'m>,
        request: &Request<'_>,
        prices: Option<Prices<'_>>,
        read: impl Read<'v>,
        headers: EachHeader<'_>,
    ) {
        self.0.with_worker(
            #[inline(always)]
            |turn| {
                let policy = turn.policy;
                let Some(domain) = request.domain_in(&policy.domains) else {
                    cold_path();
                    *attempt = Attempt::UnknownDomain;
                    return;
                };
                let copies = &Copies::new();
                let mut known = SmallVec::<[Cell<_>; INLINE_ATTRIBUTES]>::new();
                known.extend(domain.attributes.iter().map(|_| Cell::new(None)));
                let inputs = &Inputs {
                    domain,
                    known: &known,
                    copies,
                    read,
                };
                Resolver::with(
                    policy.ruleset.rules.attributes(),
                    inputs,
                    #[inline(always)]
                    |resolver| {
                        let values = Values {
                            policy,
                            inputs,
                            resolver,
                            headers,
                            entries: OnceCell::new(),
                        };
                        self.decide(turn, &values, Terms { request, prices }, attempt);
                    },
                );
            },
        );
    }

    #[inline(always)]
    fn decide<'m, 'x, 'r: 'x, 'v: 'r>(
        &'m self,
        turn: &mut Turn<'_>,
        values: &Values<'_, 'x, '_, 'r, impl Read<'v>>,
        terms: Terms<'_>,
        attempt: &mut Attempt<'m>,
    ) {
        let sampled_at = self.0.begin_sample();
        let has_descriptors = !values.inputs.domain.descriptors.is_empty();
        // `UnknownDomain` is also the placeholder that a new request starts with.
        if has_descriptors || !matches!(attempt, Attempt::UnknownDomain) {
            return self.finish(turn, values, terms, sampled_at, None, attempt);
        }
        let select = FirstAttempt {
            values,
            hits: terms.request.hits,
            is_priced: terms.prices.is_some(),
            unusual: Cell::new(None),
        };
        match (
            turn.run(&self.0.reporter, values, &select),
            select.unusual.get(),
        ) {
            (Progress::Admitted(decision), None)
                if sampled_at.is_none() && turn.worker.batch.slots.is_empty() =>
            {
                Self::count(turn, &decision);
                let admission = Admission::new(self, decision, &mut None, OwnedRequest::default);
                // The earlier value is the placeholder, which owns nothing. Forgetting it saves the
                // call that would drop it.
                std::mem::forget(std::mem::replace(attempt, Attempt::Decided(admission)));
            }
            so_far => self.finish(turn, values, terms, sampled_at, Some(so_far), attempt),
        }
    }

    /// Counts a request directly in the totals that all threads share, and not in the thread's own
    /// count. The proxy reads those totals through [`Member::warnings`], which does not add up the
    /// threads' counts first.
    #[inline(always)]
    fn count(turn: &Turn<'_>, decision: &Decision<'_>) {
        let tally = &turn.services.warnings.tally;
        tally.requests(!decision.is_allowed()).add(1);
    }

    /// The slow path. It continues from the fast path's result `so_far`, which has its progress and
    /// any match to report, or decides the request from its start if there is none.
    #[inline(never)]
    fn finish<'m, 'x, 'r: 'x, 'v: 'r>(
        &'m self,
        turn: &mut Turn<'_>,
        values: &Values<'_, 'x, '_, 'r, impl Read<'v>>,
        terms: Terms<'_>,
        sampled_at: Option<Instant>,
        mut so_far: Option<(Progress<Decision<'m>>, Option<Matched>)>,
        attempt: &mut Attempt<'m>,
    ) {
        let Terms { request, prices } = terms;
        let reporter = &self.0.reporter;
        // `open` is the state that a request keeps while it waits, or after its admission.
        let mut open = match std::mem::replace(attempt, Attempt::UnknownDomain) {
            Attempt::Parked(parked) => Some(*parked.0),
            Attempt::Decided(_) | Attempt::UnknownDomain => None,
        };
        let context = &mut AsyncContext {
            open: &mut open,
            estimate: request.estimate.map_or(Estimate::Hits, Estimate::All),
            prices,
        };
        // This repeats if the request's rules with `delay` were decided first, and its other rules
        // can follow without a wait.
        let decision = loop {
            let decision = match so_far.take() {
                Some((progress, unusual)) => {
                    values.as_request(request.hits, sampled_at, |request| {
                        if let Some(matched) = unusual {
                            request.report_match(turn.services, reporter, 0, matched);
                        }
                        request.conclude_run(turn, reporter, progress, Some(context))
                    })
                }
                None => self.decide_descriptors(turn, values, request.hits, sampled_at, context),
            };
            if let Some(parked) = context.open.take_if(|open| open.flight.is_parked()) {
                *attempt = Attempt::Parked(Parked(parked.into()));
                return;
            }
            if !OpenRequest::is_unfinished(context.open) {
                break decision;
            }
        };
        Self::count(turn, &decision);
        // The closure copies the attributes, and runs only if a rule reads them at the request's
        // end.
        *attempt = Attempt::Decided(Admission::new(self, decision, &mut open, || OwnedRequest {
            domain: Some(values.inputs.domain.name.as_bytes().into()),
            descriptors: vec![owned_descriptor(values.entries())],
        }));
    }
}

//! Takes one request, which Envoy calls a stream, through the filter.
//!
//! A call to Envoy can run another hook before it returns. So a [`Stream`] is only ever borrowed
//! immutably, and keeps its state in cells.

use std::cell::Cell;
use std::future::Future;
use std::hint::cold_path;
use std::sync::Arc;

use gabion::http_request::{CLIENT_CLOSED, UNSERVED_STATUS_MIN, outcome, outcome_in_trailers};
use gabion::proxy::{Attempt, Member, Parked, Request};
use gabion::{Admission, Families, Guard};
use gabion_driver::monotonic_now;
use gabion_pipeline::stats::Cause;
use gabion_support::throttle::Throttle;
use tokio::sync::oneshot;

use crate::background::{self, Task};
use crate::body_buffer::BodyBuffer;
use crate::config::{Bindings, Route};
use crate::costs::{self, Costs, number};
use crate::ffi::{Headers, HostStream, Scheduler};
use crate::members::{Filter, Gate};
use crate::response::{LimitHeaders, Rejection, rejection};
use crate::source::{Source, standard};

/// The namespace of the dynamic metadata in which the filter describes its verdict, for access
/// logs.
const METADATA: &str = "gabion";

/// What Envoy does with the request next.
pub(crate) enum Step {
    Pass,
    Reject(Box<Rejection>),
    /// Nothing: Envoy has answered the request already.
    Answered,
    /// Holds the request until `wake` is called.
    Wait,
}

/// What follows a wait.
enum Next {
    /// Ask for a decision: the first after the gate, or another for a request that was parked.
    Decide(Option<Parked>),
    /// The end of a delay.
    Pass,
}

/// The filter's state for one request.
#[derive(Default)]
pub(crate) struct Stream {
    /// `None` for the common request, which holds nothing.
    admitted: Cell<Option<Box<Admitted>>>,
    /// The rate-limit headers, from the decision until the response.
    headers: Cell<Option<LimitHeaders>>,
    waiting: Cell<Option<Waiting>>,
}

/// A wait that is running on the background thread.
struct Waiting {
    /// Dropping it cancels the wait.
    _task: Task,
    result: oneshot::Receiver<Next>,
    /// The request's share of the memory for buffering bodies during waits.
    buffer: Option<Box<BodyBuffer>>,
}

/// What an admitted request needs in order to be charged when it ends.
struct Admitted {
    /// Holds the request's slots and reservations.
    guard: Guard,
    /// Whether a rule has yet to learn the status.
    awaits_status: bool,
    /// That status, once it is known.
    status: Option<u16>,
    /// Where the real cost is found, by the route's or filter's setting `cost`.
    cost: Option<Arc<Source>>,
    /// The setting `costs`, which overrides `cost` for single rules.
    costs: Option<Arc<Costs>>,
    /// Where attributes are found, by the route and then by the filter. Empty unless a rule has a
    /// `cost` option of its own, a formula over attributes that are read at the end.
    bindings: Vec<Arc<Bindings>>,
}

/// The settings of the request's route, and then of its filter.
struct Settings<'s> {
    route: Option<&'s Route>,
    filter: &'s Route,
}

impl<'s> Settings<'s> {
    fn get<T>(&self, mut setting: impl FnMut(&'s Route) -> Option<T>) -> Option<T> {
        self.route
            .and_then(&mut setting)
            .or_else(|| setting(self.filter))
    }

    /// Which families of rate-limit headers a response gets; `None` for none. By default only
    /// denials get them.
    #[inline(always)]
    fn families(&self, is_denied: bool) -> Option<Families> {
        let headers = self.get(|route| route.headers).unwrap_or_default();
        headers.when.holds(is_denied).then_some(headers.families)
    }

    /// The bindings to keep for the end of a request, if a rule reads attributes then.
    fn bindings_for(&self, admission: &Admission<'_>) -> Vec<Arc<Bindings>> {
        if !admission.has_costs() {
            return Vec::new();
        }
        let all = self.route.into_iter().chain([self.filter]);
        all.map(|route| Arc::clone(&route.bind)).collect()
    }

    /// Asks the member for a decision, which replaces `attempt`. The member reads attributes
    /// through a closure, so only the attributes that it needs are fetched from Envoy. `is_implied`
    /// says that the configuration named no domain, so the policy's only domain applies even if a
    /// reload has renamed it.
    #[inline(always)]
    fn attempt<'m>(
        &self,
        member: &'m Member,
        domain: &str,
        is_implied: bool,
        attempt: &mut Attempt<'m>,
        host: &HostStream<'_>,
    ) {
        let hits = self.get(|route| route.prices.hits.as_ref());
        let estimate = self.get(|route| route.prices.estimate.as_ref());
        let request = Request {
            domain,
            is_implied,
            hits: hits
                .and_then(|source| number(source, host, "hits"))
                .unwrap_or(1),
            estimate: estimate.and_then(|source| number(source, host, "estimate")),
        };
        let costs = self.get(|route| route.costs.as_deref());
        // The member gets this closure only if `costs` is set, since it rules out the fast path.
        let prices = |rule: &str, reserves| costs?.on_arrival(rule, reserves, host);
        let request = &request;
        member.attempt_in(
            attempt,
            request,
            costs.and(Some(&prices)),
            #[inline(always)]
            move |name: &str, field| match (self.get(|route| route.bind.get(name)), field) {
                (Some(source), _) => source.read(host),
                (None, Some(field)) => standard(field, host),
                (None, None) => {
                    warn_if_unbound(member, *request, name);
                    None
                }
            },
            // A sampled request's headers are searched for addresses that proxies have forwarded.
            &|visit| host.each_header(visit),
        );
    }
}

/// Wakes the stream however its task ends, so that a panic there cannot strand the request.
struct Waker(Scheduler);

impl Drop for Waker {
    fn drop(&mut self) {
        self.0.schedule();
    }
}

impl Stream {
    /// Decides a new request. If it must wait, Envoy is allowed to read its body into a
    /// [`BodyBuffer`].
    pub(crate) fn start(&self, filter: &Filter, host: &mut HostStream<'_>) -> Step {
        let step = self.decide(filter, host, None);
        if matches!(step, Step::Wait) {
            cold_path();
            self.keep_buffer(BodyBuffer::take(host), host);
        }
        step
    }

    /// Keeps the raised buffer limit, `buffer`, while the request waits, and restores the limit
    /// otherwise.
    #[inline(never)]
    fn keep_buffer(&self, buffer: Option<Box<BodyBuffer>>, host: &HostStream<'_>) {
        if let Some(waiting) = self.waiting.take() {
            self.waiting.set(Some(Waiting { buffer, ..waiting }));
        } else if let Some(buffer) = buffer {
            buffer.give_back(host);
        }
    }

    /// Continues a request on its worker, after a wait at the gate, for other members, in a queue
    /// or for a delay.
    pub(crate) fn wake(&self, filter: &Filter, host: &mut HostStream<'_>) -> Step {
        let Some(mut waiting) = self.waiting.take() else {
            return Step::Answered; // by Envoy, during the wait
        };
        let buffer = waiting.buffer.take();
        let step = match waiting.finish() {
            Ok(Next::Decide(parked)) => self.decide(filter, host, parked),
            Ok(Next::Pass) => Step::Pass,
            Err(_) => {
                filter.report_panic();
                Step::Pass
            }
        };
        self.keep_buffer(buffer, host);
        step
    }

    /// Asks for a decision, unless limiting is off or the filter's gate is closed. `parked`
    /// continues an earlier attempt.
    fn decide(&self, filter: &Filter, host: &mut HostStream<'_>, parked: Option<Parked>) -> Step {
        let settings = Settings {
            route: host.route(),
            filter: &filter.route,
        };
        let domain =
            settings.get(|route| Some((route.domain.as_ref()?.as_deref(), route.is_implied)));
        // There is no member while Envoy only validates, and no domain if it is `off`.
        let (Some(member), Some((Some(domain), is_implied))) = (&filter.member, domain) else {
            return Step::Pass;
        };
        if !filter.gate.is_open() {
            cold_path();
            return self.wait(host, after_gate(Arc::clone(&filter.gate)));
        }
        // Lets a test check that a panic admits the request.
        #[cfg(debug_assertions)]
        assert!(
            std::env::var("GABION_PLANT").as_deref() != Ok(domain),
            "planted by a test"
        );
        // `UnknownDomain` is only a placeholder here, which the call overwrites.
        let mut attempt = parked.map_or(Attempt::UnknownDomain, Attempt::Parked);
        settings.attempt(member, domain, is_implied, &mut attempt, host);
        match &attempt {
            Attempt::Decided(admission) if admission.is_plain() => {
                if let Some(families) = settings.families(false) {
                    self.headers.set(LimitHeaders::of(admission, families));
                }
                // A plain admission holds nothing, so this leaks nothing, and saves a call of
                // `drop`.
                std::mem::forget(attempt);
                Step::Pass
            }
            Attempt::UnknownDomain => unknown_domain(member, domain, is_implied),
            _ => self.follow(attempt, member, &settings, host),
        }
    }

    /// Acts on anything but a plain admission: waits, denies, delays, or keeps what the request
    /// holds until it ends.
    #[cold]
    #[inline(never)]
    fn follow(
        &self,
        attempt: Attempt<'_>,
        member: &Member,
        settings: &Settings<'_>,
        host: &mut HostStream<'_>,
    ) -> Step {
        let admission = match attempt {
            Attempt::Decided(admission) => admission,
            Attempt::Parked(parked) => {
                let member = member.clone();
                let wait = async move { Next::Decide(Some(member.wait(parked).await)) };
                return self.wait(host, wait);
            }
            // `decide` has dealt with this case.
            Attempt::UnknownDomain => return Step::Pass,
        };
        let families = settings.families(!admission.is_allowed());
        let decision = *admission;
        annotate(host, &admission);
        if let Some((outcome, waited)) = admission.queued() {
            host.set_metadata(METADATA, "queue", outcome.name());
            host.set_metadata(METADATA, "queue_ms", &waited.as_millis().to_string());
        }
        if !decision.is_allowed() {
            let status = settings.get(|route| route.reject_status).unwrap_or(429);
            return Step::Reject(rejection(host, &decision, status, families).into());
        }
        let headers = families.and_then(|families| LimitHeaders::of(&decision, families));
        self.headers.set(headers);
        let bindings = settings.bindings_for(&admission);
        let guard = admission.into_guard();
        // A guard is running if the request holds anything, or has yet to be charged.
        if guard.is_running() {
            self.admitted.set(Some(Box::new(Admitted {
                awaits_status: guard.awaits_status(),
                guard,
                status: None,
                cost: settings.get(|route| route.prices.cost.clone()),
                costs: settings.get(|route| route.costs.clone()),
                bindings,
            })));
        }
        // A rule with `delay` has admitted the request, but slows it down.
        let Some(delay) = decision.delay() else {
            return Step::Pass;
        };
        self.wait(host, async move {
            tokio::time::sleep(delay).await;
            Next::Pass
        })
    }

    /// Runs `wait` on the background thread. When it ends, Envoy calls `wake` on this worker.
    #[inline(never)]
    fn wait(
        &self,
        host: &HostStream<'_>,
        wait: impl Future<Output = Next> + Send + 'static,
    ) -> Step {
        let waker = Waker(host.scheduler());
        let (sender, result) = oneshot::channel();
        let task = background::spawn(async move {
            let _waker = waker;
            drop(sender.send(wait.await));
        });
        self.waiting.set(Some(Waiting {
            _task: task,
            result,
            buffer: None,
        }));
        Step::Wait
    }

    /// Adds the rate-limit headers, and gives the status to the rules that charge by it.
    #[inline]
    pub(crate) fn respond(&self, filter: &Filter, host: &mut HostStream<'_>) {
        // A response during a wait means that Envoy has answered by itself, so cancel the wait.
        self.waiting.take();
        if let (Some(headers), Some(member)) = (self.headers.get(), &filter.member) {
            self.headers.set(None);
            headers.add(member, host);
        }
        if let Some(admitted) = self.admitted.take() {
            self.respond_to(admitted, host);
        }
    }

    /// Gives the response's status to the rules that charge by it. An unreadable status counts as
    /// 500.
    #[inline(never)]
    fn respond_to(&self, mut admitted: Box<Admitted>, host: &HostStream<'_>) {
        if admitted.awaits_status {
            let status = host
                .header(Headers::Response, ":status")
                .and_then(parse)
                .unwrap_or(500);
            // This is `None` for a gRPC call whose result will come in its trailers.
            if let Some(status) = outcome(status, |name| host.header(Headers::Response, name)) {
                admitted.respond(status);
            }
        }
        self.admitted.set(Some(admitted));
    }

    pub(crate) fn on_trailers(&self, host: &HostStream<'_>) {
        let mut admitted = self.admitted.take();
        if let Some(admitted) = admitted.as_mut().filter(|admitted| admitted.awaits_status) {
            let code = host.header(Headers::ResponseTrailers, "grpc-status");
            admitted.respond(outcome_in_trailers(code));
        }
        self.admitted.set(admitted);
    }

    #[inline]
    pub(crate) fn complete(&self, host: &HostStream<'_>) {
        // The client may have left during a wait, which this cancels.
        self.waiting.take();
        if let Some(admitted) = self.admitted.take() {
            Self::end(admitted, host);
        }
    }

    /// Charges the request's real cost, and releases what it holds.
    #[inline(never)]
    #[allow(clippy::boxed_local)] // unboxed, it would be copied and dropped in the hook
    fn end(mut admitted: Box<Admitted>, host: &HostStream<'_>) {
        // A request that ends without a status counts as closed by its client. `respond` ignores a
        // second status, and returns false if the request holds nothing any more.
        let status = admitted.status.unwrap_or(CLIENT_CLOSED);
        if !admitted.guard.respond(status) {
            return;
        }
        // A later filter may have refused the request, for example.
        let is_unserved = status >= UNSERVED_STATUS_MIN && !host.has_reached_upstream();
        // Reads an attribute now that the response is known, for a rule's `cost` option.
        let late = |name: &str| {
            let source = admitted.bindings.iter().find_map(|all| all.get(name))?;
            Some(source.read(host)?.into_owned())
        };
        let costs = |rule: &str, has_cost: bool| {
            // A rule's entry in `costs` comes first, then its `cost` option, then the route's cost.
            // With `None`, the guard applies that option if the rule `has_cost`, or else the
            // estimate.
            let source = match admitted.costs.as_ref().and_then(|costs| costs.cost(rule)) {
                None if !has_cost => admitted.cost.as_deref()?,
                of_rule => of_rule?,
            };
            if is_unserved {
                // No upstream has sent the cost of such a request, so the warning of `number` about
                // a missing cost is left out. Without a cost, the request is charged nothing.
                costs::parse(&source.read(host)?)
            } else {
                number(source, host, "cost")
            }
        };
        admitted.guard.end(status, is_unserved, &costs, &late);
    }
}

async fn after_gate(gate: Arc<Gate>) -> Next {
    gate.pass().await;
    Next::Decide(None)
}

impl Waiting {
    /// Fails if the task has panicked.
    fn finish(mut self) -> Result<Next, oneshot::error::TryRecvError> {
        self.result.try_recv()
    }
}

impl Admitted {
    fn respond(&mut self, status: u16) {
        self.awaits_status = false;
        self.status = Some(status);
        self.guard.respond(status);
    }
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

/// Admits a request whose domain has no rules, and reports that as a failure to count it.
#[cold]
fn unknown_domain(member: &Member, domain: &str, is_implied: bool) -> Step {
    static THROTTLE: Throttle = Throttle::new();
    // A filter that names no domain and has no rules yet is not misconfigured.
    if is_implied && domain.is_empty() && !member.has_rules() {
        return Step::Pass;
    }
    member.warnings().tally.cause(Cause::NoDomain, 1);
    if THROTTLE.pass(monotonic_now()) {
        let text = "a request was admitted uncounted because no rule has its route's domain";
        tracing::error!(event = "unknown_domain", domain, "{text}");
    }
    Step::Pass
}

/// Warns that a rule reads an attribute which the request's route and filter do not bind.
///
/// This cannot be checked in advance for a route, or for a filter that runs another filter's rules.
/// The other filter's binding is not used instead, because it may trust a header that only its own
/// filter chain overwrites. The clients of this filter could then choose the value.
#[cold]
fn warn_if_unbound(member: &Member, request: Request<'_>, attribute: &str) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(domain) = member.domain_reading(request, attribute) else {
        return;
    };
    if THROTTLE.pass(monotonic_now()) {
        tracing::warn!(
            event = "config_warning",
            "a filter or route applies the domain {domain} but does not bind {attribute}, so its \
             requests lack that. It may be one that drains. Bind it before a rule reads it, to off \
             if there is no value"
        );
    }
}

/// Writes the verdict and its rule to the request's dynamic metadata, for access logs. A plain
/// admission gets none.
fn annotate(host: &mut HostStream<'_>, decision: &Admission<'_>) {
    let verdict = if !decision.is_allowed() {
        "denied"
    } else if decision.delaying_rule().is_some() {
        "delayed"
    } else if decision.would_deny().is_some() {
        "would_deny"
    } else {
        return;
    };
    host.set_metadata(METADATA, "verdict", verdict);
    let rule = match verdict {
        "delayed" => decision.delaying_rule(),
        _ => decision.rule(),
    };
    if let Some(rule) = rule {
        host.set_metadata(METADATA, "rule", rule);
    }
    if let Some(rule) = decision.would_deny() {
        host.set_metadata(METADATA, "would_deny", rule);
    }
}

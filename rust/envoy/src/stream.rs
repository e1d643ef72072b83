//! One request's way through the filter: its decision, any wait, and its response.

use std::borrow::Cow;
use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;

use gabion::config::{When, FAMILIES};
use gabion::driver::monotonic_ns;
use gabion::internal::http::{
    is_grpc, outcome, outcome_in_trailers, Field, CLIENT_CLOSED, UNSERVED_STATUS_MIN,
};
use gabion::proxy::{Attempt, Member, Parked, Request};
use gabion::runtime::Throttle;
use gabion::stats::Cause;
use gabion::{Admission, Decision, Guard};
use tokio::sync::oneshot;

use crate::background::{self, Task};
use crate::body_room::BodyRoom;
use crate::config::{Bindings, Route};
use crate::costs::{self, number, Costs};
use crate::ffi::{Headers, HostStream, Scheduler};
use crate::members::{Filter, Gate};
use crate::source::{standard, Source};

/// The namespace of the dynamic metadata.
const METADATA: &str = "gabion";
/// The header that marks a denial.
const RATE_LIMITED: &str = "x-envoy-ratelimited";

/// What Envoy does with the request next.
pub(crate) enum Step {
    Pass,
    Reject(Box<Rejection>),
    Answered,
    Wait,
}

/// The response to a denied request. It borrows nothing from the stream or its filter.
pub(crate) struct Rejection {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(Cow<'static, str>, Vec<u8>)>,
    pub(crate) body: String,
}

/// What follows a wait.
enum Next {
    /// An attempt, which is not the first for a request that waited for other members.
    Decide(Option<Box<Parked>>),
    /// The end of a delay.
    Pass,
}

#[derive(Default)]
pub(crate) struct Stream {
    /// `None` for the common request, which holds nothing and gets no headers.
    admitted: Cell<Option<Box<Admitted>>>,
    waiting: Cell<Option<Waiting>>,
}

struct Waiting {
    /// Dropping it cancels the wait.
    _task: Task,
    result: oneshot::Receiver<Next>,
    room: Option<Box<BodyRoom>>,
}

struct Admitted {
    guard: Guard,
    /// Whether a rule has yet to learn the status.
    awaits_status: bool,
    /// That status, once it is known.
    status: Option<u16>,
    cost: Option<Arc<Source>>,
    costs: Option<Arc<Costs>>,
    /// Those of its route and its filter, if a rule has a `cost`.
    bindings: Vec<Arc<Bindings>>,
    headers: Vec<(&'static str, Vec<u8>)>,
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

    /// What the end of a request reads its attributes by.
    fn bindings_for(&self, admission: &Admission<'_>) -> Vec<Arc<Bindings>> {
        if !admission.has_costs() {
            return Vec::new();
        }
        let all = self.route.into_iter().chain([self.filter]);
        all.map(|own| Arc::clone(&own.bind)).collect()
    }

    /// Describes the request to its member.
    #[inline(always)]
    fn attempt<'m>(
        &self,
        member: &'m Member,
        domain: &str,
        is_implied: bool,
        parked: Option<Parked>,
        host: &HostStream<'_>,
    ) -> Attempt<'m> {
        let hits = self.get(|s| s.prices.hits.as_ref());
        let estimate = self.get(|s| s.prices.estimate.as_ref());
        let request = Request {
            domain,
            is_implied,
            hits: hits
                .and_then(|source| number(source, host, "hits"))
                .unwrap_or(1),
            estimate: estimate.and_then(|source| number(source, host, "estimate")),
        };
        let value = |name: &str| match self.get(|s| s.bind.get(name)) {
            Some(source) => source.read(host),
            None => match Field::named(name) {
                Some(field) => standard(field, host),
                None => {
                    warn_if_unbound(member, request, name);
                    None
                }
            },
        };
        let costs = self.get(|s| s.costs.as_deref());
        let prices = |rule: &str, reserves| costs?.on_arrival(rule, reserves, host);
        member.attempt_with(request, parked, value, costs.and(Some(&prices)), &|visit| {
            host.each_header(visit);
        })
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
    pub(crate) fn start(&self, filter: &Filter, host: &mut HostStream<'_>) -> Step {
        let step = self.decide(filter, host, None);
        if matches!(step, Step::Wait) {
            self.keep_room(BodyRoom::take(host), host);
        }
        step
    }

    /// Keeps the room while the request waits, and otherwise gives it back.
    fn keep_room(&self, room: Option<Box<BodyRoom>>, host: &HostStream<'_>) {
        if let Some(waiting) = self.waiting.take() {
            self.waiting.set(Some(Waiting { room, ..waiting }));
        } else if let Some(room) = room {
            room.give_back(host);
        }
    }

    pub(crate) fn wake(&self, filter: &Filter, host: &mut HostStream<'_>) -> Step {
        let Some(mut waiting) = self.waiting.take() else {
            return Step::Answered; // by Envoy, during the wait
        };
        let room = waiting.room.take();
        let step = match waiting.finish() {
            Ok(Next::Decide(parked)) => self.decide(filter, host, parked.map(|own| *own)),
            Ok(Next::Pass) => Step::Pass,
            Err(_) => {
                filter.report_panic();
                Step::Pass
            }
        };
        self.keep_room(room, host);
        step
    }

    fn decide(&self, filter: &Filter, host: &mut HostStream<'_>, parked: Option<Parked>) -> Step {
        let settings = Settings {
            route: host.route(),
            filter: &filter.route,
        };
        let domain = settings.get(|s| Some((s.domain.as_ref()?.as_deref(), s.is_implied)));
        let (Some(member), Some((Some(domain), is_implied))) = (&filter.member, domain) else {
            return Step::Pass;
        };
        if !filter.gate.is_open() {
            return self.wait(host, after_gate(Arc::clone(&filter.gate)));
        }
        #[cfg(debug_assertions)]
        assert!(
            std::env::var("GABION_PLANT").as_deref() != Ok(domain),
            "planted by a test"
        );
        let admission = match settings.attempt(member, domain, is_implied, parked, host) {
            Attempt::Decided(admission) => admission,
            Attempt::Parked(parked) => {
                let member = member.clone();
                return self.wait(host, async move {
                    Next::Decide(Some(member.wait(parked).await.into()))
                });
            }
            Attempt::UnknownDomain if is_implied && domain.is_empty() && !member.has_rules() => {
                return Step::Pass
            }
            Attempt::UnknownDomain => return unknown_domain(member, domain),
        };
        let decision = *admission;
        let mut headers = Vec::new();
        let (when, families) = settings
            .get(|s| s.headers)
            .unwrap_or((When::Denied, FAMILIES));
        if when.holds(!decision.is_allowed()) {
            decision.headers(families, |name, value| headers.push((name, value.to_vec())));
        }
        let status = settings.get(|s| s.reject_status).unwrap_or(429);
        let cost = settings.get(|s| s.prices.cost.clone());
        let costs = settings.get(|s| s.costs.clone());
        let bindings = settings.bindings_for(&admission);
        annotate(host, &admission);
        if let Some((outcome, waited)) = admission.queued() {
            host.set_metadata(METADATA, "queue", outcome.name());
            host.set_metadata(METADATA, "queue_ms", &waited.as_millis().to_string());
        }
        if !decision.is_allowed() {
            return Step::Reject(rejection(host, &decision, status, headers).into());
        }
        let guard = admission.into_guard();
        if guard.is_running() || !headers.is_empty() {
            self.admitted.set(Some(Box::new(Admitted {
                awaits_status: guard.awaits_status(),
                guard,
                status: None,
                cost,
                costs,
                bindings,
                headers,
            })));
        }
        let Some(delay) = decision.delay() else {
            return Step::Pass;
        };
        self.wait(host, async move {
            tokio::time::sleep(delay).await;
            Next::Pass
        })
    }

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
            room: None,
        }));
        Step::Wait
    }

    pub(crate) fn respond(&self, host: &mut HostStream<'_>) {
        self.waiting.take();
        let Some(mut admitted) = self.admitted.take() else {
            return;
        };
        // Another limiter's denial describes its own limit.
        if !admitted.headers.is_empty() && is_denial(host, &admitted.headers) {
            admitted.headers.clear();
        }
        for (name, value) in admitted.headers.drain(..) {
            host.set_response_header(name, &value);
        }
        if admitted.awaits_status {
            let status = host
                .header(Headers::Response, ":status")
                .and_then(parse)
                .unwrap_or(500);
            if let Some(status) = outcome(status, |name| host.header(Headers::Response, name)) {
                admitted.respond(status);
            }
        }
        self.admitted.set(Some(admitted));
    }

    pub(crate) fn on_trailers(&self, host: &HostStream<'_>) {
        let mut admitted = self.admitted.take();
        if let Some(admitted) = admitted.as_mut().filter(|own| own.awaits_status) {
            let code = host.header(Headers::ResponseTrailers, "grpc-status");
            admitted.respond(outcome_in_trailers(code));
        }
        self.admitted.set(admitted);
    }

    pub(crate) fn complete(&self, host: &HostStream<'_>) {
        self.waiting.take();
        let Some(mut admitted) = self.admitted.take() else {
            return;
        };
        let status = admitted.status.unwrap_or(CLIENT_CLOSED);
        if !admitted.guard.respond(status) {
            return;
        }
        let is_unserved = status >= UNSERVED_STATUS_MIN && !host.has_reached_upstream();
        let late = |name: &str| {
            let source = admitted.bindings.iter().find_map(|all| all.get(name))?;
            Some(source.read(host)?.into_owned())
        };
        let costs = |rule: &str, has_cost: bool| {
            let own = admitted.costs.as_ref().and_then(|costs| costs.cost(rule));
            let source = match own {
                None if !has_cost => admitted.cost.as_deref()?,
                own => own?,
            };
            if is_unserved {
                // Nobody has sent the cost of such a request, which is no error.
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

#[cold]
fn unknown_domain(member: &Member, domain: &str) -> Step {
    static THROTTLE: Throttle = Throttle::new();
    member.warnings().tally.cause(Cause::NoDomain, 1);
    if THROTTLE.pass(monotonic_ns()) {
        let text = "a request was admitted uncounted because no rule has its route's domain";
        tracing::error!(event = "unknown_domain", domain, "{text}");
    }
    Step::Pass
}

/// A route, or a filter that runs another's rules, cannot be checked in advance. It must not use
/// the other's binding, whose chain may overwrite a header that its own clients are free to send.
#[cold]
fn warn_if_unbound(member: &Member, request: Request<'_>, attribute: &str) {
    static THROTTLE: Throttle = Throttle::new();
    let Some(domain) = member.domain_reading(request, attribute) else {
        return;
    };
    if THROTTLE.pass(monotonic_ns()) {
        tracing::warn!(
            event = "config_warning",
            "a filter or route applies the domain {domain} but does not bind {attribute}, so its \
             requests lack that. It may be one that drains. Bind it before a rule reads it, to off \
             if there is no value"
        );
    }
}

/// Describes any verdict but a plain admission, for access logs.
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

/// Whether a response is marked as a denial, or is a 429 that has one of these headers already.
fn is_denial(host: &HostStream<'_>, headers: &[(&'static str, Vec<u8>)]) -> bool {
    let has = |name| host.header(Headers::Response, name).is_some();
    let is_429 = host.header(Headers::Response, ":status") == Some(b"429");
    has(RATE_LIMITED) || (is_429 && headers.iter().any(|(name, _)| has(name)))
}

fn rejection(
    host: &HostStream<'_>,
    decision: &Decision<'_>,
    status: u16,
    of_limit: Vec<(&'static str, Vec<u8>)>,
) -> Rejection {
    let denial = decision.denial();
    let mut headers = Vec::from_iter(of_limit.into_iter().map(|(name, v)| (name.into(), v)));
    let own = denial.iter().flat_map(|denial| &denial.headers);
    headers.extend(own.map(|(name, value)| (name.clone().into(), value.clone().into_bytes())));
    // An Envoy in front of this one does not retry a response that has this header.
    headers.push((RATE_LIMITED.into(), "true".into()));
    let content_type = host.header(Headers::Request, "content-type");
    if content_type.is_some_and(is_grpc) {
        headers.push(("grpc-status".into(), "8".into()));
    } else if let Some(kind) = denial.and_then(|denial| denial.content_type.clone()) {
        headers.push(("content-type".into(), kind.into_bytes()));
    }
    let body = denial.and_then(|denial| denial.body.clone());
    Rejection {
        status,
        headers,
        body: body.unwrap_or_default(),
    }
}

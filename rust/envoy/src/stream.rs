//! One request's way through the filter: its decision, any wait, and its response.

use std::borrow::Cow;
use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;

use gabion::config::{When, FAMILIES};
use gabion::driver::monotonic_ns;
use gabion::proxy::{Attempt, Member, Parked, Request};
use gabion::runtime::Throttle;
use gabion::stats::Cause;
use gabion::{Decision, Guard};
use tokio::sync::oneshot;

use crate::background::{self, Task};
use crate::config::Route;
use crate::ffi::{Headers, HostStream, Scheduler};
use crate::members::Filter;
use crate::source::{standard, Source};

/// The namespace of the dynamic metadata.
const METADATA: &str = "gabion";

/// The status that is charged for a request that ended without a response.
const CLIENT_CLOSED: u16 = 499;

/// What Envoy does with the request next.
pub(crate) enum Step {
    Pass,
    Answered,
    Wait,
}

#[derive(Default)]
pub(crate) struct Stream {
    admitted: Cell<Option<Admitted>>,
    /// A wait for other members yields the request for its second attempt, and a delay nothing.
    waiting: Cell<Option<(Task, oneshot::Receiver<Option<Parked>>)>>,
}

struct Admitted {
    guard: Guard,
    charges_response: bool,
    cost: Option<Arc<Source>>,
    headers: Vec<(&'static str, Vec<u8>)>,
}

/// The settings of the request's route, and then of its filter.
struct Settings<'s>([Option<&'s Route>; 2]);

impl<'s> Settings<'s> {
    fn get<T>(&self, setting: impl FnMut(&'s Route) -> Option<T>) -> Option<T> {
        self.0.into_iter().flatten().find_map(setting)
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
        self.decide(filter, host, None)
    }

    pub(crate) fn wake(&self, filter: &Filter, host: &mut HostStream<'_>) -> Step {
        match self.waiting.take().map(|(_, mut result)| result.try_recv()) {
            Some(Ok(Some(parked))) => self.decide(filter, host, Some(parked)),
            Some(Ok(None)) => Step::Pass,
            Some(Err(_)) => {
                filter.report_panic();
                Step::Pass
            }
            None => Step::Answered, // by Envoy, during the wait
        }
    }

    fn decide(&self, filter: &Filter, host: &mut HostStream<'_>, parked: Option<Parked>) -> Step {
        let settings = Settings([host.route(), Some(&filter.route)]);
        let domain = settings.get(|s| Some((s.domain.as_ref()?.as_deref(), s.is_implied)));
        let (Some(member), Some((Some(domain), is_implied))) = (&filter.member, domain) else {
            return Step::Pass;
        };
        #[cfg(debug_assertions)]
        assert!(
            std::env::var("GABION_PLANT").as_deref() != Ok(domain),
            "planted by a test"
        );
        let request = Request {
            domain,
            is_implied,
            hits: settings
                .get(|s| number(s.hits.as_ref()?, host, "hits").or(Some(1)))
                .unwrap_or(1),
            estimate: settings
                .get(|s| Some(number(s.estimate.as_ref()?, host, "estimate")))
                .flatten(),
        };
        let value = |name: &str| match settings.get(|s| s.bind.get(name)) {
            Some(source) => source.read(host),
            None => standard(name, host),
        };
        let admission = match member.attempt(request, parked, value) {
            Attempt::Decided(admission) => admission,
            Attempt::Parked(parked) => {
                let member = member.clone();
                return self.wait(host, async move { Some(member.wait(parked).await) });
            }
            Attempt::UnknownDomain if is_implied && domain.is_empty() => return Step::Pass,
            Attempt::UnknownDomain => return unknown_domain(member, domain),
        };
        let (decision, mut headers) = (*admission, Vec::new());
        let (when, families) = settings
            .get(|s| s.headers)
            .unwrap_or((When::Denied, FAMILIES));
        if when.holds(!decision.is_allowed()) {
            decision.headers(families, |name, value| headers.push((name, value.to_vec())));
        }
        let status = settings.get(|s| s.reject_status).unwrap_or(429);
        let cost = settings.get(|s| s.cost.clone());
        annotate(host, &decision);
        if !decision.is_allowed() {
            return reject(host, &decision, status, headers);
        }
        self.admitted.set(Some(Admitted {
            guard: admission.into_guard(),
            charges_response: decision.charges_response(),
            cost,
            headers,
        }));
        decision.delay().map_or(Step::Pass, |delay| {
            self.wait(host, async move {
                tokio::time::sleep(delay).await;
                None
            })
        })
    }

    fn wait(
        &self,
        host: &HostStream<'_>,
        wait: impl Future<Output = Option<Parked>> + Send + 'static,
    ) -> Step {
        let (waker, (sender, result)) = (Waker(host.scheduler()), oneshot::channel());
        let task = background::spawn(async move {
            let _waker = waker;
            drop(sender.send(wait.await));
        });
        self.waiting.set(Some((task, result)));
        Step::Wait
    }

    pub(crate) fn respond(&self, host: &mut HostStream<'_>) {
        self.waiting.take();
        let Some(mut admitted) = self.admitted.take() else {
            return;
        };
        for (name, value) in admitted.headers.drain(..) {
            host.set_response_header(name, &value);
        }
        if admitted.charges_response {
            admitted.guard.respond(status(host).unwrap_or(500));
        }
        self.admitted.set(Some(admitted));
    }

    pub(crate) fn complete(&self, host: &HostStream<'_>) {
        self.waiting.take();
        let Some(mut admitted) = self.admitted.take() else {
            return;
        };
        // Without a cost, the guard's drop charges the estimate.
        let holds = admitted.guard.respond(CLIENT_CLOSED);
        let source = admitted.cost.filter(|_| holds);
        if let Some(cost) = source.and_then(|source| number(&source, host, "cost")) {
            admitted.guard.settle(cost);
        }
    }
}

/// Envoy answers a request that claims to be gRPC with 200 and a `grpc-status`, even if a filter
/// has refused it. That must not hide a failed login.
fn status(host: &HostStream<'_>) -> Option<u16> {
    const OF_GRPC: [u16; 17] = [
        200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401,
    ];
    let header = |name| host.header(Headers::Response, name);
    let status = parse(header(":status")?)?;
    let grpc = header("grpc-status").filter(|_| status == 200);
    let grpc = grpc.and_then(|code| OF_GRPC.get(parse::<usize>(code)?));
    Some(grpc.copied().unwrap_or(status))
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

fn number(source: &Source, host: &HostStream<'_>, key: &str) -> Option<u64> {
    static THROTTLE: Throttle = Throttle::new();
    let text = source.read(host).unwrap_or(Cow::Borrowed(b""));
    let number = parse(&text);
    if number.is_none() && THROTTLE.pass(monotonic_ns()) {
        let value = &*String::from_utf8_lossy(&text[..text.len().min(64)]);
        let text = "a cost is missing or not a whole number, so the estimate or 1 was used";
        tracing::warn!(event = "cost_invalid", key, value, "{text}");
    }
    number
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

/// Describes any verdict but a plain admission, for access logs.
fn annotate(host: &mut HostStream<'_>, decision: &Decision<'_>) {
    let verdict = match (
        decision.is_allowed(),
        decision.delay(),
        decision.would_deny(),
    ) {
        (false, ..) => "denied",
        (true, Some(_), _) => "delayed",
        (true, None, Some(_)) => "would_deny",
        (true, None, None) => return,
    };
    let fields = [
        ("verdict", Some(verdict)),
        ("rule", decision.delayed_by().or(decision.rule())),
        ("would_deny", decision.would_deny()),
    ];
    for (key, value) in fields {
        value.inspect(|value| host.set_metadata(METADATA, key, value));
    }
}

fn reject<'d>(
    host: &mut HostStream<'_>,
    decision: &Decision<'d>,
    status: u16,
    mut headers: Vec<(&'d str, Vec<u8>)>,
) -> Step {
    let denial = decision.denial();
    let own = denial.iter().flat_map(|denial| &denial.headers);
    headers.extend(own.map(|(name, value)| (&**name, value.clone().into_bytes())));
    // An Envoy in front of this one does not retry a response that has this header.
    headers.push(("x-envoy-ratelimited", "true".into()));
    let content_type = host.header(Headers::Request, "content-type");
    if content_type.is_some_and(|kind| kind.starts_with(b"application/grpc")) {
        headers.push(("grpc-status", "8".into()));
    } else if let Some(kind) = denial.and_then(|denial| denial.content_type.clone()) {
        headers.push(("content-type", kind.into_bytes()));
    }
    let body = denial.and_then(|denial| denial.body.as_deref());
    host.respond(
        status,
        &headers,
        body.unwrap_or_default(),
        "request_rate_limited",
    );
    Step::Answered
}

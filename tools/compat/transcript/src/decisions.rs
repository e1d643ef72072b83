//! Prints the verdicts, headers and statistics of a limiter, its layer, and a proxy's member.

use std::borrow::Cow;
use std::convert::Infallible;
use std::error::Error;
use std::future::{Future, Ready, ready};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use gabion::proxy::{self, Attempt, Config, Member};
use gabion_rule::policy::{MapReader, Problems, yaml};
use gabion::{Decision, Families, Limiter, RateLimitLayer};
use http::{Request, Response};
use tower_layer::Layer;
use tower_service::Service;

use crate::draw::{DOMAIN, Draw};

const REQUESTS: usize = 120;
/// The headers and the metrics that do not depend on the time.
const HEADERS: [&str; 4] = [
    "x-ratelimit-limit",
    "x-ratelimit-remaining",
    "ratelimit-policy",
    "ratelimit-name",
];
const METRICS: [&str; 4] = [
    "gabion_requests_total",
    "gabion_rule_",
    "gabion_fail_open",
    "gabion_unmatched",
];

type Drawn<'d> = &'d [(&'static str, &'static str)];

pub(crate) fn print(draw: &mut Draw, policy: &str) -> Result<(), Box<dyn Error>> {
    let build = || Limiter::builder(policy).domain(DOMAIN).build();
    let (limiter, behind_layer, member) = (build()?, build()?, member(policy)?);
    // The longest wait decides which rule describes a denial, and since release 0.4 that of
    // `mode: deny` has changed. The statistics still show what each rule has decided.
    let describes_denials = !policy.contains("mode: deny");
    for _ in 0..REQUESTS {
        let request = draw.request();
        let hits = [1, 1, 1, 1, 0, 3][draw.0.usize(..6)];
        let status = [200, 401][draw.0.usize(..2)];
        println!("{request:?} {hits} {status}");
        let decision = limiter.check_n(&request, hits);
        print_decision("limiter", &decision, describes_denials);
        if decision.charges_response() {
            limiter.charge_response(&request, status);
        }
        ask_layer(&behind_layer, &request, status, describes_denials)?;
        ask_member(&member, &request, (hits, status), describes_denials)?;
    }
    for each in [&limiter, &behind_layer, &*member] {
        let metrics = each.metrics();
        for line in metrics.lines().filter(|line| is_steady(line)) {
            println!("{line}");
        }
    }
    Ok(())
}

fn is_steady(metric: &str) -> bool {
    METRICS.iter().any(|name| metric.starts_with(name)) && metric.contains("_total")
}

fn print_decision(of: &str, decision: &Decision<'_>, describes_denials: bool) {
    if !decision.is_allowed() && !describes_denials {
        return println!(" {of}: false");
    }
    let figures = (
        decision.limit(),
        decision.remaining(),
        decision.never_fits(),
    );
    print!(" {of}: {} {figures:?}", decision.is_allowed());
    print!(" {:?} {:?}", decision.rule(), decision.would_deny());
    decision.headers(Families::ALL, |name, value| {
        print_header(&name.to_lowercase(), value);
    });
    println!();
}

fn print_header(name: &str, value: &[u8]) {
    print!(" {name}");
    if HEADERS.contains(&name) {
        print!("={}", String::from_utf8_lossy(value));
    }
}

fn member(policy: &str) -> Result<Member, Box<dyn Error>> {
    let root = yaml::parse_bytes("drawn", policy.as_bytes()).map_err(|_| "invalid YAML")?;
    let problems = Problems::new("drawn");
    let mut map = MapReader::new(&root, "", &problems).ok_or("no map")?;
    let config = Config::read(&mut map, &problems);
    let no_reloads = Arc::new(|| Err("no reloads".into()));
    Ok(Member::start(config, no_reloads, false)?)
}

fn value_in(request: Drawn<'_>, name: &str) -> Option<&'static str> {
    let (_, value) = request.iter().find(|(each, _)| *each == name)?;
    Some(value)
}

fn ask_member(
    member: &Member,
    drawn: Drawn<'_>,
    (hits, status): (u64, u16),
    describes_denials: bool,
) -> Result<(), String> {
    let request = proxy::Request {
        domain: DOMAIN,
        is_implied: false,
        hits,
        estimate: None,
    };
    // An adapter lends some values, and has to copy others.
    let value = |name: &str| {
        let value = value_in(drawn, name)?.as_bytes();
        Some(match name {
            "team" | "peer" => Cow::Owned(value.to_vec()),
            _ => Cow::Borrowed(value),
        })
    };
    let Attempt::Decided(admission) = member.attempt(request, None, value) else {
        return Err("a member without peers has not decided at once".to_owned());
    };
    print_decision("member", &admission, describes_denials);
    admission.finish(status);
    Ok(())
}

struct Answering(u16);

impl Service<Request<()>> for Answering {
    type Response = Response<String>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        let mut response = Response::default();
        *response.status_mut() = self.0.try_into().unwrap_or_default();
        ready(Ok(response))
    }
}

/// The layer finds the standard attributes in the request, and is given the others.
fn ask_layer(
    limiter: &Limiter,
    drawn: Drawn<'_>,
    status: u16,
    describes_denials: bool,
) -> Result<(), Box<dyn Error>> {
    let path = value_in(drawn, "path").filter(|path| !path.is_empty());
    let mut request = Request::builder().uri(path.unwrap_or("/"));
    request = request.method(value_in(drawn, "method").unwrap_or("GET"));
    if let Some(host) = value_in(drawn, "host") {
        request = request.header("host", host);
    }
    for line in value_in(drawn, "forwarded").unwrap_or_default().split(", ") {
        request = request.header("x-forwarded-for", line);
    }
    if let Some(Ok(peer)) = value_in(drawn, "peer").map(str::parse::<IpAddr>) {
        request = request.extension(SocketAddr::from((peer, 50_000)));
    }
    let given = drawn.iter().copied();
    let given = Vec::from_iter(given.filter(|(name, _)| ["user", "team", "size"].contains(name)));
    let layer = RateLimitLayer::new(limiter.clone(), move |_| given.clone());
    let response = pin!(layer.layer(Answering(status)).call(request.body(())?));
    let Poll::Ready(Ok(response)) = response.poll(&mut Context::from_waker(Waker::noop())) else {
        return Err("a layer without peers has not answered at once".into());
    };
    print!(" layer: {}", response.status());
    if describes_denials || response.status() == status {
        for (name, value) in response.headers() {
            print_header(name.as_str(), value.as_bytes());
        }
    }
    println!();
    Ok(())
}

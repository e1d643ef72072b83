//! The CPU time that the site's policy adds in all of Envoy's threads, beside `local_ratelimit`.
//!
//! One Envoy has every filter, each on a route of its own. The routes take short turns in a drawn
//! order, so that a change of the machine's speed affects all alike.

use std::path::Path;
use std::time::{Duration, Instant};

use gabion_sim::rng::Rng;
use gabion_testkit::envoy_config::{self as config, ANY_PORT};
use gabion_testkit::raw::Connection;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::{RunDir, Scratch, procfs};
use serde_json::{Value, json};

use super::{LOCAL, Limiter, launch_under, wait_for_stat};
use crate::report::{Bar, Figure, median};
use crate::{BenchError, site};

const ROUNDS: usize = 300;
const TURN: u64 = 256;
const CONNECTIONS: usize = 32;
const LOAD: Duration = Duration::from_secs(8);
const WORKER: &str = "wrk:";
const MODULE_THREADS: &str = "gabion";

/// A route, and the name of its figure. The first has no filter.
const ROUTES: [(&str, &str); 4] = [
    ("alone", "Envoy alone"),
    ("local", LOCAL),
    ("single", "the module, without peers"),
    ("member", "the module, with two peers"),
];

/// A route that switches on the filter of its name.
fn route(name: &str) -> Value {
    let mut route = config::route(&format!("/{name}/"), "");
    if name != ROUTES[0].0 {
        let on = config::typed("config.route.v3.FilterConfig", json!({"config": {}}));
        route["typed_per_filter_config"] = json!({name: on});
    }
    route
}

fn disabled_filter(name: &str, limiter: &Limiter) -> Value {
    let mut filter = limiter.filter.clone().unwrap_or_default();
    filter["name"] = name.into();
    filter["disabled"] = true.into();
    // Filters of one name would be one member.
    if let Some(member) = filter["typed_config"].get_mut("filter_name") {
        *member = name.into();
    }
    filter
}

struct Client {
    envoy: u32,
    connections: Vec<Connection>,
    sent: u64,
}

impl Client {
    fn send(&mut self, route: &str, count: u64) -> Result<(), BenchError> {
        let first = self.sent;
        self.sent += count;
        let path = format!("/{route}{}", site::PATH);
        site::send_on(&mut self.connections, &path, first..self.sent)
    }

    /// Microseconds of the worker for each request of a turn.
    fn turn(&mut self, route: &str) -> Result<f64, BenchError> {
        let before = procfs::threads(self.envoy, WORKER).cpu_ns;
        self.send(route, TURN)?;
        Ok((procfs::threads(self.envoy, WORKER).cpu_ns - before) as f64 / 1e3 / TURN as f64)
    }

    /// Loads the member at a rate, or with `None` as fast as it answers. Returns a second's
    /// requests, and the microseconds and wake-ups of the module's threads.
    fn load(&mut self, rate: Option<u64>, lasting: Duration) -> Result<[f64; 3], BenchError> {
        let before = procfs::threads(self.envoy, MODULE_THREADS);
        let (began, first) = (Instant::now(), self.sent);
        while began.elapsed() < lasting {
            let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
            match rate.map_or(TURN, |rate| elapsed_ms * rate / 1_000 - (self.sent - first)) {
                0 => std::thread::sleep(Duration::from_micros(500)),
                due => self.send("member", due)?,
            }
        }
        let after = procfs::threads(self.envoy, MODULE_THREADS);
        let us = (after.cpu_ns - before.cpu_ns) / 1_000;
        let totals = [self.sent - first, us, after.wake_ups - before.wake_ups];
        Ok(totals.map(|total| total as f64 / began.elapsed().as_secs_f64()))
    }
}

pub(super) async fn measure(gabiond: &Path) -> Result<Vec<Figure>, BenchError> {
    let (dir, upstream) = (RunDir::new("gabion-envoy")?, Upstream::start().await?);
    let files = Scratch::new();
    let policy = site::policy(&files);
    let limiters = [
        Limiter::local("OFF"),
        Limiter::module(&policy),
        Limiter::module_with_peers(gabiond, &dir, &policy).await?,
    ];
    let named = ROUTES[1..].iter().zip(&limiters);
    let filters = Vec::from_iter(named.map(|((name, _), limiter)| disabled_filter(name, limiter)));
    let routes = ROUTES.map(|(name, _)| route(name));
    let listener = config::listener(ANY_PORT, &filters, &routes, json!({}));
    let cluster = config::cluster("upstream", upstream.address(), false);
    let bootstrap = config::bootstrap(&[listener], &[cluster]);
    let envoy = launch_under(std::process::Command::new("env"), &bootstrap, dir.path()).await?;
    // A statistic starts with the name of its filter.
    wait_for_stat(&envoy, "member_members", 3).await?;
    let connections = (0..CONNECTIONS).map(|_| Connection::to(envoy.listener));
    let mut client = Client {
        envoy: envoy.process.id(),
        connections: connections.collect::<Result<_, _>>()?,
        sent: 0,
    };
    for (route, _) in ROUTES {
        client.sent = 0;
        client.send(route, site::USERS)?;
    }
    let (mut rng, mut rounds) = (Rng::new(1), Vec::new());
    for _ in 0..ROUNDS {
        let mut order = [0, 1, 2, 3];
        order.sort_by_cached_key(|_| rng.next_u64());
        let mut round = [0.0; 4];
        for at in order {
            round[at] = client.turn(ROUTES[at].0)?;
        }
        rounds.push(round);
    }
    let alone_us = median(rounds.iter().map(|round| round[0]));
    let mut figures = vec![Figure::stated("Envoy alone: the worker", alone_us, "us")];
    let added = |at: usize| median(rounds.iter().map(|round| round[at] - round[0]));
    for (at, (_, name)) in ROUTES.iter().enumerate().skip(1) {
        figures.push(Figure::stated(
            format!("{name}: added in the worker"),
            added(at),
            "us",
        ));
    }
    for rate in [Some(0), Some(100), Some(1_000), None] {
        client.load(rate, LOAD / 4)?;
        let [requests, us, wake_ups] = client.load(rate, LOAD)?;
        let name = format!("the module's threads at {requests:.0} requests a second");
        figures.push(Figure::stated(&name, us / 1e4, "% of a core"));
        let most = (rate == Some(1_000)).then_some(Bar::AtMost(40.0));
        figures.push(Figure::new(
            format!("{name}: wake-ups"),
            wake_ups,
            "a second",
            most,
        ));
        if rate.is_none() {
            let ratio = (added(3) + us / requests) / added(1);
            let name = format!("the module with two peers, in all threads, against {LOCAL}");
            figures.push(Figure::barred(name, ratio, "times", Bar::AtMost(1.25)));
        }
    }
    Ok(figures)
}

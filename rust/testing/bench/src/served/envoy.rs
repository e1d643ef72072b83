//! What each way of limiting adds to a request that Envoy proxies, in every process involved.
//!
//! Each variant has the limits of an ordinary site, as far as it can express them.
//! It is an Envoy with one worker, on the same core as its service or peers. The variants take
//! turns under 32 connections, and a variant's cost is the median of its differences from the plain
//! Envoy in the same round.

mod limiter;
mod process;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use gabion_testkit::envoy::{self, Envoy};
use gabion_testkit::envoy_config::{self as config, ANY_PORT};
use gabion_testkit::member::module_text;
use gabion_testkit::process::Process;
use gabion_testkit::procfs;
use gabion_testkit::raw::Connection;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::retry;
use gabion_testkit::{RunDir, Scratch, http, port};
use serde_json::{Value, json};

use super::ratio::one_rule;
use super::{ServedOptions, churn, teams, versus};
use crate::callgrind::{self, Work};
use crate::report::{Bar, Figure, Report, median};
use crate::system::{Core, cpu_seconds};
use crate::{BenchError, site};
use limiter::Limiter;

const CONNECTIONS: u64 = 32;
const ROUNDS: u64 = 40;
const REQUESTS_PER_TURN: u64 = 150 * CONNECTIONS;
const COUNTED_REQUESTS: u64 = 60 * CONNECTIONS;
const ONE_RULE_INSTRUCTIONS_MAX: f64 = 8_000.0;
const MODULE_MB_MAX: f64 = 15.0;

const LOCAL: &str = "local_ratelimit";
const MODULE: &str = "the module";
const RETURNED: &str = "added by the module, keys returned";
const WITH_ONE_RULE: &str = "added by the module with one rule";
const REFERENCE: &str = "ratelimit + Redis";

struct Variant {
    name: &'static str,
    limiter: Limiter,
    envoy: Envoy,
    sent: u64,
    /// Microseconds per request in each round: of Envoy, and of the other processes.
    costs: Vec<[f64; 2]>,
    _dir: RunDir,
}

/// Starts an Envoy with one worker as an argument of `wrapper`. Its files go into `dir`.
pub(crate) async fn launch_under(
    mut wrapper: Command,
    bootstrap: &Value,
    dir: &Path,
) -> Result<Envoy, BenchError> {
    let file = dir.join("envoy.json");
    std::fs::write(&file, bootstrap.to_string())?;
    let plain = envoy::command(&envoy::find()?, &file);
    wrapper.arg(plain.get_program()).args(plain.get_args());
    wrapper.envs(
        plain
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    wrapper.args([
        "--concurrency",
        "1",
        "--disable-hot-restart",
        "-l",
        "warning",
    ]);
    Ok(envoy::launch(wrapper, dir).await?)
}

impl Variant {
    /// Starts Envoy as an argument of `wrapper`.
    async fn start(
        (name, limiter): (&'static str, Limiter),
        wrapper: Command,
        upstream: &Upstream,
    ) -> Result<Variant, BenchError> {
        let dir = RunDir::new("gabion-envoy")?;
        let mut clusters = vec![config::cluster("upstream", upstream.address(), false)];
        clusters.extend(
            limiter
                .service
                .map(|at| config::cluster("service", at, true)),
        );
        let routes = [config::route("/", "")];
        let listener = config::listener(ANY_PORT, limiter.filter.as_slice(), &routes, json!({}));
        let bootstrap = config::bootstrap(&[listener], &clusters);
        Ok(Variant {
            name,
            limiter,
            envoy: launch_under(wrapper, &bootstrap, dir.path()).await?,
            sent: 0,
            costs: Vec::new(),
            _dir: dir,
        })
    }

    fn send(&mut self, requests: u64) -> Result<(), BenchError> {
        let (to, first) = (self.envoy.listener, self.sent);
        let client = move |client: u64| -> std::io::Result<()> {
            let mut connection = Connection::to(to)?;
            for n in (client..requests).step_by(CONNECTIONS.try_into().unwrap_or(1)) {
                let status = connection
                    .request(&format!("GET {}", site::PATH), &site::headers(first + n))?
                    .status;
                if status != 200 {
                    return Err(std::io::Error::other(format!("Envoy answered {status}")));
                }
            }
            Ok(())
        };
        let all = Vec::from_iter((0..CONNECTIONS).map(|n| std::thread::spawn(move || client(n))));
        self.sent += requests;
        let panicked = |_| BenchError::Void("a client panicked".into());
        all.into_iter()
            .try_for_each(|each| Ok(each.join().map_err(panicked)??))
    }

    fn send_in_lockstep(&mut self, requests: u64) -> Result<(), BenchError> {
        let first = self.sent;
        self.sent += requests;
        let server = (self.envoy.listener, site::PATH);
        let connections = usize::try_from(CONNECTIONS).unwrap_or(usize::MAX);
        site::send_in_lockstep(server, first..self.sent, connections)
    }

    fn cpu_seconds(&self) -> Result<[f64; 2], BenchError> {
        let others = Vec::from_iter(self.limiter.others.iter().map(Process::id));
        Ok([
            cpu_seconds(&[self.envoy.process.id()])?,
            cpu_seconds(&others)?,
        ])
    }

    /// The turn includes a pause in which the last counts are replicated.
    fn take_turn(&mut self) -> Result<(), BenchError> {
        let before = self.cpu_seconds()?;
        self.send(REQUESTS_PER_TURN)?;
        if self.name == MODULE {
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        let after = self.cpu_seconds()?;
        let per_request = |at: usize| (after[at] - before[at]) * 1e6 / REQUESTS_PER_TURN as f64;
        self.costs.push([0, 1].map(per_request));
        Ok(())
    }

    /// Envoy admits a request that its limiter fails on, so the statistics must confirm each.
    async fn check_verdicts(&self) -> Result<(), BenchError> {
        match self.limiter.verdicts {
            Some(name) => wait_for_stat(&self.envoy, name, self.sent).await,
            None => Ok(()),
        }
    }
}

async fn wait_for_stat(envoy: &Envoy, name: &str, value: u64) -> Result<(), BenchError> {
    retry(|| async {
        let page = http::get(envoy.admin, "/stats", &[]).await?.body;
        let is_there = page.contains(&format!("{name}: {value}\n")).then_some(());
        is_there.ok_or_else(|| BenchError::Void(format!("{name} is not {value}")))
    })
    .await
}

/// Runs the selected groups. Without the `reference` service, that variant is left out.
pub async fn run(options: ServedOptions, reference: Option<PathBuf>, report: &mut Report) {
    let wanted = |group: &str| group.contains(options.only.as_deref().unwrap_or_default());
    let redis = "redis-server".into();
    let reference = reference.map(|reference| versus::Programs { reference, redis });
    if wanted("cpu") {
        report.take("cpu", measure(&options, reference.as_ref()).await);
    }
    if wanted("process") {
        report.take("process", process::measure(&options.gabiond).await);
    }
    if wanted("instructions") {
        report.take("instructions", instructions().await);
    }
    if wanted("reloads") {
        report.take("reloads", churn::measure(&options).await);
    }
    if wanted("teams") {
        report.take("teams", teams::measure().await);
    }
}

async fn measure(
    options: &ServedOptions,
    reference: Option<&versus::Programs>,
) -> Result<Vec<Figure>, BenchError> {
    let (dir, upstream) = (RunDir::new("gabion-envoy")?, Upstream::start().await?);
    let files = Scratch::new();
    let policy = site::policy(&files);
    let gabiond = &options.gabiond;
    let mut limiters = vec![
        ("Envoy alone", Limiter::default()),
        (LOCAL, Limiter::local("OFF")),
        (
            MODULE,
            Limiter::module_with_peers(gabiond, &dir, &policy).await?,
        ),
        ("gabiond", Limiter::gabiond(gabiond, &dir, &policy).await?),
    ];
    if let Some(programs) = reference {
        limiters.push((REFERENCE, Limiter::reference(programs, &dir).await?));
    }
    let mut variants = Vec::new();
    for limiter in limiters {
        let mut variant = Variant::start(limiter, Core::Server.command("env")?, &upstream).await?;
        if variant.name == MODULE {
            wait_for_stat(&variant.envoy, "gabion_members", 3).await?;
        }
        variant.send(2 * site::USERS)?;
        variants.push(variant);
    }
    for _ in 0..ROUNDS {
        variants.iter_mut().try_for_each(Variant::take_turn)?;
    }
    for variant in &variants {
        variant.check_verdicts().await?;
    }
    Ok([figures(&variants), memory(&variants)].concat())
}

/// The memory that the filters in Envoy add.
///
/// Resident memory includes the module's code. The kernel also maps the cached pages near the code
/// that runs, so the figure varies by megabytes with how the file came into the page cache.
fn memory(variants: &[Variant]) -> Vec<Figure> {
    let added = |variant: &Variant, field: &str| {
        let [with, without] = [variant, &variants[0]].map(|each| {
            let kib = procfs::status(each.envoy.process.id(), field);
            kib.map_or(f64::NAN, |kib| kib as f64 * 1_024.0 / 1e6)
        });
        with - without
    };
    let both_kinds = |variant: &Variant| {
        let name = |kind: &str| format!("{}: {kind} memory added", variant.name);
        let target = (variant.name == MODULE).then_some(Bar::AtMost(MODULE_MB_MAX));
        [
            Figure::new(name("resident"), added(variant, "VmRSS:"), "MB", target),
            Figure::stated(name("private"), added(variant, "RssAnon:"), "MB"),
        ]
    };
    let inside = (variants.iter()).filter(|variant| [LOCAL, MODULE].contains(&variant.name));
    inside.flat_map(both_kinds).collect()
}

fn figures(variants: &[Variant]) -> Vec<Figure> {
    let alone = &variants[0].costs;
    // What Envoy's process adds, and what all processes add.
    let added = |variant: &Variant| {
        let rounds = variant.costs.iter().zip(alone);
        [0.0, 1.0].map(|others| median(rounds.clone().map(|(a, b)| a[0] + others * a[1] - b[0])))
    };
    let per_request = median(alone.iter().map(|cost| cost[0]));
    let mut figures = vec![Figure::stated(
        "Envoy alone: CPU per request",
        per_request,
        "us",
    )];
    for variant in &variants[1..] {
        let ([own, all], name) = (added(variant), variant.name);
        figures.push(Figure::stated(format!("{name}: added in Envoy"), own, "us"));
        if !variant.limiter.others.is_empty() {
            figures.push(Figure::stated(
                format!("{name}: added in all processes"),
                all,
                "us",
            ));
        }
    }
    let of = |name| {
        variants
            .iter()
            .find(|variant| variant.name == name)
            .map(added)
    };
    for (at, scope) in ["in Envoy", "with its peers"].into_iter().enumerate() {
        let name = format!("{MODULE} {scope}, against {REFERENCE}");
        let both = of(MODULE).zip(of(REFERENCE));
        let ratio = both.map(|(own, other)| own[at] / other[1]);
        let most = Bar::AtMost(1.0 / 15.0);
        figures.extend(ratio.map(|ratio| Figure::barred(name, ratio, "x", most)));
    }
    figures
}

/// Counts with callgrind, once every key exists. The module has no peers here, because gossip
/// follows the clock and not the slowed requests.
pub(crate) async fn instructions() -> Result<Vec<Figure>, BenchError> {
    let upstream = Upstream::start().await?;
    let files = Scratch::new();
    // The gossip thread runs the scrub, even without peers.
    let (admin, gossip) = (port::reserve()?, [port::reserve()?]);
    let module = |more: &str| Limiter::module(&format!("{more}\n{}", site::policy(&files)));
    let mut figures = Vec::new();
    let mut alone = None;
    for (name, limiter) in [
        ("Envoy alone", Limiter::default()),
        ("added by the module, turned off", Limiter::module_off()),
        ("added by local_ratelimit", Limiter::local("OFF")),
        (
            "added by local_ratelimit, with headers",
            Limiter::local("DRAFT_VERSION_03"),
        ),
        ("added by the module", module("")),
        (
            "added by the module, with headers",
            module("response_headers: always"),
        ),
        (RETURNED, module(&module_text("", admin, 0, &gossip))),
        (WITH_ONE_RULE, Limiter::module(&one_rule())),
    ] {
        let returning_at = (name == RETURNED).then_some(admin);
        let work = count((name, limiter), &upstream, returning_at).await?;
        let target = (name == WITH_ONE_RULE).then_some(Bar::AtMost(ONE_RULE_INSTRUCTIONS_MAX));
        figures.extend(work.beyond(alone.unwrap_or_default(), name, target));
        alone.get_or_insert(work);
    }
    Ok(figures)
}

/// With the module's `admin` address, it first waits until the clients' addresses have returned.
async fn count(
    limiter: (&'static str, Limiter),
    upstream: &Upstream,
    admin: Option<SocketAddr>,
) -> Result<Work, BenchError> {
    let files = Scratch::new();
    let profile = files.file("profile", "");
    let mut valgrind = Command::new("valgrind");
    valgrind.args(callgrind::arguments(&profile));
    let mut variant = Variant::start(limiter, valgrind, upstream).await?;
    let pid = variant.envoy.process.id();
    variant.send_in_lockstep(site::USERS)?;
    if let Some(admin) = admin {
        site::wait_until_freed((admin, "/snapshot"), site::ADDRESSES).await?;
        variant.send_in_lockstep(COUNTED_REQUESTS)?;
    }
    callgrind::instrument(pid, "on")?;
    variant.send_in_lockstep(COUNTED_REQUESTS)?;
    callgrind::instrument(pid, "off")?;
    variant.check_verdicts().await?;
    let process = &mut variant.envoy.process;
    process.stop(gabion_testkit::wait::PATIENCE).await?;
    Work::of_worker(&profile, COUNTED_REQUESTS)
}

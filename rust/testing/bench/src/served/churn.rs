//! What reloads cost the rules that they leave alone. Two gabiond and an Envoy with the module add
//! and remove a rule, while clients use a quota and an exact limit at all three.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use gabion_sim::rng::mix;
use gabion_testkit::envoy_config::{self as config, ANY_PORT, module_filter};
use gabion_testkit::member::{Member, config_text, free_udp_ports, module_text};
use gabion_testkit::process::Process;
use gabion_testkit::upstream::Upstream;
use gabion_testkit::wait::{avoid_midnight, retry};
use gabion_testkit::{RunDir, http, port};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::load::{self, Client};
use super::{ServedOptions, lds};
use crate::BenchError;
use crate::report::{Bar, Figure};

const RELOADS: u64 = 100;
const DRAIN_S: u64 = 5;
const KEYS: u64 = 200_000;
/// The keys that get further hits meanwhile.
const BUSY_KEYS: u64 = 1_000;
const QUOTA: u32 = 1_000_000;
const ATTEMPTS_ALLOWED: u64 = 5;
const ATTEMPTS_PER_MEMBER: usize = 4;
/// All members copy their rows at once, on the cores that they share with the clients. An owner can
/// then wait for a core for longer than the default timeout.
const TIMEOUT: &str = "100ms";
const HELD_MS_MAX: f64 = 100.0;

const BIND: &str = "bind: {key: {header: x-key}, login: {header: x-login}, extra: off}\n";

fn rules(reload: u64) -> String {
    let rule = |name: &str, limit: &str| {
        format!("- {{name: {name}, domain: bench, descriptors: [{{key: {name}}}], {limit}}}\n")
    };
    let extra = (reload % 2 == 1).then(|| rule("extra", "rate: 10r/d, pace: fast"));
    format!(
        "exact_timeout_min: {TIMEOUT}\nstorage: {{table_bytes: 256m}}\nlimits:\n{}{}{}",
        extra.unwrap_or_default(),
        rule("key", &format!("rate: {QUOTA}r/d")),
        rule(
            "login",
            &format!("rate: {ATTEMPTS_ALLOWED}r/d, pace: exact")
        ),
    )
}

/// One member, as its clients see it.
#[derive(Clone)]
enum Target {
    Gabiond(Client),
    Envoy(SocketAddr),
}

impl Target {
    async fn admits(&mut self, rule: &str, key: &str) -> Result<bool, BenchError> {
        match self {
            Target::Gabiond(client) => load::admits(client, rule, key).await,
            Target::Envoy(listener) => {
                let header = format!("x-{rule}");
                match http::get(*listener, "/", &[(&header, key)]).await?.status {
                    200 => Ok(true),
                    429 => Ok(false),
                    status => Err(BenchError::Void(format!("Envoy answered {status}"))),
                }
            }
        }
    }
}

/// The files of the three members.
struct Site {
    dir: RunDir,
    gossip: Vec<SocketAddr>,
    listener: SocketAddr,
}

impl Site {
    fn write(&self, reload: u64) -> Result<(), BenchError> {
        let rules = rules(reload);
        for at in 0..2 {
            let text = config_text(&rules, "churn", at, &self.gossip);
            lds::put(&self.dir, &format!("{at}.yaml"), &text)?;
        }
        let yaml = module_text(&format!("{BIND}{rules}"), ANY_PORT, 2, &self.gossip);
        let filters = [module_filter(&yaml)];
        let routes = [config::route("/", "")];
        let listener = config::listener(self.listener, &filters, &routes, json!({}));
        lds::write(&self.dir, listener)
    }

    async fn start_gabiond(&self, program: &Path, at: usize) -> Result<Member, BenchError> {
        let mut command = Command::new(program);
        command.arg(self.dir.path().join(format!("{at}.yaml")));
        Ok(Member::launch(&format!("gabiond-{at}"), command, self.dir.path()).await?)
    }
}

/// What the clients have seen.
struct Tally {
    hits: Vec<u32>,
    logins: u64,
    /// The logins of which too many attempts were admitted, and too few.
    wrong_logins: [u64; 2],
}

/// Attempts each login at all members at once, and hits the quota in between.
async fn use_limits(
    mut targets: Vec<Target>,
    stop: watch::Receiver<bool>,
) -> Result<Tally, BenchError> {
    let mut tally = Tally {
        hits: Vec::from_iter((0..BUSY_KEYS).map(|_| 1)),
        logins: 0,
        wrong_logins: [0; 2],
    };
    while !*stop.borrow() {
        let mut attempts = JoinSet::new();
        for target in &targets {
            for mut target in vec![target.clone(); ATTEMPTS_PER_MEMBER] {
                let login = tally.logins.to_string();
                attempts.spawn(async move { target.admits("login", &login).await });
            }
        }
        for (at, target) in (0..).zip(&mut targets) {
            let key = mix(3 * tally.logins + at) % BUSY_KEYS;
            let is_admitted = target.admits("key", &key.to_string()).await?;
            tally.hits[key as usize] += u32::from(is_admitted);
        }
        let verdicts = attempts.join_all().await.into_iter();
        let admitted = verdicts.map(|verdict| verdict.map(u64::from));
        let admitted = admitted.sum::<Result<u64, _>>()?;
        tally.wrong_logins[0] += u64::from(admitted > ATTEMPTS_ALLOWED);
        tally.wrong_logins[1] += u64::from(admitted < ATTEMPTS_ALLOWED);
        tally.logins += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(tally)
}

/// The longest wait for the admin page, which Envoy's main thread serves.
async fn longest_hold(
    admin: SocketAddr,
    stop: watch::Receiver<bool>,
) -> Result<Duration, BenchError> {
    let mut longest = Duration::ZERO;
    while !*stop.borrow() {
        let since = Instant::now();
        http::get(admin, "/ready", &[]).await?;
        longest = longest.max(since.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(longest)
}

async fn wait_for_owners(members: &[Member]) -> Result<(), BenchError> {
    for member in members {
        retry(|| async {
            let owners = member.snapshot().await?["exact"]["owners"].take();
            let are_all = owners.as_array().is_some_and(|all| all.len() == 3);
            are_all
                .then_some(())
                .ok_or(BenchError::Void(format!("the owners are {owners}")))
        })
        .await?;
    }
    Ok(())
}

/// The hits by which a member's counts differ from the clients'.
async fn miscounted(member: &Member, hits: &[u32]) -> Result<u32, BenchError> {
    let mut client = load::connect(member.envoy).await?;
    let mut sum = 0;
    for (key, hits) in hits.iter().enumerate() {
        let remaining = load::remaining(&mut client, &key.to_string()).await?;
        sum += (QUOTA - remaining - 1).abs_diff(*hits);
    }
    Ok(sum)
}

pub(super) async fn measure(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    avoid_midnight(600);
    let site = Site {
        dir: RunDir::new("gabion-churn")?,
        gossip: free_udp_ports(3)?,
        listener: port::reserve()?,
    };
    site.write(0)?;
    let upstream = Upstream::start().await?;
    let mut members = Vec::new();
    let mut targets = vec![Target::Envoy(site.listener)];
    for at in 0..2 {
        members.push(site.start_gabiond(&options.gabiond, at).await?);
        targets.push(Target::Gabiond(load::connect(members[at].envoy).await?));
    }
    load::fill(members[0].envoy, KEYS).await?;
    let envoy = lds::start(&site.dir, &upstream, DRAIN_S).await?;
    wait_for_owners(&members).await?;

    let (stop, stopped) = watch::channel(false);
    let clients = tokio::spawn(use_limits(targets, stopped.clone()));
    let held = tokio::spawn(longest_hold(envoy.admin, stopped));
    for reload in 1..=RELOADS {
        site.write(reload)?;
        for member in &members {
            http::post(member.admin, "/reload", "").await?;
        }
        lds::wait_for_updates(envoy.admin, reload).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    stop.send_replace(true);
    let panicked = |error: tokio::task::JoinError| BenchError::Void(error.to_string());
    let tally = clients.await.map_err(panicked)??;
    let held_ms = held.await.map_err(panicked)??.as_secs_f64() * 1e3;
    // Hits far below a limit replicate at the next heartbeat.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let miscounted = miscounted(&members[1], &tally.hits).await?;
    let mut figures = figures(&tally, miscounted, held_ms);
    let processes = members.iter().map(|member| &member.process);
    let logs = processes.chain([&envoy.process]).map(Process::log);
    let lapsed = logs.filter(|log| log.contains("exact_lapsed")).count();
    let name = "members that gave up waiting for an owner";
    figures.push(Figure::stated(name, lapsed as f64, "members"));
    Ok(figures)
}

fn figures(tally: &Tally, miscounted: u32, held_ms: f64) -> Vec<Figure> {
    let none = |name: String, value, unit| Figure::barred(name, value, unit, Bar::Exactly(0.0));
    let [above, below] = tally.wrong_logins.map(|keys| keys as f64);
    let hits: u32 = tally.hits.iter().sum();
    let held = "longest hold of Envoy's main thread";
    vec![
        none(
            format!("of {} exact keys, above the limit", tally.logins),
            above,
            "keys",
        ),
        none("denied below it".to_owned(), below, "keys"),
        none(
            format!("of {hits} hits, lost or repeated"),
            miscounted.into(),
            "hits",
        ),
        Figure::barred(held, held_ms, "ms", Bar::AtMost(HELD_MS_MAX)),
    ]
}

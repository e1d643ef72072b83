//! How DNS answers change the peer set, with a scripted resolver and virtual time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{Instant, timeout};

use super::*;
use crate::PeerSet;
use crate::resolve::{Answer, Family, Resolving};

/// Returns its answers in order, repeating the last one, and records the time of each lookup.
struct Script {
    answers: Mutex<VecDeque<Answer>>,
    lookups: Arc<Mutex<Vec<Instant>>>,
}

impl Resolve for Script {
    fn resolve<'r>(&'r self, name: &'r str) -> Resolving<'r> {
        assert_eq!(name, "peers.example");
        self.lookups.lock().unwrap().push(Instant::now());
        let mut answers = self.answers.lock().unwrap();
        let answer = match answers.len() {
            0 => panic!("an empty script"),
            1 => answers[0].clone(),
            _ => answers.pop_front().unwrap(),
        };
        Box::pin(async move { answer })
    }
}

fn found(addresses: &[&str], ttl_s: u64) -> Family {
    let addresses = addresses.iter().map(|a| a.parse().unwrap()).collect();
    Family::Found(addresses, Duration::from_secs(ttl_s))
}

fn answer(v4: Family, v6: Family) -> Answer {
    Answer { v4, v6 }
}

fn failed() -> Family {
    Family::Failed("server failure".into())
}

fn v4(addresses: &[&str], ttl_s: u64) -> Answer {
    answer(found(addresses, ttl_s), Family::Nothing)
}

const NOTHING: Answer = Answer::NOTHING;

struct Run {
    sets: PeerStream,
    directory: Directory,
    lookups: Arc<Mutex<Vec<Instant>>>,
    reports: Arc<Mutex<Vec<String>>>,
}

fn run(answers: impl IntoIterator<Item = Answer>) -> Run {
    let lookups = Arc::default();
    let reports: Arc<Mutex<Vec<String>>> = Arc::default();
    let sink = reports.clone();
    let report: Report = Arc::new(move |error| sink.lock().unwrap().push(error.to_string()));
    let script = Script {
        answers: Mutex::new(answers.into_iter().collect()),
        lookups: Arc::clone(&lookups),
    };
    let peers = DnsPeers::new("peers.example", 7946)
        .resolving(script)
        .reporting(report);
    Run {
        directory: peers.directories().remove(0),
        sets: Box::new(peers).peers(),
        lookups,
        reports,
    }
}

impl Run {
    async fn quiet(&mut self, seconds: u64) {
        let found = timeout(Duration::from_secs(seconds), self.sets.next()).await;
        assert!(found.is_err(), "unexpected set {found:?}");
    }

    async fn next(&mut self) -> Vec<String> {
        let limit = Duration::from_secs(3600);
        let set = timeout(limit, self.sets.next())
            .await
            .expect("no set")
            .expect("it ended");
        set.iter().map(ToString::to_string).collect()
    }

    /// Milliseconds between the lookups so far.
    fn pauses_ms(&self) -> Vec<u128> {
        let lookups = self.lookups.lock().unwrap();
        lookups
            .windows(2)
            .map(|pair| (pair[1] - pair[0]).as_millis())
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn both_families_are_peers_and_only_changes_are_yielded() {
    let both = |v4: &[&str]| answer(found(v4, 30), found(&["fd00::1"], 20));
    let mut run = run([
        both(&["10.0.0.1"]),
        both(&["10.0.0.1"]),
        both(&["10.0.0.2"]),
    ]);
    assert_eq!(run.next().await, ["10.0.0.1:7946", "[fd00::1]:7946"]);
    assert_eq!(run.next().await, ["10.0.0.2:7946", "[fd00::1]:7946"]);
    assert_eq!(run.pauses_ms(), [20_000, 20_000], "the shorter TTL applies");
}

#[tokio::test(start_paused = true)]
async fn the_time_to_live_is_bounded_on_both_sides() {
    let mut run = run([v4(&["10.0.0.1"], 0), v4(&["10.0.0.1"], 86_400)]);
    run.next().await;
    run.quiet(150).await;
    // Virtual timers have a resolution of one millisecond.
    assert_eq!(run.pauses_ms(), [1_000, 60_000, 60_000]);
}

#[tokio::test(start_paused = true)]
async fn failures_are_tried_again_in_seconds_and_keep_the_old_peers() {
    let away = answer(failed(), failed());
    let mut script = vec![away.clone(); 5];
    script.push(v4(&["10.0.0.1"], 5));
    script.extend(vec![away; 3]);
    script.push(v4(&["10.0.0.2"], 5));
    let mut run = run(script);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
    assert_eq!(run.next().await, ["10.0.0.2:7946"]);
    assert_eq!(
        run.pauses_ms(),
        [
            1_000, 2_000, 4_000, 5_000, 5_000, 5_000, 1_000, 2_000, 4_000
        ]
    );
    let reports = run.reports.lock().unwrap();
    assert_eq!(reports.len(), 2, "once per outage: {reports:?}");
    assert!(
        reports[0].contains("peers.example: server failure"),
        "{reports:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn one_family_that_fails_never_hides_or_forgets_the_other() {
    let mut run = run([
        answer(found(&["10.0.0.1"], 10), failed()),
        answer(found(&["10.0.0.1"], 10), found(&["fd00::1"], 10)),
        answer(found(&["10.0.0.2"], 10), failed()),
        answer(failed(), Family::Nothing),
        answer(found(&["10.0.0.2"], 10), Family::Nothing),
    ]);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
    assert_eq!(run.next().await, ["10.0.0.1:7946", "[fd00::1]:7946"]);
    assert_eq!(
        run.next().await,
        ["10.0.0.2:7946", "[fd00::1]:7946"],
        "the old v6 stays"
    );
    assert_eq!(
        run.next().await,
        ["10.0.0.2:7946"],
        "an empty family is accepted when the other has addresses"
    );
    assert_eq!(run.lookups.lock().unwrap().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn peers_of_an_empty_name_are_dropped_after_the_grace_period() {
    let mut short = vec![v4(&["10.0.0.1"], 1)];
    short.extend(vec![NOTHING; 4]);
    short.push(v4(&["10.0.0.1"], 60));
    let mut run = run(short);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
    run.quiet(100).await;
    assert_eq!(run.reports.lock().unwrap().len(), 1);
    let mut run = self::run([v4(&["10.0.0.1"], 1), NOTHING]);
    run.next().await;
    let start = Instant::now();
    assert_eq!(run.next().await, [] as [&str; 0]);
    let waited = start.elapsed().as_secs();
    assert!((30..=36).contains(&waited), "{waited}");
    assert!(run.reports.lock().unwrap()[0].contains("it has no address"));
}

#[tokio::test(start_paused = true)]
async fn a_name_without_addresses_at_start_is_an_empty_set_at_once() {
    let mut run = run([NOTHING, NOTHING, v4(&["10.0.0.1"], 1)]);
    let start = Instant::now();
    assert_eq!(run.next().await, [] as [&str; 0]);
    assert_eq!(start.elapsed().as_millis(), 0);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
    assert_eq!(run.pauses_ms(), [1_000, 2_000]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_resolver_times_out() {
    struct Silent;
    impl Resolve for Silent {
        fn resolve<'r>(&'r self, _: &'r str) -> Resolving<'r> {
            Box::pin(std::future::pending())
        }
    }
    let reports: Arc<Mutex<Vec<String>>> = Arc::default();
    let sink = reports.clone();
    let report: Report = Arc::new(move |error| sink.lock().unwrap().push(error.to_string()));
    let peers = DnsPeers::new("peers.example", 1)
        .resolving(Silent)
        .reporting(report);
    let mut sets = Box::new(peers).peers();
    assert!(timeout(Duration::from_secs(25), sets.next()).await.is_err());
    assert!(reports.lock().unwrap()[0].contains("no answer within 10 s"));
}

#[tokio::test(start_paused = true)]
async fn mapped_and_unusable_addresses_collapse() {
    let answer = answer(
        found(&["10.0.0.1", "0.0.0.0"], 60),
        found(&["::ffff:10.0.0.1", "ff02::1"], 60),
    );
    let mut run = run([answer]);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
}

#[tokio::test(start_paused = true)]
async fn an_address_in_place_of_a_name_is_that_address() {
    let mut sets = Box::new(DnsPeers::new("fd00::7", 9)).peers();
    assert_eq!(
        sets.next().await,
        Some(PeerSet::from(["[fd00::7]:9".parse().unwrap()]))
    );
}

#[tokio::test(start_paused = true)]
async fn a_refresh_ends_the_time_to_live_early_but_not_within_two_seconds() {
    let mut run = run([v4(&["10.0.0.1"], 600), v4(&["10.0.0.2"], 600)]);
    assert_eq!(run.next().await, ["10.0.0.1:7946"]);
    run.quiet(1).await;
    run.directory.refresh();
    run.quiet(4).await;
    run.directory.refresh();
    assert_eq!(run.next().await, ["10.0.0.2:7946"]);
    assert_eq!(run.pauses_ms(), [5_000]);
}

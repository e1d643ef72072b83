//! A state file of a million keys: load time, and decisions and gossip while it is being saved.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_driver::{
    DriverHandle, KeySecret, Persistence, StateFile, StateStatus, size_tunables, spawn_persistent,
};
use gabion_rule::{Mode, RuleIdx};
use gabion_table::{Charge, RawMem, Table};

use crate::BenchError;
use crate::report::{Bar, Figure, percentile};
use crate::rig::{self, SECOND_NS};

const KEYS: u64 = 1_000_000;
const TABLE_BYTES: u32 = 192 << 20;
const YEAR_NS: u64 = 365 * 86_400 * SECOND_NS;
const TIMEOUT: Duration = Duration::from_secs(60);
const PROBES: u64 = 1_000;
/// Each hit uses half of this rule's limit, so it is replicated at once.
const HOT: RuleIdx = 0;
const BULK: RuleIdx = 1;

struct Member {
    table: Arc<Table<RawMem>>,
    driver: DriverHandle,
    status: StateStatus,
}

impl Member {
    /// With a file, the member saves at the shortest interval.
    fn start(file: Option<&Path>, peer: Option<SocketAddr>) -> Result<Self, BenchError> {
        let rules = [
            rig::fixed_rule(1, 2, YEAR_NS),
            rig::fixed_rule(2, 1_000, YEAR_NS),
        ];
        let (rules, limiters): (Vec<_>, Vec<_>) = rules.into_iter().unzip();
        let table = Table::private(TABLE_BYTES as usize, &rules);
        let table = Arc::new(table.map_err(BenchError::start("table"))?);
        let mut config = rig::driver(gabion_testkit::port::reserve()?, peer.as_slice());
        size_tunables(&mut config.node_tunables, TABLE_BYTES.into(), &rules, None);
        let status = StateStatus::default();
        let persistence = file.map(|path| {
            status.expect_load(false);
            let file = StateFile::new(path, Some(*StateFile::INTERVALS_NS.start()));
            Persistence::new(file, KeySecret::Generated([1; 16]), status.clone(), false)
        });
        let spawned = spawn_persistent(config, Arc::clone(&table), rules, limiters, persistence);
        let (driver, _) = spawned.map_err(BenchError::start("driver"))?;
        status.wait_until_loaded();
        Ok(Self {
            table,
            driver,
            status,
        })
    }

    fn hit(&self, rule: RuleIdx, key: u64) {
        let mut charges = [Charge::new(rule, rig::key(key), 1, Mode::Enforce, 0)];
        self.table.decide(&mut charges, self.driver.clock().now());
    }

    fn used(&self, rule: RuleIdx, key: u64) -> u64 {
        self.table
            .read(rule, rig::key(key), self.driver.clock().now())
            .used
    }

    fn metric(&self, suffix: &str) -> f64 {
        let metric = self
            .status
            .metrics()
            .into_iter()
            .find(|m| m.name.ends_with(suffix));
        metric.map_or(f64::NAN, |metric| metric.series[0].1 as f64)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.driver.shutdown(TIMEOUT);
        self.driver.wait_until_saved();
    }
}

fn wait_for(what: &str, is: impl Fn() -> bool) -> Result<(), BenchError> {
    let started = Instant::now();
    while !is() {
        if started.elapsed() > TIMEOUT {
            return Err(BenchError::Void(format!("timed out waiting for {what}")));
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    Ok(())
}

pub(super) fn measure() -> Result<Vec<Figure>, BenchError> {
    let directory = gabion_testkit::RunDir::new("gabion-state")?;
    let file = &directory.path().join("state");
    let first = Member::start(Some(file), None)?;
    (0..KEYS).for_each(|key| first.hit(BULK, key));
    drop(first);

    let started = Instant::now();
    let member = Member::start(Some(file), None)?;
    let load_s = started.elapsed().as_secs_f64();
    // A small count gets no row in a crowded part of the table until its key's next hit.
    let deferred = Vec::from_iter((0..KEYS).filter(|key| member.used(BULK, *key) != 1));
    deferred.iter().for_each(|key| member.hit(BULK, *key));

    wait_for("the socket", || member.driver.local_addr().is_some())?;
    let started = Instant::now();
    let peer = Member::start(None, member.driver.local_addr())?;
    wait_for("catch-up", || peer.driver.is_caught_up())?;
    let catch_up_s = started.elapsed().as_secs_f64();
    let saves = member.metric("saves_total");
    let (mut decisions, mut arrivals) = (Vec::new(), Vec::new());
    for key in KEYS..KEYS + PROBES {
        std::thread::sleep(Duration::from_millis(3));
        let started = Instant::now();
        member.hit(HOT, key);
        decisions.push(started.elapsed());
        wait_for("replication", || peer.used(HOT, key) == 1)?;
        arrivals.push(started.elapsed());
    }
    let saves = member.metric("saves_total") - saves;
    let missing = deferred.iter().filter(|key| member.used(BULK, **key) != 2);
    let p99_ms =
        |samples| percentile::<Duration>(samples, 0.99).map_or(f64::NAN, |d| d.as_secs_f64() * 1e3);
    let name = |what| format!("state file of {KEYS} keys: {what}");
    Ok(vec![
        Figure::stated(name("size"), member.metric("bytes") / 1e6, "MB"),
        Figure::stated(name("keys restored on use"), deferred.len() as f64, ""),
        Figure::barred(name("load"), load_s, "s", Bar::AtMost(2.0)),
        Figure::barred(name("peer catch-up"), catch_up_s, "s", Bar::AtMost(5.0)),
        Figure::barred(
            name("keys missing after the load"),
            missing.count() as f64,
            "",
            Bar::Exactly(0.0),
        ),
        Figure::barred(
            name("saves during the probes"),
            saves,
            "",
            Bar::AtLeast(2.0),
        ),
        Figure::barred(
            name("decision while saving, p99"),
            p99_ms(&mut decisions),
            "ms",
            Bar::AtMost(0.1),
        ),
        Figure::barred(
            name("replication while saving, p99"),
            p99_ms(&mut arrivals),
            "ms",
            Bar::AtMost(10.0),
        ),
    ])
}

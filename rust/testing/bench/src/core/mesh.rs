//! Ten members in one process, with real sockets: how fast a hit is seen everywhere, and what an
//! idle link costs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gabion_admit::Outcome;
use gabion_driver::{DriverHandle, monotonic_now, spawn};
use gabion_rule::{Key, Mode};
use gabion_sim::rng::Rng;
use gabion_table::{Charge, RawMem, Table};
use gabion_testkit::member::free_udp_ports;
use gabion_testkit::wait::{PATIENCE, avoid_midnight, poll};

use crate::BenchError;
use crate::limits::{
    ARRIVAL_PATIENCE, COLD_HITS, COLD_MS_MAX, HOT_HITS, HOT_P99_MS_MAX, HOT_PAUSE,
    IDLE_BYTES_PER_S_MAX, IDLE_WATCH, MESH_MEMBERS,
};
use crate::report::{Bar, Figure, percentile};
use crate::rig::{self, SECOND_NS};

/// Rule 0: limit 2,000, more than half of it used beforehand, so that every hit is urgent.
const HOT: u16 = 0;
const HOT_USED: usize = 1_100;
/// Rule 1: limit 1,000,000, so that one hit waits for the heartbeat: cold.
const COLD: u16 = 1;
/// How often the watcher reads all tables.
const LOOK_EVERY: Duration = Duration::from_micros(50);
const DAY_NS: u64 = 86_400 * SECOND_NS;

struct MeshMember {
    table: Arc<Table<RawMem>>,
    driver: DriverHandle,
}

/// The members, which stop when dropped.
struct Mesh {
    members: Vec<MeshMember>,
}

fn start_member(bind: SocketAddr, peers: &[SocketAddr]) -> Result<MeshMember, BenchError> {
    let (hot, hot_limiter) = rig::fixed_rule(1, 2_000, DAY_NS);
    let (cold, cold_limiter) = rig::fixed_rule(2, 1_000_000, DAY_NS);
    let rules = vec![hot, cold];
    let table = Table::private(4 << 20, &rules).map_err(BenchError::start("table"))?;
    let table = Arc::new(table);
    let config = rig::driver(bind, peers);
    let limiters = vec![hot_limiter, cold_limiter];
    let driver = spawn(config, Arc::clone(&table), rules, limiters);
    let driver = driver.map_err(BenchError::start("driver"))?;
    Ok(MeshMember { table, driver })
}

impl Mesh {
    fn start() -> Result<Mesh, BenchError> {
        avoid_midnight(120);
        let peers = free_udp_ports(MESH_MEMBERS)?;
        let members = peers.iter().map(|bind| start_member(*bind, &peers));
        let members: Vec<_> = members.collect::<Result<_, _>>()?;
        let up = |m: &MeshMember| m.driver.snapshot().peers.iter().filter(|p| p.up).count();
        let met = || members.iter().all(|m| up(m) == MESH_MEMBERS - 1);
        poll(PATIENCE, || met().then_some(()))
            .ok_or_else(|| BenchError::Void("not all members met".to_owned()))?;
        Ok(Mesh { members })
    }

    fn hit(&self, member: usize, rule: u16, key: Key) -> Result<(), BenchError> {
        let m = &self.members[member];
        let mut charges = [Charge::new(rule, key, 1, Mode::Enforce, 0)];
        match m.table.decide(&mut charges, m.driver.clock().now()).outcome {
            Outcome::Allowed => Ok(()),
            Outcome::Denied => Err(BenchError::Void("a hit was denied".to_owned())),
        }
    }

    /// How long until every member shows `used` hits. Remote totals are shown for keys that have a
    /// row or pass a share of the limit, so each member has checked the key before.
    fn arrival(&self, rule: u16, key: Key, used: u64) -> Result<Duration, BenchError> {
        let from = Instant::now();
        let mut missing: Vec<usize> = (0..self.members.len()).collect();
        while !missing.is_empty() {
            missing.retain(|i| {
                let m = &self.members[*i];
                m.table.read(rule, key, m.driver.clock().now()).used < used
            });
            if from.elapsed() > ARRIVAL_PATIENCE {
                return Err(BenchError::Void(format!(
                    "hit {used} on rule {rule} did not reach members {missing:?}"
                )));
            }
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(from.elapsed())
    }

    /// Bytes sent by all members so far.
    fn sent_bytes(&self) -> u64 {
        self.members
            .iter()
            .map(|m| m.driver.snapshot().stats.sent_bytes)
            .sum()
    }
}

fn millis(d: Duration) -> f64 {
    d.as_secs_f64() * 1e3
}

/// Hits by members in turn on one key that all members know.
fn hot(mesh: &Mesh) -> Result<Vec<Figure>, BenchError> {
    let key = rig::key(1);
    for i in 0..HOT_USED {
        mesh.hit(i % MESH_MEMBERS, HOT, key)?;
    }
    mesh.arrival(HOT, key, HOT_USED as u64)?;
    let mut times = Vec::with_capacity(HOT_HITS);
    for n in 1..=HOT_HITS {
        std::thread::sleep(HOT_PAUSE);
        mesh.hit(n % MESH_MEMBERS, HOT, key)?;
        times.push(mesh.arrival(HOT, key, (HOT_USED + n) as u64)?);
    }
    let at = |times: &mut [Duration], share| millis(percentile(times, share).unwrap_or_default());
    let (p50, p99, most) = (
        at(&mut times, 0.5),
        at(&mut times, 0.99),
        at(&mut times, 1.0),
    );
    Ok(vec![
        Figure::stated("10 members, hot row: all have seen a hit, p50", p50, "ms"),
        Figure::barred(
            "10 members, hot row: all have seen a hit, p99",
            p99,
            "ms",
            Bar::AtMost(HOT_P99_MS_MAX),
        ),
        Figure::stated("10 members, hot row: all have seen a hit, max", most, "ms"),
    ])
}

/// Single hits on keys that all members know, after all are at rest.
fn cold(mesh: &Mesh) -> Result<Vec<Figure>, BenchError> {
    let mut times = Vec::with_capacity(COLD_HITS);
    let mut pause = Rng::new(1);
    for n in 0..COLD_HITS {
        let key = rig::key(1_000 + n as u64);
        for i in 0..MESH_MEMBERS {
            mesh.hit(i, COLD, key)?;
        }
        mesh.arrival(COLD, key, MESH_MEMBERS as u64)?;
        // Anywhere between two heartbeats, not right after one.
        std::thread::sleep(Duration::from_millis(pause.below(500)));
        mesh.hit(n % MESH_MEMBERS, COLD, key)?;
        times.push(mesh.arrival(COLD, key, MESH_MEMBERS as u64 + 1)?);
    }
    let p50 = millis(percentile(&mut times, 0.5).unwrap_or_default());
    let most = millis(percentile(&mut times, 1.0).unwrap_or_default());
    Ok(vec![
        Figure::stated("10 members, cold row: all have seen a hit, p50", p50, "ms"),
        Figure::barred(
            "10 members, cold row: all have seen a hit, max",
            most,
            "ms",
            Bar::AtMost(COLD_MS_MAX),
        ),
    ])
}

/// Bytes per second and direction of a link while nothing happens.
fn idle(mesh: &Mesh) -> Figure {
    std::thread::sleep(Duration::from_secs(2)); // acks and heartbeats of the hits before
    let bytes = mesh.sent_bytes();
    let from = monotonic_now();
    std::thread::sleep(IDLE_WATCH);
    let bytes = mesh.sent_bytes() - bytes;
    let took_ns = monotonic_now() - from;
    let links = (MESH_MEMBERS * (MESH_MEMBERS - 1)) as f64;
    let per_s = bytes as f64 / links / (took_ns as f64 / SECOND_NS as f64);
    let bar = Bar::AtMost(IDLE_BYTES_PER_S_MAX);
    Figure::barred(
        "idle link, UDP payload, one direction",
        per_s,
        "bytes/s",
        bar,
    )
}

/// Starts the mesh and measures it.
///
/// # Errors
/// A member does not start or a hit never arrives.
pub fn measure() -> Result<Vec<Figure>, BenchError> {
    let mesh = Mesh::start()?;
    let mut figures = hot(&mesh)?;
    figures.extend(cold(&mesh)?);
    figures.push(idle(&mesh));
    Ok(figures)
}

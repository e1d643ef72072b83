//! Operates the cluster as an orchestrator would: rolling deployments under traffic, and crashes.

use std::collections::VecDeque;

use gabion_node::{Interval, Progress, Tunables};
use gabion_wire::Tombstone;

use super::Year;
use super::tenants::{Tenants, rules};
use super::weeks::{Outcome, Tally, Week};
use crate::World;
use crate::config::{Fault, MS, SECOND, WorldConfig};
use crate::network::{CALM, NetworkFault};
use crate::rng::Rng;

/// A deployment replaces a quarter of the members at a time, as Kubernetes does by default.
const WAVES: usize = 4;
/// One-way delay of every link.
const DELAY_NS: u64 = MS / 2;
/// Interval of readiness probes, and so the resolution of catch-up times.
const PROBE_NS: u64 = MS;
/// Time to reconnect after skipped hours, before requests arrive.
const RECONNECT_NS: u64 = 500 * MS;
/// The longest pause between waves. Origins are sometimes compacted in mid-deployment.
const WAVE_PAUSE_MAX_NS: u64 = 1_500 * MS;
/// Time after the last wave: departed origins are retired after 3 s, checked each second.
/// spec: rep-21
const SETTLE_NS: u64 = 4_500 * MS;
/// A deployment's requests are spread over this time.
const TRAFFIC_NS: u64 = 6 * SECOND;
/// They arrive in this many batches per member, since the cost of a run is that of its frames.
const BATCHES_PER_MEMBER: usize = 2;
/// How long the driver waits for silent peers, and for the hand-over. spec: rep-16, rep-17
const PEER_WAIT_NS: u64 = 5 * SECOND;
/// How long the driver waits for counts. spec: rep-16
const READY_WAIT_NS: u64 = 60 * SECOND;
/// Time from a member's exit to the start of its replacement.
const START_NS: u64 = 10 * MS;
/// Chance that a member crashes after a wave: once in ten deployments.
const CRASH_PPM: u32 = 25_000;
/// Table memory for each tenant, enough that no row is evicted.
const TABLE_BYTES_PER_TENANT: usize = 2_048;

pub(super) struct Cluster {
    world: World,
    tenants: Tenants,
    /// Members that the load balancer sends requests to, the next one first.
    serving: VecDeque<usize>,
    next_batch_ns: u64,
    batch_gap_ns: u64,
    batch_requests: usize,
    tally: Tally,
    rng: Rng,
}

impl Cluster {
    pub(super) fn new(year: &Year, tenants: Tenants, rng: Rng) -> Cluster {
        let mut world = World::seeded(WorldConfig {
            node: Tunables::default(),
            calm: NetworkFault {
                delay_min_ns: DELAY_NS,
                delay_max_ns: DELAY_NS,
                ..CALM
            },
            table_bytes: (year.tenants as usize * TABLE_BYTES_PER_TENANT)
                .next_power_of_two()
                .max(256 << 10),
            ..WorldConfig::calm(year.seed, year.members, rules())
        });
        world.sweeps = false;
        world.run_for(3 * SECOND);
        Cluster {
            world,
            tenants,
            serving: (0..year.members).collect(),
            next_batch_ns: u64::MAX,
            batch_gap_ns: 0,
            batch_requests: 0,
            tally: Tally::default(),
            rng,
        }
    }

    pub(super) fn skip_to(&mut self, at_ns: u64) {
        self.world.skip(at_ns.saturating_sub(self.world.now_ns));
        self.world.run_for(RECONNECT_NS);
    }

    /// Replaces every member, while the requests of the whole period arrive.
    pub(super) fn deploy(&mut self) {
        let batches = BATCHES_PER_MEMBER * self.world.members();
        self.batch_requests = self.tenants.queue_requests().div_ceil(batches);
        self.batch_gap_ns = TRAFFIC_NS / batches as u64;
        self.next_batch_ns = self.world.now_ns;
        let mut order: Vec<usize> = (0..self.world.members()).collect();
        self.rng.shuffle(&mut order);
        self.classify_counts(order[0]);
        for wave in order.chunks(order.len().div_ceil(WAVES)) {
            let pause_ns = self.rng.below(WAVE_PAUSE_MAX_NS);
            self.run_for(pause_ns);
            self.stop(wave);
            self.start(wave);
            if self.rng.chance(CRASH_PPM) {
                self.crash();
            }
        }
        let settled_ns = self.world.now_ns + SETTLE_NS;
        while self.world.now_ns < settled_ns || self.world.now_ns < self.tenants.busy_until_ns() {
            self.run_for(100 * MS);
        }
    }

    pub(super) fn take_tally(&mut self) -> Tally {
        std::mem::take(&mut self.tally)
    }

    pub(super) fn finish(self, weeks: Vec<Week>) -> Outcome {
        Outcome {
            weeks,
            findings: self.tenants.check(),
            table_kib: (self.world.config.table_bytes >> 10) as f64,
            members: self.world.members(),
            past_members: u64::from(self.world.lives) - self.world.members() as u64,
        }
    }

    /// Lets time pass while requests arrive.
    fn run_for(&mut self, for_ns: u64) {
        let until_ns = self.world.now_ns + for_ns;
        while self.next_batch_ns <= until_ns && self.tenants.has_requests() {
            self.tenants.run_until(&mut self.world, self.next_batch_ns);
            for _ in 0..self.batch_requests {
                self.tenants
                    .request(&mut self.world, self.serving[0], &mut self.tally);
            }
            self.serving.rotate_left(1);
            self.next_batch_ns += self.rng.exponential(self.batch_gap_ns);
        }
        self.tenants.run_until(&mut self.world, until_ns);
    }

    /// Drains members, and lets each leave once it has handed over its counts.
    fn stop(&mut self, wave: &[usize]) {
        let began_ns = self.world.now_ns;
        self.serving.retain(|member| !wave.contains(member));
        for &index in wave {
            self.measure_storage(index);
            self.world.members[index].hand_over(began_ns);
            self.world.wake(index, began_ns);
        }
        let mut waiting = wave.to_vec();
        while !waiting.is_empty() {
            self.run_for(PROBE_NS);
            let late = self.world.now_ns >= began_ns + PEER_WAIT_NS;
            waiting.retain(|&member| {
                let done = late || self.world.member(member).node.has_handed_over();
                if done {
                    self.world.apply(Fault::Leave { member });
                }
                !done
            });
        }
        self.run_for(START_NS);
    }

    /// Starts members with new identities and addresses in the place of those that are gone.
    fn start(&mut self, wave: &[usize]) {
        for &index in wave {
            self.world.replace(index, 0);
        }
        self.await_ready(wave);
    }

    fn await_ready(&mut self, started: &[usize]) {
        let (began_ns, mut waiting) = (self.world.now_ns, started.to_vec());
        while !waiting.is_empty() {
            self.run_for(PROBE_NS);
            let waited_ns = self.world.now_ns - began_ns;
            waiting.retain(|&index| {
                let member = self.world.member(index);
                let ready = match member.progress() {
                    Progress::CaughtUp => true,
                    Progress::Connecting => waited_ns >= PEER_WAIT_NS,
                    _ => waited_ns >= READY_WAIT_NS,
                };
                if ready {
                    self.tally.catch_up_ns.add(waited_ns);
                    self.tally.catch_up_bytes.add(member.node.stats().bytes_in);
                    self.serving.push_front(index);
                }
                !ready
            });
        }
    }

    /// Kills a member without a leave message. It restarts at its address, or is replaced
    /// elsewhere.
    fn crash(&mut self) {
        let member = self.rng.index(self.world.members());
        self.serving.retain(|serving| *serving != member);
        self.tenants.excuse_recent_hits(member, self.world.now_ns);
        self.world.members[member].gone = true;
        self.run_for(SECOND);
        if self.rng.chance(500_000) {
            self.world.replace(member, 0);
        } else {
            self.world.restart(member, 0, false, 0);
            // Discovery may have dropped it meanwhile, and peers ignore a host that is not listed.
            for index in 0..self.world.members() {
                self.world.update_peers(index);
            }
        }
        self.await_ready(&[member]);
    }

    /// Tallies a member's counts by kind: windows, bucket slots and checkpoints.
    fn classify_counts(&mut self, index: usize) {
        let (node, mut kinds, mut cursor) = (&self.world.member(index).node, [0; 3], Some(0));
        while let Some((counts, next)) = cursor.map(|from| node.export(from, 4_096)) {
            for count in counts {
                // The lowest bit of a slot's epoch marks a checkpoint. spec: bkt-2
                kinds[Interval::of(count.epoch)
                    .map_or(0, |_| 1 + usize::from(count.epoch & 1 == 1))] += 1;
            }
            cursor = next;
        }
        for (mean, counts) in self.tally.counts.iter_mut().zip(kinds) {
            mean.add(counts);
        }
    }

    /// Measures a member's storage before it leaves.
    fn measure_storage(&mut self, index: usize) {
        let node = &self.world.member(index).node;
        let (stats, tombstones) = (node.stats(), node.tombstones_since(0).len());
        let tombstone_bytes = (tombstones * size_of::<Tombstone>()) as u64;
        self.tally
            .memory_bytes
            .add(stats.cell_bytes + stats.spread_bytes + tombstone_bytes);
        self.tally.origins.add(stats.origins);
        self.tally.tombstones.add(tombstones as u64);
        self.tally.refusals += stats.refused_full
            + stats.refused_origin_share
            + stats.refused_origins
            + stats.refused_shelves
            + stats.refused_registers;
    }
}

//! The event loop: virtual time, members, network, loads and faults.

pub(crate) mod holding;
pub(crate) mod parked;
mod request;
#[cfg(test)]
mod round_trips;
mod skip;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;

use gabion_admit::{Outcome, Plan, Verdict};
use gabion_rule::RuleIdx;
use gabion_table::FailOpen;
use gabion_table::limits::{HEAD_AHEAD_EPOCHS_MIN, HEAD_AHEAD_NS};

use crate::adapter::Wakers;
use crate::check::{Sample, Violation};
use crate::clock::WORLD_UNIX_NS;
use crate::config::{MS, Plant, SECOND, WorldConfig};
use crate::control_commands::AcceptedCommand;
use crate::inflict::SECOND_ADDRESS;
use crate::member::{self, Identity, Member, Start};
use crate::network::Network;
use crate::rng::{Rng, Zipf};
use crate::trace::Trace;
use crate::truth::{Life, Truth};

/// A driver that a datagram woke handles what arrives within this time in one round.
pub(crate) const BATCH_NS: u64 = 20_000;
/// Datagrams that wait in the socket of a slow driver; more are lost.
const SOCKET_DATAGRAMS: usize = 1_024;
/// How many epochs a row's newest epoch may be ahead of the clock before it is discarded. Simulated
/// epochs are long enough for the cap here not to matter.
pub(crate) fn head_ahead(plan: &Plan) -> u64 {
    HEAD_AHEAD_NS
        .div_ceil(plan.epoch_ns().max(1))
        .clamp(HEAD_AHEAD_EPOCHS_MIN, 64)
}

/// Sequence numbers reserved for events that are added to the scenario during a run.
const SCENARIO_EVENTS_MAX: u64 = 1 << 20;

/// The interval of the periodic checkers.
const SWEEP_NS: u64 = SECOND;

pub(crate) enum Event {
    Wake(usize),
    Deliver {
        from: SocketAddr,
        to: usize,
        bytes: Vec<u8>,
    },
    Load(usize),
    Fault(usize),
    ControlCommand(usize),
    Sample(Box<Sample>),
    Recover(usize),
    Discover(usize),
    Parked(u64, parked::Next),
    Sweep,
}

/// The result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The rule's verdict.
    pub verdict: Verdict,
    /// Why it was admitted uncounted, if it was.
    pub fail_open: Option<FailOpen>,
}

impl Answer {
    /// Whether the request was admitted.
    pub fn allowed(&self) -> bool {
        self.verdict.outcome == Outcome::Allowed
    }
}

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Requests answered.
    pub requests: u64,
    /// Requests admitted and counted.
    pub admitted: u64,
    /// Requests denied.
    pub denied: u64,
    /// Requests admitted without being counted.
    pub failed_open: u64,
    /// Datagrams sent.
    pub datagrams: u64,
    /// Bytes sent.
    pub bytes: u64,
    /// Longest datagram.
    pub longest_bytes: usize,
    /// Individual comparisons that the checkers made.
    pub checks: u64,
    /// Members' counts that were compared at the end.
    pub views_compared: u64,
    /// Checks that a sampled hit reached a peer.
    pub news_followed: u64,
    /// Largest share of a budget that was used: frames, bytes, memory; parts per thousand.
    pub budget_permille: [u64; 3],
    /// Digest of all datagrams and verdicts.
    pub trace: u64,
}

/// A simulated cluster.
pub struct World {
    pub(crate) config: WorldConfig,
    pub(crate) now_ns: u64,
    pub(crate) members: Vec<Member>,
    pub(crate) wakers: Wakers,
    /// The network between them.
    pub network: Network,
    /// The ground truth: every admitted hit.
    pub truth: Truth,
    pub(crate) report: Report,
    pub(crate) violation: Option<Violation>,
    /// When a fault was last active.
    pub(crate) last_fault_ns: u64,
    /// See [`World::hit_from_outside`].
    pub(crate) hit_from_outside: bool,
    /// Whether the periodic checkers run. They need all requests to pass [`World::request`].
    pub(crate) sweeps: bool,
    /// Recent admissions, for the `bound` checker.
    pub(crate) recent: crate::bound::RecentHits,
    /// Frames under way, for the `budget` checker.
    pub(crate) arrivals: crate::budget::Arrivals,
    /// The control commands given so far.
    pub(crate) commands: Vec<AcceptedCommand>,
    pub(crate) parked: parked::Parked,
    pub(crate) rng: Rng,
    pub(crate) watch: Option<crate::watch::Watch>,
    pub(crate) recorder: Option<Box<crate::record::Recorder>>,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, Event>,
    sequence: u64,
    /// The last sequence number given to a scenario event. Those run first among events at one
    /// time.
    last_scenario_event: u64,
    trace: Trace,
    pub(crate) lives: Life,
    pub(crate) by_address: BTreeMap<SocketAddr, usize>,
    pub(crate) zipfs: BTreeMap<u32, Zipf>,
    pub(crate) fresh_key: u32,
    out: Vec<(SocketAddr, Vec<u8>)>,
    capture_max: usize,
    captured: Vec<(SocketAddr, usize, Vec<u8>)>,
}

impl World {
    /// Starts all members at true time 0. Their requests wake their drivers.
    pub fn new(config: WorldConfig) -> World {
        // A waker would make the turns timely again.
        let wakers = match config.plant {
            Plant::LateTurns => Wakers::None,
            _ => Wakers::All,
        };
        World::with_wakers(config, wakers)
    }

    /// As [`World::new`], but the seed decides which members wake their drivers, as gabiond does.
    /// Sweeps, replays and the browser use this.
    pub fn seeded(config: WorldConfig) -> World {
        let wakers = Wakers::of_seed(&config);
        World::with_wakers(config, wakers)
    }

    fn with_wakers(config: WorldConfig, wakers: Wakers) -> World {
        let rng = Rng::new(config.seed);
        let mut world = World {
            now_ns: 0,
            members: Vec::new(),
            wakers,
            network: Network::new(
                config.calm,
                &config.links,
                config.authenticated || config.damage_passes,
                rng.fork(1),
            ),
            truth: Truth::default(),
            report: Report::default(),
            violation: None,
            last_fault_ns: 0,
            hit_from_outside: false,
            sweeps: true,
            recent: Default::default(),
            arrivals: Default::default(),
            commands: Vec::new(),
            parked: Default::default(),
            rng: rng.fork(2),
            watch: None,
            recorder: None,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            sequence: 0,
            last_scenario_event: 0,
            trace: Trace::default(),
            lives: 0,
            by_address: BTreeMap::new(),
            zipfs: BTreeMap::new(),
            fresh_key: 1 << 20,
            out: Vec::new(),
            capture_max: 0,
            captured: Vec::new(),
            config,
        };
        for index in 0..world.config.members {
            let mut member = world.fresh_member(index, None, 0);
            member.gone = world.config.later.contains(&index);
            if !member.gone {
                world.by_address.insert(member.addr, index);
            }
            world.members.push(member);
        }
        for &index in &world.config.two_addresses {
            let second = member::address(index, SECOND_ADDRESS);
            world.by_address.insert(second, index);
        }
        for index in 0..world.config.members {
            world.update_peers(index);
            if !world.members[index].gone {
                world.wake(index, 0);
            }
        }
        world.schedule_scenario();
        world.push(SWEEP_NS, Event::Sweep);
        world
    }

    fn schedule_scenario(&mut self) {
        for load in 0..self.config.loads.len() {
            let from_ns = self.config.loads[load].from_ns;
            self.push(from_ns, Event::Load(load));
        }
        for fault in 0..self.config.faults.len() {
            let at_ns = self.config.faults[fault].0;
            self.push(at_ns, Event::Fault(fault));
        }
        for command in 0..self.config.commands.len() {
            let at_ns = self.config.commands[command].0;
            self.push(at_ns, Event::ControlCommand(command));
        }
        self.last_scenario_event = self.sequence;
        self.sequence += SCENARIO_EVENTS_MAX;
    }

    pub(crate) fn fresh_member(
        &mut self,
        index: usize,
        keep: Option<Identity>,
        wall_error_ns: i64,
    ) -> Member {
        self.lives += 1;
        let mut rng = self.rng.fork(0x1000 + u64::from(self.lives));
        let mut clock = self.config.clocks.get(index).copied().unwrap_or_default();
        if keep.is_some() {
            clock.wall_error_ns = wall_error_ns;
        }
        let wall_ns = (WORLD_UNIX_NS + self.now_ns).saturating_add_signed(clock.wall_error_ns);
        let mut identity = Identity {
            node: rng.next_u64() | 1,
            incarnation: gabion_node::dated_incarnation(wall_ns, rng.next_u64()),
            session: 1,
            cluster: self.config.clusters.get(index).copied().unwrap_or(1),
        };
        if let Some(kept) = keep {
            identity.node = kept.node;
            identity.cluster = kept.cluster;
        } else if let Some(&node) = self.config.node_ids.get(index) {
            identity.node = node;
        }
        let start = Start {
            index,
            now_ns: self.now_ns,
            identity,
            life: self.lives,
            clock,
        };
        let mut member = Member::start(&self.config, start, rng);
        if self.wakers.includes(index) {
            member.attach_waker();
        }
        member
    }

    /// True time since the start, nanoseconds.
    pub fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Member number `index`.
    pub fn member(&self, index: usize) -> &Member {
        &self.members[index]
    }

    /// How many members.
    pub fn members(&self) -> usize {
        self.members.len()
    }

    /// The first violation that a checker found.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// The statistics so far.
    pub fn report(&self) -> Report {
        Report {
            datagrams: self.network.stats.sent,
            bytes: self.network.stats.bytes,
            longest_bytes: self.network.stats.longest_bytes,
            trace: self.trace.digest(),
            ..self.report
        }
    }

    pub(crate) fn push(&mut self, at_ns: u64, event: Event) {
        self.sequence += 1;
        self.enqueue(at_ns, self.sequence, event);
    }

    /// Adds a scenario event during the run, in the order that it will have in a replay.
    pub(crate) fn schedule(&mut self, at_ns: u64, event: Event) {
        self.last_scenario_event += 1;
        self.enqueue(at_ns, self.last_scenario_event, event);
    }

    fn enqueue(&mut self, at_ns: u64, sequence: u64, event: Event) {
        self.events.insert(sequence, event);
        self.queue.push(Reverse((at_ns.max(self.now_ns), sequence)));
    }

    pub(crate) fn wake(&mut self, index: usize, at_ns: u64) {
        let slow = self.members[index].slow(self.now_ns);
        let at_ns = if slow {
            at_ns.max(self.now_ns + self.members[index].slow_pause_ns)
        } else {
            at_ns
        };
        if at_ns < self.members[index].wake_at_ns {
            self.members[index].wake_at_ns = at_ns;
            self.push(at_ns, Event::Wake(index));
        }
    }

    /// Runs until true time `until_ns`, or until a checker fails.
    pub fn run_until(&mut self, until_ns: u64) {
        self.run_some(until_ns, u64::MAX);
    }

    /// As [`World::run_until`], for at most `most` events. Returns false if it stopped early, with
    /// the clock at the last event.
    pub fn run_some(&mut self, until_ns: u64, most: u64) -> bool {
        let mut left = most;
        while self.violation.is_none() {
            match self.queue.peek() {
                Some(&Reverse((at_ns, _))) if at_ns <= until_ns => {}
                _ => break,
            }
            if left == 0 {
                return false;
            }
            left -= 1;
            let Some(Reverse((at_ns, id))) = self.queue.pop() else {
                break;
            };
            let Some(event) = self.events.remove(&id) else {
                continue;
            };
            self.now_ns = at_ns;
            self.handle(event);
        }
        self.now_ns = self.now_ns.max(until_ns);
        true
    }

    /// Lets `for_ns` pass.
    pub fn run_for(&mut self, for_ns: u64) {
        self.run_until(self.now_ns.saturating_add(for_ns));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake(index) => self.on_wake(index),
            Event::Deliver { from, to, bytes } => self.on_datagram(from, to, &bytes),
            Event::Load(load) => self.on_load(load),
            Event::Fault(fault) => {
                let fault = self.config.faults[fault].1;
                self.apply(fault);
            }
            Event::ControlCommand(command) => {
                let command = self.config.commands[command].1;
                self.execute(command);
            }
            Event::Sample(sample) => self.check_sample(&sample),
            Event::Recover(index) => self.on_recover(index),
            Event::Discover(index) => self.update_peers(index),
            Event::Parked(ticket, next) => self.on_parked(ticket, next),
            Event::Sweep if !self.sweeps => {}
            Event::Sweep => {
                self.note_active_fault();
                self.sweep();
                self.push(self.now_ns + SWEEP_NS, Event::Sweep);
            }
        }
    }

    fn on_wake(&mut self, index: usize) {
        if self.members[index].wake_at_ns != self.now_ns {
            return; // superseded by an earlier one
        }
        self.members[index].wake_at_ns = u64::MAX;
        if !self.members[index].driving(self.now_ns) {
            return; // `Event::Recover` wakes it
        }
        self.serve(index);
    }

    pub(crate) fn serve(&mut self, index: usize) {
        self.check_wake(index);
        self.members[index].end_rest(self.now_ns);
        for (from, bytes) in std::mem::take(&mut self.members[index].inbox) {
            self.hear(index, from, &bytes);
        }
        let mut out = std::mem::take(&mut self.out);
        let steps = self.members[index].steps;
        let before = self.members[index].clock.cluster(self.now_ns);
        let due = self.members[index].serve(self.config.plant, self.now_ns, &mut out);
        if self.members[index].steps != steps {
            // Hits counted under the wrong clock may be in an epoch that all members discard.
            self.last_fault_ns = self.now_ns;
            self.clock_changed(index, before);
            self.recent.stepped(self.now_ns);
        }
        for (to, bytes) in out.drain(..) {
            self.send(index, to, bytes);
        }
        self.out = out;
        self.take_rulings(index);
        self.watch_views(index);
        self.wake(index, due);
    }

    pub(crate) fn send(&mut self, from: usize, to: SocketAddr, mut bytes: Vec<u8>) {
        if self.config.plant == Plant::LongFrames && bytes.len() > 100 {
            bytes.resize(1_300, 0);
        }
        self.account(from, &bytes);
        self.trace.add(self.now_ns);
        self.trace
            .add(u64::try_from(from).unwrap_or(0) << 32 | u64::from(to.port()));
        self.trace.add_bytes(&bytes);
        let Some(&to) = self.by_address.get(&to) else {
            return;
        };
        if self.config.plant == Plant::DropLink && to == 1 && !self.network.troubled(self.now_ns) {
            return;
        }
        self.strip_commands(to, &mut bytes);
        let from_addr = self.members[from].addr;
        if self.captured.len() < self.capture_max {
            self.captured.push((from_addr, to, bytes.clone()));
        }
        let cuts = self.network.stats.cut;
        let mut copies = self.network.send(self.now_ns, from, to, &bytes);
        let cut = self.network.stats.cut > cuts;
        self.record_sent((from, to), &bytes, cut, &copies);
        if let Some(copy) = copies.first() {
            self.account_delay(from, to, copy.delay_ns);
        }
        if self.config.plant == Plant::TwiceFrames {
            self.account(from, &bytes);
            copies.extend(self.network.send(self.now_ns, from, to, &bytes));
        }
        for copy in copies {
            let delay_ns = copy.delay_ns + self.planted_delay();
            let event = Event::Deliver {
                from: from_addr,
                to,
                bytes: copy.bytes,
            };
            self.push(self.now_ns.saturating_add(delay_ns), event);
        }
    }

    /// With [`Plant::HashOrder`], a delay that differs between two runs.
    fn planted_delay(&self) -> u64 {
        use std::hash::BuildHasher;
        if self.config.plant != Plant::HashOrder {
            return 0;
        }
        std::collections::hash_map::RandomState::new().hash_one(self.sequence) % 50_000
    }

    fn on_datagram(&mut self, from: SocketAddr, to: usize, bytes: &[u8]) {
        let now_ns = self.now_ns;
        let member = &mut self.members[to];
        if !member.driving(now_ns) {
            return; // nothing reads the socket, so the datagram is lost
        }
        member.traffic.heard += 1;
        if member.slow(now_ns) {
            if member.inbox.len() < SOCKET_DATAGRAMS {
                member.inbox.push((from, bytes.to_vec()));
            }
        } else {
            member.end_rest(now_ns);
            self.hear(to, from, bytes);
        }
        self.wake(to, now_ns + BATCH_NS);
    }

    /// Hits that count now at `member` for the `n`-th key of a rule, as its table shows them.
    pub fn used(&self, member: usize, rule: RuleIdx, n: u32) -> u64 {
        let reading = self.members[member].read(rule, member::key(rule, n), self.now_ns);
        reading.map_or(0, |reading| reading.used)
    }

    /// Hits that count now at `member` for the `n`-th key of a rule, as its node knows them,
    /// whether a row shows them or not.
    pub fn known(&self, member: usize, rule: RuleIdx, n: u32) -> u64 {
        let plan = self.config.rules[usize::from(rule)].plan();
        let (held, key) = (&self.members[member], member::key(rule, n));
        let now = plan.epoch_of(held.clock.cluster(self.now_ns));
        let oldest = now.saturating_sub(u64::from(plan.live_epochs()) - 1);
        (oldest..=now)
            .map(|epoch| held.own(rule, key, epoch) + held.remote(rule, key, epoch))
            .sum()
    }

    /// Declares that the caller charges tables directly, which turns off the check of row counts.
    pub fn hit_from_outside(&mut self) {
        self.hit_from_outside = true;
    }

    /// Delivers a datagram to `to` now, bypassing the network.
    pub fn inject(&mut self, from: SocketAddr, to: usize, bytes: &[u8]) {
        self.on_datagram(from, to, bytes);
    }

    /// Keeps the next `count` datagrams that are sent: (from, to, bytes).
    pub fn capture(&mut self, count: usize) {
        self.capture_max = count;
    }

    /// The datagrams kept since [`World::capture`].
    pub fn captured(&self) -> &[(SocketAddr, usize, Vec<u8>)] {
        &self.captured
    }
}

/// Milliseconds, for reading times in messages.
pub fn ms(ns: u64) -> u64 {
    ns / MS
}

//! One simulated member: a real table, pump and node under simulated clocks.

pub(crate) mod asking;
pub(crate) mod leases;
mod reload;
mod rest;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use gabion_admit::exact::Ruling;
use gabion_admit::{Pacing, Plan, Reading};
use gabion_node::{
    Config as NodeConfig, Effect, Input, Interval, LimiterSpec, Node, Note, Now, Progress, Record,
};
use gabion_pipeline::allowance::Terms;
use gabion_pipeline::idle::{Rest, Traffic as Reported};
use gabion_pipeline::wake::PollSchedule;
use gabion_pump::{Connection, Grants, Phase, Pump, Readiness};
use gabion_rule::{ClusterTime, CounterIdentity, Key, Monotonic, Pace, RuleIdx};
use gabion_table::{Fault, RawMem, SubSpec, Table};
use gabion_wire::{KeyRing, MAX_FRAME_BYTES};

use crate::adapter::Unpolled;
use crate::budget::Traffic;
use crate::clock::{Clock, ClockFault};
use crate::config::{MS, Plant, WorldConfig};
use crate::mem::SimMem;
use crate::rng::{Rng, mix};
use crate::truth::Life;

/// The table of a simulated member.
pub type SimTable = Table<SimMem>;

/// The most frames that one iteration of the driver sends.
const FRAMES_PER_SERVICE: usize = 512;
/// How long a turn of the pump takes that uses up its budget.
const FULL_TURN_NS: u64 = 100_000;
/// How often the driver reads the host's clock.
const HOST_CLOCK_EVERY_NS: u64 = 200 * MS;

/// A member's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its node id.
    pub node: u64,
    /// Identifies one run; it changes when the table's memory is lost.
    pub incarnation: u64,
    /// Increases with each driver that takes over the table.
    pub session: u32,
    /// Its cluster tag.
    pub cluster: u32,
}

/// A simulated member.
pub struct Member {
    /// Its index in the world.
    pub index: usize,
    /// Its current address.
    pub addr: SocketAddr,
    /// Its identity.
    pub identity: Identity,
    /// Identifies this incarnation in the ground truth.
    pub life: Life,
    /// Its counters.
    pub table: SimTable,
    /// Its gossip node.
    pub node: Node,
    /// Moves counts between the table and the node.
    pub pump: Pump,
    /// Its clocks.
    pub clock: Clock,
    /// No decisions and no driver before this true time.
    pub away_until_ns: u64,
    /// No driver before this true time.
    pub stopped_until_ns: u64,
    /// When it wakes next (true time).
    pub wake_at_ns: u64,
    /// When the pump's next turn is due (true time).
    pub pump_due_ns: u64,
    /// Whether a datagram arrived since the last turn.
    pub received: bool,
    /// How often the node raised each warning.
    pub notes: BTreeMap<Note, u64>,
    /// The highest cluster time that its clock has shown. Rows keep their epoch if the clock goes
    /// back.
    pub peak_cluster: ClusterTime,
    /// The lowest cluster time to which its clock has stepped back under this driver.
    pub(crate) stepped_back_to: Option<ClusterTime>,
    /// Clock steps so far.
    pub steps: u64,
    /// Whether discovery returns no peers.
    pub no_peers: bool,
    /// Discovery does not list it to the others.
    pub(crate) unlisted: bool,
    /// It has not started yet, or has left permanently.
    pub gone: bool,
    /// Until this true time each round of its driver comes `slow_pause_ns` late.
    pub slow_until_ns: u64,
    /// See `slow_until_ns`.
    pub slow_pause_ns: u64,
    /// Its recent traffic, for the `budget` checker.
    pub(crate) traffic: Traffic,
    /// Datagrams waiting in the socket of a slow driver.
    pub inbox: Vec<(SocketAddr, Vec<u8>)>,
    /// This member's index of each of the world's rules.
    rule_indices: Vec<Option<RuleIdx>>,
    /// The rules that its table was made for.
    specs: Vec<SubSpec>,
    host_clock_due_ns: u64,
    /// What its adapter tells its driver.
    reported: Box<Reported>,
    /// Runs on true time, like `idle` and `rest`. See [`schedule_time`].
    schedule: PollSchedule,
    rest: Rest,
    /// Cleared by tests that compare resting with polling.
    pub(crate) may_rest: bool,
    /// Set by the test of the `wake` checker.
    pub(crate) loses_wake_ups: bool,
    pub(crate) unpolled: Unpolled,
    pub(crate) grants: Grants,
    pub(crate) asking: asking::Asking,
    /// Set if it gives out leases, as gabiond does.
    pub(crate) leases: Option<leases::Leases>,
    /// The rulings of the last turn, by ticket.
    pub(crate) rulings: Vec<(u64, Vec<Ruling>)>,
    rng: Rng,
}

/// The address of member `index`. Each `place` gives a different one, for members that move.
pub fn address(index: usize, place: u32) -> SocketAddr {
    let [_, _, high, low] = u32::try_from(index).unwrap_or(0).to_be_bytes();
    let place = u8::try_from(place % 250).unwrap_or(0);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, place, high, low)), 7_946)
}

/// The `n`-th key of a rule: 48 pseudo-random bits twice, as a hash would give.
pub fn key(rule: RuleIdx, n: u32) -> Key {
    let seed = u64::from(rule) << 32 | u64::from(n);
    Key {
        a: mix(seed ^ 0x1234) >> 16,
        b: mix(seed ^ 0x9876_0000_0000) >> 16,
    }
}

pub(crate) fn identity_of(index: usize) -> CounterIdentity {
    let half = mix(u64::try_from(index).unwrap_or(0) ^ 0xface);
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&half.to_le_bytes());
    bytes[8..].copy_from_slice(&mix(half).to_le_bytes());
    CounterIdentity(bytes)
}

/// Which of the world's rules member `index` has, in its order.
fn rules_of(config: &WorldConfig, index: usize) -> Vec<usize> {
    let own = config.rules_at.iter().find(|(member, _)| *member == index);
    own.map_or_else(
        || (0..config.rules.len()).collect(),
        |(_, rules)| rules.clone(),
    )
}

/// The pacing of a rule at member `index`.
fn pacing(config: &WorldConfig, rule: usize, index: usize) -> Pacing {
    match config.rules[rule].local_pace() {
        Pace::Strict { .. } if config.plant == Plant::WholePart => Pacing::strict(1, 0),
        pace => Pacing::of(pace.at(u32::try_from(index).ok())),
    }
}

/// The rules of member `index` as a table needs them.
pub fn sub_specs(config: &WorldConfig, index: usize) -> Vec<SubSpec> {
    let spec = |&rule: &usize| {
        SubSpec {
            identity: identity_of(rule),
            plan: config.rules[rule].plan().paced(pacing(config, rule, index)),
            cardinality: config.rules[rule].cardinality,
        }
        .with_lineage(mix(identity_of(rule).short()))
    };
    rules_of(config, index).iter().map(spec).collect()
}

fn limiters(config: &WorldConfig, index: usize) -> Vec<LimiterSpec> {
    let spec = |&index: &usize| {
        let rule = &config.rules[index];
        let plan = rule.plan();
        LimiterSpec {
            short: identity_of(index).short(),
            digest: u64::from(plan.limit()),
            epoch_ns: plan.epoch_ns(),
            live_epochs: plan.live_epochs(),
            limit: plan.limit(),
            error_budget_ppm: rule.error_budget_ppm,
        }
    };
    rules_of(config, index).iter().map(spec).collect()
}

/// A node for `identity` of member `index` in the world of `config`.
pub fn make_node(config: &WorldConfig, index: usize, identity: Identity, now: Now) -> Node {
    node_with(config, index, identity, limiters(config, index), now)
}

fn node_tunables(config: &WorldConfig) -> gabion_node::Tunables {
    let mut tunables = config.node.clone();
    if config.plant == Plant::LeakCells {
        tunables.max_cells = tunables.max_cells.saturating_mul(8);
        tunables.max_chunks = tunables.max_chunks.saturating_mul(8);
    }
    tunables
}

fn signing_keys(config: &WorldConfig, index: usize) -> Option<KeyRing> {
    config
        .authenticated
        .then(|| {
            let byte = if config.wrong_key.contains(&index) {
                "a5"
            } else {
                "5a"
            };
            KeyRing::parse(&format!("1:{}", byte.repeat(32))).ok()
        })
        .flatten()
}

fn node_with(
    config: &WorldConfig,
    index: usize,
    identity: Identity,
    limiters: Vec<LimiterSpec>,
    now: Now,
) -> Node {
    let digests = limiters.iter().map(|limiter| limiter.digest).collect();
    let node_config = NodeConfig {
        node: identity.node,
        incarnation: identity.incarnation,
        session: identity.session,
        cluster: identity.cluster,
        keys: signing_keys(config, index),
        limiters,
        tunables: node_tunables(config),
    };
    let mut node = Node::new(node_config, now.mono);
    if config.defers() {
        node.set_deferrable(&digests);
    }
    let specs = sub_specs(config, index);
    node.set_ordinal(specs.iter().find_map(|sub| sub.plan.pacing().ordinal()));
    node
}

/// Fresh zeroed memory for the rules of `config`.
pub fn make_table(config: &WorldConfig, index: usize) -> SimTable {
    let fault = match config.plant {
        Plant::Unmarked => Some(Fault::SkipDirtyMark),
        Plant::LostBuckets => Some(Fault::RingNotPublished),
        _ => None,
    };
    let made = RawMem::private(config.table_bytes)
        .and_then(|raw| Table::format(SimMem::new(raw, fault), &sub_specs(config, index)));
    match made {
        Ok(table) => table,
        Err(error) => panic!("a world needs room for its rules: {error}"),
    }
}

fn rule_indices(config: &WorldConfig, index: usize) -> Vec<Option<RuleIdx>> {
    let own = rules_of(config, index);
    let place = |rule| own.iter().position(|&held| held == rule);
    (0..config.rules.len())
        .map(|rule| RuleIdx::try_from(place(rule)?).ok())
        .collect()
}

/// True time as a monotonic reading. A member's poll schedule and its rests run on true time, so
/// that faults of its clock do not move its polls.
fn schedule_time(true_ns: u64) -> Monotonic {
    Monotonic::from_nanos(true_ns)
}

/// The parameters of a starting member.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// Member number.
    pub index: usize,
    /// True time.
    pub now_ns: u64,
    /// Its identity.
    pub identity: Identity,
    /// Its incarnation in the ground truth.
    pub life: Life,
    /// Its clocks' errors.
    pub clock: ClockFault,
}

impl Member {
    /// A member that starts with empty memory.
    pub fn start(config: &WorldConfig, start: Start, rng: Rng) -> Member {
        let mut rng = rng;
        let mono = Monotonic::from_nanos(rng.between(1_000_000_000, 1 << 50));
        let clock = Clock::new(start.clock, start.now_ns, mono);
        let now = Now {
            mono,
            cluster: clock.cluster(start.now_ns),
        };
        let members = u32::try_from(config.members).unwrap_or(u32::MAX);
        Member {
            index: start.index,
            addr: address(start.index, 0),
            identity: start.identity,
            life: start.life,
            table: make_table(config, start.index),
            node: make_node(config, start.index, start.identity, now),
            pump: Pump::new(&sub_specs(config, start.index), members, config.pump),
            clock,
            away_until_ns: 0,
            stopped_until_ns: 0,
            wake_at_ns: u64::MAX,
            pump_due_ns: start.now_ns,
            received: false,
            notes: BTreeMap::new(),
            peak_cluster: now.cluster,
            stepped_back_to: None,
            steps: 0,
            no_peers: config.no_peers.contains(&start.index),
            unlisted: false,
            gone: false,
            slow_until_ns: 0,
            slow_pause_ns: 0,
            traffic: Traffic::default(),
            inbox: Vec::new(),
            rule_indices: rule_indices(config, start.index),
            specs: sub_specs(config, start.index),
            host_clock_due_ns: 0,
            reported: Box::default(),
            schedule: PollSchedule::default(),
            rest: Rest::default(),
            may_rest: true,
            loses_wake_ups: false,
            unpolled: Unpolled::default(),
            grants: Grants::default(),
            asking: asking::Asking::default(),
            leases: None,
            rulings: Vec::new(),
            rng,
        }
        .asking(config)
    }

    /// Starts its node again, with a limit for `rule` that is below the table's. spec: bkt-11
    pub(crate) fn lower_limit(&mut self, config: &WorldConfig, rule: RuleIdx, limit: u32) {
        let mut limiters = limiters(config, self.index);
        limiters[usize::from(rule)].limit = limit;
        self.node = node_with(config, self.index, self.identity, limiters, self.now(0));
    }

    /// Both clocks at true time `now_ns`.
    pub fn now(&self, now_ns: u64) -> Now {
        Now {
            mono: self.clock.mono(now_ns),
            cluster: self.clock.cluster(now_ns),
        }
    }

    /// This member's index of a rule of the world; `None` when it has no such rule.
    pub fn local(&self, rule: RuleIdx) -> Option<RuleIdx> {
        self.rule_indices.get(usize::from(rule)).copied().flatten()
    }

    /// The other members' hits, as its node knows them.
    pub fn remote(&self, rule: RuleIdx, key: Key, epoch: u64) -> u64 {
        self.local(rule)
            .map_or(0, |rule| match self.bucket_hits(rule, key, epoch) {
                Some((own, all)) => all - own,
                None => self.node.remote_total(rule, key, epoch),
            })
    }

    /// Its own hits, as its node knows them.
    pub fn own(&self, rule: RuleIdx, key: Key, epoch: u64) -> u64 {
        self.local(rule)
            .map_or(0, |rule| match self.bucket_hits(rule, key, epoch) {
                Some((own, _)) => own,
                None => u64::from(self.node.own_count(rule, key, epoch)),
            })
    }

    /// Own hits and all hits in the slots of one epoch; `None` unless the rule is a token bucket.
    fn bucket_hits(&self, local: RuleIdx, key: Key, epoch: u64) -> Option<(u64, u64)> {
        let plan @ Plan::Gcra(_) = &self.specs[usize::from(local)].plan else {
            return None;
        };
        let mut own = 0;
        let mut all = 0;
        let mut last = None::<Interval>;
        self.node
            .each_record(local, key, &mut |slot, record| match record {
                Record::Hits { hits, .. } if plan.epoch_of(slot.start) == epoch => {
                    all += u64::from(hits);
                    if last.replace(slot) != Some(slot) {
                        own += self
                            .node
                            .own_hits(local, key, slot)
                            .map_or(0, |(hits, _)| u64::from(hits));
                    }
                }
                _ => {}
            });
        Some((own, all))
    }

    /// What its table shows at true time `now_ns`.
    pub fn read(&self, rule: RuleIdx, key: Key, now_ns: u64) -> Option<Reading> {
        let rule = self.local(rule)?;
        Some(self.table.read(rule, key, self.clock.cluster(now_ns)))
    }

    /// How far it has caught up, as the driver's readiness check sees it. spec: rep-16
    pub(crate) fn progress(&self) -> Progress {
        match (self.pump.phase(), self.node.progress()) {
            (Phase::Ready(Readiness::CaughtUp), _) => Progress::CaughtUp,
            (Phase::Ready(_), progress) | (_, progress @ Progress::Connecting) => progress,
            _ => Progress::Transferring,
        }
    }

    /// Whether it is up and decides requests.
    pub fn here(&self, now_ns: u64) -> bool {
        !self.gone && now_ns >= self.away_until_ns
    }

    /// Receives a datagram at true time `now_ns`.
    pub fn hear(&mut self, from: SocketAddr, bytes: &[u8], now_ns: u64) {
        let now = self.now(now_ns);
        self.node.handle(Input::Datagram { from, bytes }, now);
        self.received = true;
    }

    /// Whether its driver is slowed down.
    pub fn slow(&self, now_ns: u64) -> bool {
        now_ns < self.slow_until_ns
    }

    /// Its clock jumps at true time `now_ns`, forward or back.
    pub fn step_clock(&mut self, now_ns: u64, by_ns: i64) {
        self.peak_cluster = self.peak_cluster.max(self.clock.cluster(now_ns));
        match u64::try_from(by_ns) {
            Ok(forward_ns) => self.clock.jump(now_ns, forward_ns),
            Err(_) => self.clock.set_back(by_ns.unsigned_abs()),
        }
    }

    /// Drains the table and starts handing its counts to the peers.
    pub(crate) fn hand_over(&mut self, now_ns: u64) {
        let now = self.now(now_ns);
        while self.pump.turn(&self.table, &mut self.node, now).dirty_rows > 0 {}
        self.node.hand_over(now);
        self.grants.leave();
    }

    /// Stops gracefully: publishes all counts and sends the leave message.
    pub fn leave(&mut self, plant: Plant, now_ns: u64, out: &mut Vec<(SocketAddr, Vec<u8>)>) {
        self.turn(plant, now_ns);
        self.node.handle(Input::Leave, self.now(now_ns));
        self.serve(plant, now_ns, out);
        self.gone = true;
    }

    /// Whether its driver is running.
    pub fn driving(&self, now_ns: u64) -> bool {
        self.here(now_ns) && now_ns >= self.stopped_until_ns
    }

    /// Starts a new driver on the same table, as when another nginx worker takes over.
    pub fn change_leader(&mut self, config: &WorldConfig, now_ns: u64) {
        self.identity.session += 1;
        self.peak_cluster = self.peak_cluster.max(self.clock.cluster(now_ns));
        self.clock.keep_offset();
        let members = u32::try_from(config.members).unwrap_or(u32::MAX);
        // Reset generations and flags survive, as they do in nginx's zone.
        let generations = Vec::from_iter(self.node.generations());
        let flags = Vec::from_iter(self.node.flags());
        self.node = make_node(config, self.index, self.identity, self.now(now_ns));
        self.node.remember(&generations, &flags);
        self.pump = Pump::new(&sub_specs(config, self.index), members, config.pump);
        self.grants.restart();
        self.pump_due_ns = now_ns;
        (self.schedule, self.rest, self.unpolled) = Default::default();
    }

    /// Makes the adapter report its hits to the driver.
    pub(crate) fn attach_waker(&mut self) {
        self.reported.allowance.attach();
    }

    /// When the last fault ends that stops or slows its driver.
    pub(crate) fn healthy_from_ns(&self) -> u64 {
        let stopped_ns = self.away_until_ns.max(self.stopped_until_ns);
        stopped_ns.max(self.slow_until_ns)
    }

    /// One iteration of the driver: polls the table if that is due or a datagram arrived, then
    /// appends outgoing `(address, frame)` pairs to `out`. Returns the true time of the next
    /// iteration.
    pub fn serve(
        &mut self,
        plant: Plant,
        now_ns: u64,
        out: &mut Vec<(SocketAddr, Vec<u8>)>,
    ) -> u64 {
        let early = self.received || self.schedule.is_due(schedule_time(now_ns));
        if early && plant != Plant::LateTurns || now_ns >= self.pump_due_ns {
            self.turn(plant, now_ns);
        }
        let now = self.now(now_ns);
        self.deliver(now, &[]);
        let rulings = self
            .grants
            .turn(&self.table, &mut self.pump, &mut self.node, true, now);
        self.rulings.extend(rulings);
        if self.node.next_deadline().is_some_and(|due| due <= now.mono) {
            self.node.handle(Input::Tick, now);
        }
        let mut buffer = [0u8; MAX_FRAME_BYTES];
        for _ in 0..FRAMES_PER_SERVICE {
            let rng = &mut self.rng;
            let sent = self
                .node
                .poll_transmit(now, &mut buffer, &mut || rng.next_u64());
            let Some((to, length)) = sent else { break };
            out.push((to, buffer[..length].to_vec()));
        }
        let (passes, rounds) = (self.pump.stats().scrub_passes, self.node.stats().rounds);
        let grants_due = self.grants.deadline(&self.node);
        let deadline = self
            .node
            .next_deadline()
            .into_iter()
            .chain(grants_due)
            .min();
        let deadline = deadline.map(|mono| schedule_time(self.clock.when(mono, now_ns)));
        let sleep = self
            .schedule
            .sleep(schedule_time(now_ns), passes, rounds, deadline);
        if plant == Plant::LateTurns {
            // The poll that the schedule asks for is skipped, so it may lie in the past.
            return sleep.until.as_nanos().max(now_ns + MS);
        }
        let sleep = self.begin_rest(sleep, deadline, now_ns);
        self.pump_due_ns = sleep.poll_at.as_nanos();
        if self.reported.allowance.watch(sleep.wakes_at) {
            self.rouse(now_ns);
            return now_ns + crate::world::BATCH_NS;
        }
        sleep.until.as_nanos()
    }

    fn turn(&mut self, plant: Plant, now_ns: u64) {
        self.received = false;
        let now = self.now(now_ns);
        if now_ns >= self.host_clock_due_ns {
            self.host_clock_due_ns = now_ns + HOST_CLOCK_EVERY_NS;
            self.node.set_host_time(self.clock.host_ns(now_ns), now);
        }
        if plant == Plant::SkipKeys && self.rng.below(4) == 0 {
            self.table.drain_dirty(1, now.cluster, &mut |_| {});
        }
        let peers = self.node.peer_count();
        self.unpolled = Unpolled::new(peers);
        let terms = Terms {
            peers,
            error_budget_ppm: self.node.least_error_budget_ppm(),
        };
        let Reported { idle, allowance } = &*self.reported;
        self.schedule
            .start_poll(allowance, terms, schedule_time(now_ns));
        self.rest.start_poll(idle, schedule_time(now_ns));
        self.pump.set_connection(Connection::Open);
        let turn = self.pump.turn(&self.table, &mut self.node, now);
        self.schedule.end_poll(turn.next_turn_ns.max(FULL_TURN_NS));
        if plant == Plant::LateTurns {
            self.pump_due_ns = now_ns.saturating_add(400 * MS);
        }
        while let Some(effect) = self.pump.poll_effect() {
            match effect {
                Effect::ClockOffset { offset_ns, step } => {
                    self.peak_cluster = self.peak_cluster.max(now.cluster);
                    self.clock.set_offset(offset_ns);
                    self.steps += u64::from(step);
                }
                Effect::Note(note) => *self.notes.entry(note).or_default() += 1,
                _ => {}
            }
        }
    }
}

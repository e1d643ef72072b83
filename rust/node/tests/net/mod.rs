//! A small deterministic in-memory network of nodes. Time advances from event to event.
#![allow(dead_code, clippy::cast_possible_truncation, clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use gabion_node::ownership::{Event, Outgoing};
use gabion_node::{Config, Effect, Input, Interval, LimiterSpec, Node, Note, Now, Tunables};
use gabion_rule::{ClusterTime, Key, Monotonic};
use gabion_wire::{FrameWriter, KeyRing, Message, Section, Status, decode};

pub(crate) const MS: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1_000 * MS;
/// Unix time at the start of every test: 2027-01-15 08:00:00, an epoch boundary of minutes and
/// hours.
pub(crate) const START: u64 = 1_800_000_000 * SECOND;

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }
}

pub(crate) struct Member {
    pub(crate) node: Node,
    pub(crate) addr: SocketAddr,
    /// Its clock's error, and the correction that its node has requested.
    pub(crate) error_ns: i64,
    pub(crate) offset_ns: i64,
    /// Its driver ignores corrections.
    pub(crate) ignores_corrections: bool,
    /// The older release that its frames claim to come from.
    pub(crate) poses_as: Option<OldRelease>,
    pub(crate) alive: bool,
    /// Its next deadline.
    pub(crate) due: Option<u64>,
    pub(crate) totals: BTreeMap<(u16, Key, u64), u64>,
    pub(crate) notes: Vec<Note>,
    pub(crate) ups: u32,
    pub(crate) downs: u32,
    pub(crate) steps: u32,
    pub(crate) bytes_out: u64,
}

pub(crate) struct Net {
    pub(crate) now: u64,
    pub(crate) members: Vec<Member>,
    queue: BTreeMap<(u64, u64), (SocketAddr, SocketAddr, Vec<u8>)>,
    sent: u64,
    pub(crate) rng: Rng,
    pub(crate) loss_pct: u64,
    pub(crate) dup_pct: u64,
    pub(crate) delay_ns: (u64, u64),
    /// Directed pairs of member indexes that lose everything.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    pub(crate) tap: VecDeque<(SocketAddr, SocketAddr, Vec<u8>)>,
    pub(crate) largest: usize,
    /// Further addresses of members.
    pub(crate) alias: BTreeMap<SocketAddr, usize>,
}

pub(crate) fn addr(i: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, (i >> 8) as u8, i as u8], 7_000))
}

pub(crate) fn key(i: u64) -> Key {
    let mut r = Rng(i);
    Key::new(r.next(), r.next())
}

/// One limiter: limit 100 per minute.
pub(crate) fn minute() -> LimiterSpec {
    LimiterSpec {
        short: 0x11,
        digest: 0xd1,
        epoch_ns: 60 * SECOND,
        live_epochs: 1,
        limit: 100,
        error_budget_ppm: 10_000,
    }
}

pub(crate) fn config(node: u64, incarnation: u64, limiters: &[LimiterSpec]) -> Config {
    Config {
        node,
        incarnation,
        session: 1,
        cluster: 7,
        keys: None,
        limiters: limiters.to_vec(),
        tunables: Tunables::default(),
    }
}

pub(crate) fn keys(file: &str) -> Option<KeyRing> {
    Some(KeyRing::parse(file).unwrap())
}

impl Net {
    pub(crate) fn new(seed: u64) -> Net {
        println!("seed {seed}");
        Net {
            now: SECOND,
            members: Vec::new(),
            queue: BTreeMap::new(),
            sent: 0,
            rng: Rng(seed),
            loss_pct: 0,
            dup_pct: 0,
            delay_ns: (MS / 4, MS / 2),
            cut: BTreeSet::new(),
            tap: VecDeque::new(),
            largest: 0,
            alias: BTreeMap::new(),
        }
    }

    /// `n` members with ids 1.. that all know each other.
    pub(crate) fn mesh(seed: u64, n: usize, limiters: &[LimiterSpec]) -> Net {
        let mut net = Net::new(seed);
        for i in 0..n {
            net.add(config(i as u64 + 1, 1_000 + i as u64, limiters));
        }
        net.introduce();
        net
    }

    pub(crate) fn add(&mut self, config: Config) -> usize {
        let i = self.members.len();
        self.members.push(member(config, addr(i), self.now));
        i
    }

    /// Gives every member the addresses of all the others.
    pub(crate) fn introduce(&mut self) {
        for i in 0..self.members.len() {
            let others: Vec<SocketAddr> = self
                .members
                .iter()
                .map(|m| m.addr)
                .filter(|a| *a != self.members[i].addr)
                .collect();
            self.handle(i, Input::Peers(&others));
        }
    }

    /// A new process at the address of member `i`, with nothing but its configuration.
    pub(crate) fn restart(&mut self, i: usize, config: Config) {
        let at = self.members[i].addr;
        self.members[i] = member(config, at, self.now);
        let others: Vec<SocketAddr> = (0..self.members.len())
            .filter(|j| *j != i)
            .map(|j| self.members[j].addr)
            .collect();
        self.handle(i, Input::Peers(&others));
    }

    /// Takes the events of member `i`'s channels.
    pub(crate) fn channel_events(&mut self, i: usize) -> Vec<Event> {
        Vec::from_iter(std::iter::from_fn(|| self.members[i].node.poll_channels()))
    }

    /// Sends a unique message over a channel, and returns the event that its arrival causes.
    pub(crate) fn send_message(&mut self, from: usize, to: usize) -> Event {
        let message = Message::Full(self.now);
        let outgoing = Outgoing {
            to: self.members[to].node.member_id(),
            message,
            after_counts: false,
        };
        let sender = &mut self.members[from].node;
        sender.send_messages([outgoing].into_iter());
        let arrival = Event::Message(sender.member_id(), message);
        self.drain(from);
        arrival
    }

    pub(crate) fn clock(&self, i: usize) -> Now {
        let m = &self.members[i];
        let offset = if m.ignores_corrections {
            0
        } else {
            m.offset_ns
        };
        let cluster = (START + self.now) as i64 + m.error_ns + offset;
        Now {
            mono: Monotonic::from_nanos(self.now),
            cluster: ClusterTime::from_nanos(cluster as u64),
        }
    }

    pub(crate) fn epoch(&self, spec: &LimiterSpec) -> u64 {
        (START + self.now) / spec.epoch_ns
    }

    pub(crate) fn own(&mut self, i: usize, limiter: u16, key: Key, epoch: u64, count: u32) {
        self.handle(
            i,
            Input::Own {
                limiter,
                key,
                epoch,
                count,
            },
        );
    }

    pub(crate) fn handle(&mut self, i: usize, input: Input<'_>) {
        if self.members[i].alive {
            let now = self.clock(i);
            self.members[i].node.handle(input, now);
            self.drain(i);
        }
    }

    /// Runs the members, with the steps that their drivers take once a second.
    pub(crate) fn drive(&mut self, seconds: u64) {
        for _ in 0..seconds {
            for member in 0..self.members.len() {
                if self.members[member].alive {
                    self.members[member].node.review_crashes();
                    self.members[member].node.share_stops();
                    self.drain(member);
                }
            }
            self.run(SECOND);
        }
    }

    /// Sends what member `i` has to send, and takes its effects.
    pub(crate) fn drain(&mut self, i: usize) {
        let now = self.clock(i);
        let mut buf = [0u8; 1200];
        let mut frames = 0;
        let from = self.members[i].addr;
        loop {
            let m = &mut self.members[i];
            let rng = &mut self.rng;
            let sent = m.node.poll_transmit(now, &mut buf, &mut || rng.next());
            let Some((to, len)) = sent else { break };
            let len = match m.poses_as {
                Some(release) => downgrade(&mut buf, len, release),
                None => len,
            };
            m.bytes_out += len as u64;
            self.largest = self.largest.max(len);
            frames += 1;
            assert!(frames < 100_000, "member {i} never stops sending");
            self.post(from, to, &buf[..len]);
        }
        while let Some(effect) = self.members[i].node.poll_effect() {
            let m = &mut self.members[i];
            match effect {
                Effect::RemoteTotal {
                    limiter,
                    key,
                    epoch,
                    total,
                } => {
                    let old = m.totals.insert((limiter, key, epoch), total).unwrap_or(0);
                    let evicts = m.node.stats().refused_full > 0 || m.node.is_retired();
                    // An interval's total is not a sum; it only signals that a record has changed.
                    let is_interval = Interval::of(epoch).is_some();
                    assert!(total >= old || evicts || is_interval, "a remote total fell");
                }
                Effect::ClockOffset { offset_ns, step } => {
                    m.offset_ns = offset_ns;
                    m.steps += u32::from(step);
                }
                Effect::PeerUp { .. } => m.ups += 1,
                Effect::PeerDown { .. } => m.downs += 1,
                Effect::Note(n) => m.notes.push(n),
            }
        }
        self.members[i].due = self.members[i]
            .node
            .next_deadline()
            .map(Monotonic::as_nanos);
    }

    fn index(&self, a: SocketAddr) -> Option<usize> {
        if let Some(alias) = self.alias.get(&a) {
            return Some(*alias);
        }
        let SocketAddr::V4(v4) = a else { return None };
        let [_, _, high, low] = v4.ip().octets();
        let i = usize::from(high) << 8 | usize::from(low);
        (i < self.members.len() && self.members[i].addr == a).then_some(i)
    }

    pub(crate) fn post(&mut self, from: SocketAddr, to: SocketAddr, bytes: &[u8]) {
        if self.tap.len() > 50_000 {
            self.tap.pop_front();
        }
        self.tap.push_back((from, to, bytes.to_vec()));
        if let (Some(a), Some(b)) = (self.index(from), self.index(to))
            && self.cut.contains(&(a, b))
        {
            return;
        }
        let copies = 1 + u64::from(self.rng.below(100) < self.dup_pct);
        for _ in 0..copies {
            if self.rng.below(100) < self.loss_pct {
                continue;
            }
            let (low, high) = self.delay_ns;
            let at = self.now + low + self.rng.below(high - low + 1);
            self.sent += 1;
            self.queue
                .insert((at, self.sent), (from, to, bytes.to_vec()));
        }
    }

    /// Advances time by `ns`, delivering frames and running timers.
    pub(crate) fn run(&mut self, ns: u64) {
        let end = self.now + ns;
        let mut last = 0;
        let mut at_once = 0u64;
        loop {
            let due = self
                .members
                .iter()
                .filter(|m| m.alive)
                .filter_map(|m| m.due)
                .min();
            let packet = self.queue.first_key_value().map(|(k, _)| k.0);
            let Some(next) = due.into_iter().chain(packet).min().filter(|t| *t <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            at_once = if self.now == last { at_once + 1 } else { 0 };
            last = self.now;
            assert!(at_once < 20_000, "busy loop at {} ns", self.now);
            if packet == Some(next) {
                if let Some((_, (from, to, bytes))) = self.queue.pop_first()
                    && let Some(i) = self.index(to)
                {
                    self.handle(
                        i,
                        Input::Datagram {
                            from,
                            bytes: &bytes,
                        },
                    );
                }
                continue;
            }
            for i in 0..self.members.len() {
                let due = self.members[i].due.is_some_and(|d| d <= self.now);
                if self.members[i].alive && due {
                    self.handle(i, Input::Tick);
                    let next = self.members[i].due;
                    assert!(
                        next.is_none_or(|d| d > self.now),
                        "member {i}: deadline {next:?} stays at {}",
                        self.now
                    );
                }
            }
        }
    }

    pub(crate) fn total(&self, i: usize, limiter: u16, key: Key, epoch: u64) -> u64 {
        let node = &self.members[i].node;
        node.remote_total(limiter, key, epoch) + u64::from(node.own_count(limiter, key, epoch))
    }

    /// Whether every live member sees `total`.
    pub(crate) fn all_see(&self, limiter: u16, key: Key, epoch: u64, total: u64) -> bool {
        (0..self.members.len())
            .filter(|i| self.members[*i].alive)
            .all(|i| self.total(i, limiter, key, epoch) == total)
    }
}

/// How the frames of an older release differ.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OldRelease {
    /// Release 0.1 sends revision 0 of the wire format, which has no status.
    WithoutStatus,
    /// Later releases have this number in their status.
    Number(u8),
}

/// Rewrites an unsigned frame as an older release would send it, and returns its new length.
fn downgrade(buf: &mut [u8], len: usize, release: OldRelease) -> usize {
    let bytes = buf[..len].to_vec();
    let mut frame = decode(&bytes).unwrap();
    if let OldRelease::WithoutStatus = release {
        frame.header.version = 0x10;
    }
    let mut writer = FrameWriter::new(buf, &frame.header, None).unwrap();
    for section in frame.sections() {
        match (section, release) {
            (Section::Status(status), OldRelease::Number(release)) => {
                writer.status(&Status { release, ..status }).unwrap()
            }
            (section, _) if section.is_control() => {}
            (section, _) => writer.copy(&section).unwrap(),
        }
    }
    writer.finish()
}

fn member(config: Config, addr: SocketAddr, now: u64) -> Member {
    Member {
        node: Node::new(config, Monotonic::from_nanos(now)),
        addr,
        error_ns: 0,
        offset_ns: 0,
        ignores_corrections: false,
        poses_as: None,
        alive: true,
        due: Some(0),
        totals: BTreeMap::new(),
        notes: Vec::new(),
        ups: 0,
        downs: 0,
        steps: 0,
        bytes_out: 0,
    }
}

/// A window of an hour.
pub(crate) fn hour() -> LimiterSpec {
    LimiterSpec {
        epoch_ns: 3_600 * SECOND,
        ..minute()
    }
}

/// Own counts of `keys` at member `i`, in the present hour.
pub(crate) fn load(net: &mut Net, i: usize, keys: std::ops::Range<u64>, count: u32) {
    let epoch = net.epoch(&hour());
    let now = net.clock(i);
    for k in keys {
        let input = Input::Own {
            limiter: 0,
            key: key(k),
            epoch,
            count,
        };
        net.members[i].node.handle(input, now);
    }
    net.drain(i);
}

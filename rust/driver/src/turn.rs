//! The driver's event loop.
//!
//! Each turn receives datagrams, polls the table, runs the node's timers and sends frames, all
//! within fixed budgets. Socket errors do not end the loop, and frames that do not fit in the
//! kernel's buffer are kept until they do.

mod leave;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::Arc;
use std::time::Duration;

use gabion_discovery::{Health, PeerSet, SelfAddress};
use gabion_node::{Effect, Input, Node, Now, Progress};
use gabion_pipeline::wake::PollSchedule;
use gabion_pump::{Counters, Pump};
use gabion_wire::Origin;
use tokio::sync::watch;

use crate::address::{canonical, on_this_host};
use crate::batch::{Batch, Inbox};
use crate::blueprint::Blueprint;
use crate::clock::{difference_ns, monotonic_ns, Steering};
use crate::entropy::Entropy;
use crate::exact::Exact;
use crate::health::{becomes_ready, log_note, log_peer, log_renewal, Warnings};
use crate::limits::{
    BURST_PAUSE_MAX_NS, EFFECTS_PER_TURN, POLL_MIN_NS, RECEIVES_PER_TURN, RESET_CATCH_UP_NS,
    SENDS_PER_TURN, SNAPSHOT_EVERY_NS, SNAPSHOT_PER_RULE_NS, TIMER_EARLY_NS,
};
use crate::orders::{CommandCursor, CommandQueue};
use crate::port::{Port, Step};
use crate::replace::ReloadReceiver;
use crate::shared::Shared;
use crate::socket::Binder;
use crate::state::{Jobs, PumpState, StateLink, FLUSH_MAX_NS};
use crate::stats::{DriverSnapshot, DriverStats};
use crate::wake::first_of;

/// Why the loop returned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Shutdown.
    Stopped,
    /// A reload.
    Paused,
}

/// State that survives restarts of the loop.
pub(crate) struct LoopState<B> {
    pub(crate) binder: B,
    pub(crate) started_ns: u64,
    pub(crate) steering: Steering,
    pub(crate) stats: DriverStats,
    /// The first bound address, which later sockets reuse.
    pub(crate) bound: Option<SocketAddr>,
    /// The socket, during a reload.
    pub(crate) port: Option<Port>,
    /// Incoming control commands.
    pub(crate) commands: CommandQueue,
    pub(crate) exact: Exact,
    pub(crate) state: Option<StateLink>,
}

/// One run of the loop, until a reload, panic or shutdown.
pub(crate) struct Loop<'a, T: Counters, B> {
    table: &'a T,
    blueprint: &'a Blueprint,
    kept: &'a mut LoopState<B>,
    shared: &'a Shared,
    peers: watch::Receiver<Option<PeerSet>>,
    stopped: watch::Receiver<bool>,
    node: Node,
    cursor: CommandCursor,
    node_started_ns: u64,
    pump: Pump,
    port: Port,
    entropy: Entropy,
    received: Box<Inbox>,
    /// Between turns, the frames that wait for space in the send buffer.
    outgoing: Batch,
    discovery_ended: bool,
    discovered: Option<usize>,
    schedule: PollSchedule,
    snapshot_due_ns: u64,
    /// Cluster time minus the host's clock at the last reading.
    clock_offset_ns: i64,
    warnings: Warnings,
    state: Option<Jobs>,
}

impl<'a, T: Counters, B: Binder> Loop<'a, T, B> {
    pub(crate) fn new(
        table: &'a T,
        blueprint: &'a Blueprint,
        kept: &'a mut LoopState<B>,
        shared: &'a Shared,
        mut peers: watch::Receiver<Option<PeerSet>>,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        // A restarted loop takes the known peer set, and corrects the clock from where it is.
        peers.mark_changed();
        kept.steering = Steering::new(blueprint.clock.offset_ns(), monotonic_ns());
        kept.exact.grants.restart();
        let port = kept.port.take();
        let mut node = blueprint.node();
        let pump = blueprint.pump(&mut node);
        let cursor = CommandCursor::start(&mut node, &shared.registers.load());
        let state = kept.state.as_ref().map(|link| link.connect(&mut node));
        Self {
            node,
            cursor,
            node_started_ns: monotonic_ns(),
            pump,
            port: port.unwrap_or_else(|| Port::new(kept.bound.unwrap_or(blueprint.bind))),
            entropy: blueprint.entropy(),
            received: Inbox::new(),
            outgoing: Batch::new(),
            discovery_ended: false,
            discovered: None,
            schedule: PollSchedule::default(),
            snapshot_due_ns: 0,
            clock_offset_ns: 0,
            warnings: Warnings::default(),
            state,
            table,
            blueprint,
            kept,
            shared,
            peers,
            stopped,
        }
    }

    /// Runs until a shutdown or reload.
    pub(crate) async fn run(&mut self, reload: &ReloadReceiver<T>) -> End {
        loop {
            if *self.stopped.borrow() || self.stopped.has_changed().is_err() {
                self.hand_over().await;
                self.flush(Some(Input::Leave)).await;
                return End::Stopped;
            }
            if reload.pause.load(Ordering::Relaxed) {
                self.flush(None).await;
                let fresh = Port::new(self.kept.bound.unwrap_or(self.blueprint.bind));
                self.kept.port = Some(std::mem::replace(&mut self.port, fresh));
                return End::Paused;
            }
            if self.turn() {
                // More work is waiting; only let the discovery task run.
                tokio::task::yield_now().await;
            } else {
                reload.observe(&self.node, self.pump.has_waiting_keys());
                self.wait().await;
            }
        }
    }

    /// Gives the node to the state thread, if any, for a last save. With [`End::Stopped`], first
    /// moves the table's counts into the node, for at most [`FLUSH_MAX_NS`].
    pub(crate) fn finish(mut self, end: &End) {
        if self.state.is_some() && *end == End::Stopped {
            let until_ns = monotonic_ns() + FLUSH_MAX_NS;
            while self.pump_if_due(true) && monotonic_ns() < until_ns {}
        }
        let now = self.now();
        if let Some(jobs) = self.state {
            jobs.finish(self.node, now, PumpState::of(self.table, &self.pump, false));
        }
    }

    fn holds_gossip(&self) -> bool {
        self.kept
            .state
            .as_ref()
            .is_some_and(StateLink::holds_gossip)
    }

    fn now(&self) -> Now {
        let mono_ns = monotonic_ns();
        Now {
            mono_ns,
            cluster_ns: self.blueprint.clock.at(mono_ns),
        }
    }

    /// Does a bounded amount of each kind of work. Returns whether more is waiting.
    fn turn(&mut self) -> bool {
        self.kept.stats.turns += 1;
        self.shared.turns.fetch_add(1, Ordering::Relaxed);
        if self.holds_gossip() {
            self.kept.started_ns = monotonic_ns();
        } else {
            self.ensure_port();
            self.take_peers();
        }
        self.run_commands();
        let fingerprint = self.shared.key_fingerprint.load(Ordering::Relaxed);
        self.node.set_key_fingerprint(fingerprint);
        let received = self.receive();
        self.publish_commands();
        let has_job = self.state.as_mut().is_some_and(Jobs::has_job);
        let pump_busy = self.pump_if_due(received > 0 || has_job);
        self.reset_keys();
        let now = self.now();
        if let Some(jobs) = self.state.as_mut().filter(|_| has_job) {
            let pump = PumpState::of(self.table, &self.pump, pump_busy);
            jobs.run(&mut self.node, now, pump);
        }
        let is_alone = self.kept.state.as_ref().is_some_and(StateLink::is_alone);
        let has_peer_set = is_alone || self.discovered.is_some() && self.port.is_open();
        let member = (self.table, &mut self.pump, &mut self.node);
        self.kept.exact.turn(member, has_peer_set, now);
        if self
            .node
            .next_deadline()
            .is_some_and(|due_ns| due_ns <= now.mono_ns)
        {
            self.node.handle(Input::Tick, now);
        }
        let sent = self.transmit();
        self.steer(now.mono_ns);
        self.publish_if_due(now.mono_ns);
        self.check_readiness(now.mono_ns, pump_busy);
        received >= RECEIVES_PER_TURN || sent >= SENDS_PER_TURN || pump_busy
    }

    fn ensure_port(&mut self) {
        let (binder, stats) = (&mut self.kept.binder, &mut self.kept.stats);
        match self.port.ensure(monotonic_ns(), binder, stats) {
            Step::Nothing => return,
            Step::Bound => {}
            Step::Freed => self.move_to_wanted(),
        }
        if self.port.stands_in_for().is_none() {
            self.kept.bound = self.port.local_addr();
        }
        self.snapshot_due_ns = 0;
        self.peers.mark_changed(); // which peer address is this member's own depends on the socket
    }

    /// Peers know a member by its address, so it leaves and rejoins in a new session. spec: link-14
    fn move_to_wanted(&mut self) {
        let now = self.now();
        self.node.handle(Input::Leave, now);
        self.transmit();
        self.outgoing.clear();
        self.blueprint.next_session();
        self.node.rejoin(self.blueprint.session(), self.now());
        self.port.take_wanted(&mut self.kept.stats);
    }

    /// Executes control commands given on this member.
    fn run_commands(&mut self) {
        let now = self.now();
        let (cursor, blueprint, shared) = (&mut self.cursor, self.blueprint, self.shared);
        self.kept.commands.serve(&mut self.node, now, &mut |node| {
            publish(cursor, node, blueprint, shared)
        });
    }

    /// Executes queued key resets once the node has caught up. Runs the pump before each, so that
    /// it covers the latest hits, and after it, to clear the rows.
    fn reset_keys(&mut self) {
        let now = self.now();
        let read_table = self.pump.has_read_table()
            || now.mono_ns.saturating_sub(self.node_started_ns) >= RESET_CATCH_UP_NS;
        let knows_counts = || read_table && self.node.is_warm(now);
        for reset in self.kept.commands.take_resets(knows_counts) {
            self.pump_if_due(true);
            let done = self.node.reset_keys(&reset.keys, self.now());
            self.pump_if_due(true);
            let _ = reset.answer.send(done.map_err(Into::into));
        }
    }

    /// Publishes resets and flag changes to the adapter.
    fn publish_commands(&mut self) {
        publish(&mut self.cursor, &self.node, self.blueprint, self.shared);
    }

    /// Passes waiting datagrams to the node and returns their number.
    fn receive(&mut self) -> usize {
        let mut total = 0;
        while total < RECEIVES_PER_TURN {
            let count = self.port.receive(&mut self.received, &mut self.kept.stats);
            if count == 0 {
                break;
            }
            for (from, bytes) in self.received.datagrams(count) {
                self.node
                    .handle(Input::Datagram { from, bytes }, self.now());
            }
            total += count;
        }
        total
    }

    /// Runs the pump if a poll is due or `active` forces one. Returns whether it has more to do.
    fn pump_if_due(&mut self, active: bool) -> bool {
        let now = self.now();
        if !active && !self.schedule.is_due(now.mono_ns) {
            return false;
        }
        let (allowance, peers) = (&self.shared.waker.allowance, self.node.peer_count());
        self.schedule.start_poll(allowance, peers, now.mono_ns);
        let was_retired = self.node.is_retired();
        let turn = self.pump.turn(self.table, &mut self.node, now);
        if was_retired && !self.node.is_retired() {
            log_renewal();
        }
        if let Some(jobs) = self.state.as_mut().filter(|_| !turn.idle) {
            jobs.note_change();
        }
        self.schedule.end_poll(turn.next_turn_ns);
        for _ in 0..EFFECTS_PER_TURN {
            let Some(effect) = self.pump.poll_effect() else {
                break;
            };
            self.take_effect(effect, now.mono_ns);
        }
        turn.next_turn_ns == 0
    }

    fn take_effect(&mut self, effect: Effect, mono_ns: u64) {
        match effect {
            Effect::RemoteTotal { .. } => {} // the pump consumes these
            Effect::ClockOffset { offset_ns, step } => {
                if step {
                    tracing::info!(
                        event = "clock_stepped",
                        offset_ms = offset_ns / 1_000_000,
                        "the cluster clock was stepped to agree with the peers"
                    );
                }
                self.kept.steering.correct(offset_ns, step, mono_ns);
            }
            Effect::PeerUp { .. } | Effect::PeerDown { .. } => log_peer(&effect),
            Effect::Note(note) => {
                self.kept.stats.notes += 1;
                log_note(note, &self.node, &self.blueprint.names);
            }
        }
    }

    /// Sends the node's pending frames. Returns how many were sent or dropped.
    fn transmit(&mut self) -> usize {
        let (mut count, mut drained) = (0, false);
        while count < SENDS_PER_TURN && self.port.is_open() {
            if self.outgoing.is_empty() && !drained {
                let now = self.now();
                let mut draw = || self.entropy.next();
                drained = self
                    .outgoing
                    .fill(|buf| self.node.poll_transmit(now, buf, &mut draw));
            }
            if self.outgoing.is_empty() {
                break;
            }
            let sent = self.port.send(self.outgoing.unsent(), &mut self.kept.stats);
            if sent == 0 {
                break;
            }
            self.outgoing.advance(sent);
            count += sent;
        }
        count
    }

    fn take_peers(&mut self) {
        match self.peers.has_changed() {
            Ok(false) => return,
            Ok(true) => {}
            Err(_ended) if self.discovery_ended => return,
            Err(_ended) => {
                self.discovery_ended = true;
                self.kept.stats.discovery_ended += 1;
            }
        }
        let Some(set) = self.peers.borrow_and_update().clone() else {
            return;
        };
        let bound = self.port.local_addr().unwrap_or(self.blueprint.bind);
        let me = SelfAddress::new(bound, self.blueprint.self_addr);
        let mut others: Vec<SocketAddr> = set
            .into_iter()
            .map(canonical)
            .filter(|peer| !me.is_self(*peer))
            .collect();
        self.kept.stats.peer_sets += 1;
        self.discovered = Some(others.len());
        if let Some(wanted) = self.port.stands_in_for() {
            // The address's holder is most likely the instance that this one replaces.
            others.push(on_this_host(wanted));
        }
        let now = self.now();
        self.node.handle(Input::Peers(&others), now);
    }

    fn steer(&mut self, mono_ns: u64) {
        let offset_ns = self.kept.steering.advance(mono_ns);
        if offset_ns != self.blueprint.clock.offset_ns() {
            self.blueprint.clock.set_offset(offset_ns);
            if let Some(on_offset) = &self.blueprint.on_offset {
                on_offset(offset_ns);
            }
        }
    }

    fn check_readiness(&mut self, mono_ns: u64, pump_busy: bool) {
        if self.shared.ready.load(Ordering::Relaxed) {
            return;
        }
        let connected = self.discovered.is_some() && self.port.is_open();
        let progress = match self.node.progress() {
            Progress::CaughtUp if !connected => Progress::Connecting,
            Progress::CaughtUp if pump_busy || self.pump.has_waiting_keys() => {
                Progress::Transferring
            }
            progress => progress,
        };
        if becomes_ready(progress, mono_ns.saturating_sub(self.kept.started_ns)) {
            // Publish the snapshot first, so that a ready member's status lists its peers.
            self.snapshot_due_ns = 0;
            self.publish_if_due(mono_ns);
            self.shared.ready.store(true, Ordering::Release);
        }
    }

    fn check_health(&mut self, mono_ns: u64) {
        if let Some((host_ns, now)) = self.blueprint.clock.read_host() {
            self.node.set_host_time(host_ns, now);
            self.clock_offset_ns = difference_ns(now.cluster_ns, host_ns) / 1_000_000 * 1_000_000;
        }
        self.warnings
            .check(&self.node, self.clock_offset_ns, mono_ns);
        self.warnings
            .check_capacities(&self.node, &self.pump.stats(), mono_ns);
    }

    fn publish_if_due(&mut self, mono_ns: u64) {
        if mono_ns < self.snapshot_due_ns {
            return;
        }
        let interval_ns = SNAPSHOT_PER_RULE_NS * self.blueprint.names.len() as u64;
        self.snapshot_due_ns = mono_ns.saturating_add(interval_ns.max(SNAPSHOT_EVERY_NS));
        self.check_health(mono_ns);
        self.kept.exact.publish(&self.node, self.now());
        let Origin { node, incarnation } = self.node.origin();
        let bounds = self.node.bounds(self.now());
        self.shared.snapshot.store(Arc::new(DriverSnapshot {
            bounds,
            node,
            incarnation,
            session: self.blueprint.session(),
            local_addr: self.port.local_addr(),
            rules: self.blueprint.names.clone(),
            stands_in_for: self.port.stands_in_for(),
            socket_buffers: self.port.buffers(),
            discovered: self.discovered,
            sources: self.blueprint.sources.iter().map(Health::view).collect(),
            peers: self.node.peers().collect(),
            node_stats: self.node.stats().clone(),
            pump_stats: self.pump.stats(),
            stats: self.kept.stats,
            clock_correction_ns: self.clock_offset_ns,
            taken_mono_ns: mono_ns,
            running: true,
        }));
    }

    /// Sleeps until a deadline, socket readiness or a signal from another thread.
    async fn wait(&mut self) {
        let mono_ns = monotonic_ns();
        let (passes, rounds) = (self.pump.stats().scrub_passes, self.node.stats().rounds);
        let grants_ns = self.kept.exact.grants.deadline_ns(&self.node);
        let deadline_ns = self.node.next_deadline().into_iter().chain(grants_ns).min();
        let sleep = self.schedule.sleep(mono_ns, passes, rounds, deadline_ns);
        let mut due_ns = sleep.until_ns.min(self.snapshot_due_ns);
        let held = self.holds_gossip();
        if let Some(retry_ns) = self.port.retry_at_ns().filter(|_| !held) {
            due_ns = due_ns.min(retry_ns);
        }
        let pause_ns = due_ns
            .saturating_sub(mono_ns)
            .saturating_sub(TIMER_EARLY_NS);
        let pause = Duration::from_nanos(pause_ns.max(POLL_MIN_NS - TIMER_EARLY_NS));
        let burst_ns = sleep.poll_ns.saturating_sub(mono_ns);
        if burst_ns < BURST_PAUSE_MAX_NS && !self.kept.exact.is_active(mono_ns) {
            // Urgent updates are due sooner than tokio's timers can fire.
            std::thread::sleep(Duration::from_nanos(burst_ns));
            return tokio::task::yield_now().await;
        }
        let (discovery_ended, full) = (self.discovery_ended, !self.outgoing.is_empty());
        let (port, stopped, peers) = (&self.port, &mut self.stopped, &mut self.peers);
        let commands = &mut self.kept.commands;
        let stop = async { stopped.changed().await.unwrap_or(()) };
        let discovered = async {
            let _ = peers.changed().await;
            peers.mark_changed();
        };
        // Polling whenever the timer fires saves a second wake-up if it fires early.
        let poll = async {
            let timer = pin!(tokio::time::sleep(pause));
            let woken = pin!(self.shared.waker.woken());
            first_of([(sleep.wakeable, woken), (true, timer)]).await;
            self.schedule.wake();
        };
        first_of([
            (true, pin!(stop)),
            (!discovery_ended && !held, pin!(discovered)),
            (true, pin!(commands.wait())),
            (true, pin!(self.kept.exact.wait())),
            (true, pin!(Jobs::wait(self.state.as_mut()))),
            (true, pin!(poll)),
            (true, pin!(port.readable())),
            (full, pin!(port.writable())),
        ])
        .await;
    }
}

fn publish(cursor: &mut CommandCursor, node: &Node, blueprint: &Blueprint, shared: &Shared) {
    if let Some(registers) = cursor.publish(node, blueprint.on_order.as_deref()) {
        shared.registers.store(Arc::new(registers));
    }
}

//! The event loop of the driver.
//!
//! A turn executes the operator's commands, receives datagrams, runs the pump, serves the state
//! file, exact limits and surveys, runs the node's timers and sends frames. Each step has a fixed
//! budget, so that none starves the others. Socket errors do not end the loop, and frames that do
//! not fit in the kernel's buffer are kept until they do.

mod leave;
mod peers;
mod reload;
mod status;
mod wait;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use gabion_node::{Effect, Input, Node, Now};
use gabion_pipeline::allowance::Terms;
use gabion_pipeline::idle::Rest;
use gabion_pipeline::wake::PollSchedule;
use gabion_pump::{Connection, Counters, Pump};
use gabion_rule::Monotonic;
use tokio::sync::watch;

use crate::batch::{Batch, Inbox};
use crate::blueprint::Blueprint;
use crate::changes::Changes;
use crate::clock::{Steering, monotonic_now};
use crate::commands::{CommandCursor, CommandQueue};
use crate::discovery::Discovery;
use crate::entropy::Entropy;
use crate::exact::Exact;
use crate::exports::Exports;
use crate::health::{Warnings, log_note, log_peer, log_renewal};
use crate::limits::{EFFECTS_PER_TURN, RECEIVES_PER_TURN, SENDS_PER_TURN};
use crate::lookups::Comparison;
use crate::monitor::Monitor;
use crate::port::{Port, Step};
use crate::replace::ReloadReceiver;
use crate::resets::ResetCursor;
use crate::shared::Shared;
use crate::socket::Binder;
use crate::state::{FLUSH_MAX_NS, Jobs, PumpState, StateLink};
use crate::stats::DriverStats;

/// State that survives restarts of the loop.
pub(crate) struct LoopState<T, B> {
    /// Opens sockets. Tests replace it.
    pub(crate) binder: B,
    /// Receives new rules and tables.
    pub(crate) reloads: ReloadReceiver<T>,
    /// The task that finds peers, and its latest set of addresses.
    pub(crate) discovery: Discovery,
    /// Moves the cluster clock towards the peers' time.
    pub(crate) steering: Steering,
    pub(crate) stats: DriverStats,
    /// The first bound address, which later sockets reuse.
    pub(crate) bound: Option<SocketAddr>,
    /// Incoming control commands.
    pub(crate) commands: CommandQueue,
    /// The requests that wait for an exact limit or in a queue.
    pub(crate) exact: Exact,
    /// The link to the thread that loads and saves counts, if there is one.
    pub(crate) state: Option<StateLink>,
}

/// One run of the loop, until a panic or shutdown.
pub(crate) struct Loop<'a, T: Counters, B> {
    /// The counter table, which a reload replaces.
    table: &'a mut Arc<T>,
    /// The configuration, from which each run builds its node and its pump.
    blueprint: &'a mut Blueprint,
    kept: &'a mut LoopState<T, B>,
    /// What the loop and the adapter's handle exchange: settings, callbacks and status.
    shared: &'a Shared,
    /// Becomes true, or closes, when the loop must end.
    stopped: watch::Receiver<bool>,
    node: Node,
    /// How far the adapter has been told of limiter resets and flag changes.
    cursor: CommandCursor,
    /// How far the adapter has been told of key resets.
    reset_cursor: ResetCursor,
    started_at: Monotonic,
    pump: Pump,
    /// The UDP socket, and the attempts to bind it.
    port: Port,
    entropy: Entropy,
    received: Box<Inbox>,
    /// Between turns, the frames that wait for space in the send buffer.
    outgoing: Batch,
    /// The number of peers that discovery lists; `None` until it has answered.
    discovered: Option<usize>,
    /// What the allowlist needs beside the peers.
    hosts: peers::Hosts,
    /// When the pump next polls the table.
    schedule: PollSchedule,
    /// Suspends frequent polling while requests are rare, or their hits can wait.
    rest: Rest,
    /// When the next periodic check of health is due.
    review_due_at: Monotonic,
    /// When the status is next published. Setting it to zero publishes it in the same turn.
    snapshot_due_at: Monotonic,
    /// Cluster time minus the host's clock at the last reading.
    clock_offset_ns: i64,
    /// Throttles the log lines about lasting conditions.
    warnings: Warnings,
    /// Reports a port that stays taken, and peers that stay unreachable.
    monitor: Monitor,
    /// Compares this member's lookups with its peers'.
    lookups: Comparison,
    /// Tracks which peers' counts an export may lack.
    exports: Exports,
    /// Notices the changes that can give a queued request another limit.
    changes: Changes,
    /// The calls that the state thread wants to make on the node.
    state: Option<Jobs>,
}

impl<'a, T: Counters, B: Binder> Loop<'a, T, B> {
    pub(crate) fn new(
        table: &'a mut Arc<T>,
        blueprint: &'a mut Blueprint,
        kept: &'a mut LoopState<T, B>,
        shared: &'a Shared,
        stopped: watch::Receiver<bool>,
    ) -> Self {
        // A restarted loop takes the known peer set, and corrects the clock from where it is.
        kept.discovery.peers.mark_changed();
        kept.discovery.has_ended = false;
        kept.steering = Steering::new(blueprint.clock.offset_ns(), monotonic_now());
        // The state of exact limits survives, and must learn that the node and the pump are new.
        kept.exact.grants.restart();
        let mut node = blueprint.node();
        let pump = blueprint.pump(&mut node);
        // `registers` has the limiter resets and flags from before, which the new node lacks.
        let cursor = CommandCursor::start(&mut node, &shared.registers.load());
        let state = kept.state.as_ref().map(|link| link.connect(&mut node));
        Self {
            node,
            cursor,
            reset_cursor: ResetCursor::default(),
            started_at: monotonic_now(),
            pump,
            port: Port::new(kept.bound.unwrap_or(blueprint.bind)),
            entropy: blueprint.entropy(),
            received: Inbox::new(),
            outgoing: Batch::new(),
            discovered: None,
            hosts: peers::Hosts::default(),
            schedule: PollSchedule::default(),
            rest: Rest::default(),
            review_due_at: Monotonic::ZERO,
            snapshot_due_at: Monotonic::ZERO,
            clock_offset_ns: 0,
            warnings: Warnings::default(),
            monitor: Monitor::default(),
            lookups: Comparison::default(),
            exports: Exports::default(),
            changes: Changes::default(),
            state,
            table,
            blueprint,
            kept,
            shared,
            stopped,
        }
    }

    /// Runs until a shutdown.
    pub(crate) async fn run(&mut self) {
        loop {
            self.follow_reloads().await;
            if *self.stopped.borrow() || self.stopped.has_changed().is_err() {
                // Wait until the peers have this member's counts, and then tell them that it
                // leaves.
                self.hand_over().await;
                return self.flush(Some(Input::Leave)).await;
            }
            if self.turn() {
                // More work is waiting; only let the discovery task run.
                tokio::task::yield_now().await;
            } else {
                // Nothing is left to move, so a reload that waits for its counts may be complete.
                self.kept
                    .reloads
                    .observe(&self.node, self.pump.has_waiting_keys());
                self.wait().await;
            }
        }
    }

    /// Gives the node to the state thread, if any, for a last save. With a state file, first moves
    /// the table's counts into the node, for at most [`FLUSH_MAX_NS`].
    pub(crate) fn finish(mut self) {
        if self
            .kept
            .state
            .as_ref()
            .is_some_and(|state| state.persistence.is_durable())
        {
            let until = monotonic_now() + FLUSH_MAX_NS;
            while self.pump_if_due(true) && monotonic_now() < until {}
        }
        // The last save must have what exports need: the latest names of customers, and which peers
        // have stopped for good.
        self.exchange_billing();
        self.node.share_stops();
        let now = self.now();
        if let Some(jobs) = self.state {
            jobs.finish(
                self.node,
                now,
                PumpState::of(&**self.table, &self.pump, false),
            );
        }
    }

    /// Whether the socket must stay unbound, because the state file is still loading or the member
    /// has no cluster.
    fn holds_gossip(&self) -> bool {
        self.kept
            .state
            .as_ref()
            .is_some_and(StateLink::holds_gossip)
    }

    /// Whether nobody but the state file waits for new hits: there is neither a peer nor a queue.
    fn is_unhurried(&self) -> bool {
        let is_alone = self.kept.state.as_ref().is_some_and(StateLink::is_alone);
        is_alone && !self.kept.exact.grants.is_enabled()
    }

    fn now(&self) -> Now {
        let mono = monotonic_now();
        Now {
            mono,
            cluster: self.blueprint.clock.at(mono),
        }
    }

    /// Does a bounded amount of each kind of work. Returns whether more is waiting.
    fn turn(&mut self) -> bool {
        self.kept.stats.turns += 1;
        self.shared.turns.fetch_add(1, Ordering::Relaxed);
        if !self.holds_gossip() {
            self.ensure_port();
            self.take_peers();
        }
        let connection = self.connection();
        self.pump.set_connection(connection);
        self.run_commands();
        // The node sends a fingerprint of the secret that keys are hashed with, so that members
        // with different secrets notice.
        let fingerprint = self.shared.key_fingerprint.load(Ordering::Relaxed);
        self.node.set_key_fingerprint(fingerprint);
        let received = self.receive();
        // The datagrams may have brought the commands of peers.
        self.publish_commands();
        if !self.shared.ready.load(Ordering::Relaxed) {
            let is_expected = self.expects_late_peers();
            self.pump.expect_late_peers(is_expected);
        }
        let has_job = self.state.as_mut().is_some_and(Jobs::has_job);
        // Datagrams may have brought totals for the table, and a job may save the latest hits, so
        // either forces a poll.
        let pump_busy = self.pump_if_due(received > 0 || has_job);
        self.reset_keys();
        let now = self.now();
        if has_job && let Some(jobs) = &mut self.state {
            let pump = PumpState::of(&**self.table, &self.pump, pump_busy);
            jobs.run(&mut self.node, now, pump);
        }
        self.recall_waiters_if_changed(now.mono);
        let has_peer_set = connection == Connection::Open;
        self.kept.exact.turn(
            &**self.table,
            &mut self.pump,
            &mut self.node,
            has_peer_set,
            now,
        );
        let surveyor = &mut self.kept.commands.surveyor;
        surveyor.set_responder(self.shared.responder.load_full());
        surveyor.turn(
            &mut self.node,
            |question| Some(self.shared.reporter.load_full()?(question)),
            now.mono,
        );
        if self
            .node
            .next_deadline()
            .is_some_and(|due_at| due_at <= now.mono)
        {
            self.node.handle(Input::Tick, now);
        }
        let sent = self.transmit();
        self.steer(now.mono);
        self.review_if_due(now.mono);
        self.check_readiness(now.mono);
        received >= RECEIVES_PER_TURN || sent >= SENDS_PER_TURN || pump_busy
    }

    /// Has the requests that wait in queues decided again if a flag, a ban or a lookup has changed.
    fn recall_waiters_if_changed(&mut self, mono: Monotonic) {
        // Check early when commands are queued. A new request may already have a changed limit, and
        // must not overtake the waiters that still have the old one.
        if !self.changes.is_due(mono) && !self.kept.exact.has_commands() {
            return;
        }
        let attributes = self.shared.attributes.load();
        if self
            .changes
            .look(&self.node, &**self.table, &attributes, mono)
        {
            self.kept.exact.grants.recall();
        }
    }

    /// Whether this member can reach its peers yet, which the pump needs to judge readiness.
    ///
    /// It is `Open` with a socket and a peer set, or for a member without a cluster that has loaded
    /// its counts. It is `Held` while the state file loads, during which the wait for peers does
    /// not time out.
    fn connection(&self) -> Connection {
        let is_alone = self.kept.state.as_ref().is_some_and(StateLink::is_alone);
        if is_alone || (self.discovered.is_some() && self.port.is_open()) {
            Connection::Open
        } else if self.holds_gossip() {
            Connection::Held
        } else {
            Connection::Pending
        }
    }

    /// Binds the socket if there is none, or moves from a fallback port to the configured one.
    fn ensure_port(&mut self) {
        match self
            .port
            .ensure(monotonic_now(), &mut self.kept.binder, &mut self.kept.stats)
        {
            Step::Nothing => return,
            Step::Bound => {}
            Step::Freed => self.move_to_wanted(),
        }
        // A fallback port, which is used while the configured one is taken, is not remembered.
        if self.port.fallback_for().is_none() {
            self.kept.bound = self.port.local_addr();
        }
        self.snapshot_due_at = Monotonic::ZERO;
        // Which peer address is this member's own depends on the socket.
        self.kept.discovery.peers.mark_changed();
    }

    /// Moves from a fallback port to the configured one. Peers know a member by its address, so it
    /// leaves and rejoins in a new session. spec: link-14
    fn move_to_wanted(&mut self) {
        let now = self.now();
        self.node.handle(Input::Leave, now);
        self.transmit();
        // Unsent frames belong to the old session, and must not leave from the new address.
        self.outgoing.clear();
        self.blueprint.next_session();
        self.node.rejoin(self.blueprint.session(), self.now());
        self.port.take_wanted(&mut self.kept.stats);
    }

    /// Executes control commands given on this member.
    fn run_commands(&mut self) {
        let now = self.now();
        let cursor = &mut self.cursor;
        let blueprint = &*self.blueprint;
        let shared = self.shared;
        self.kept.commands.serve(&mut self.node, now, &mut |node| {
            publish(cursor, node, blueprint, shared)
        });
    }

    /// Executes queued key resets once the node has its peers' counts, and no reload is copying
    /// rows. Runs the pump before each reset, so that it covers the latest hits, and after it, to
    /// clear the rows.
    fn reset_keys(&mut self) {
        for reset in self.kept.commands.take_resets(|| self.pump.takes_resets()) {
            self.pump_if_due(true);
            let done = self.node.reset_keys(&reset.keys, self.now());
            self.pump_if_due(true);
            self.reset_cursor
                .publish(&self.node, &self.shared.reset_listener);
            let _ = reset.answer.send(done.map_err(Into::into));
        }
        // This reports the resets that have come from peers.
        self.reset_cursor
            .publish(&self.node, &self.shared.reset_listener);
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
        if !active && !self.schedule.is_due(now.mono) {
            return false;
        }
        let traffic = self.shared.waker.traffic();
        let terms = Terms {
            peers: self.node.peer_count(),
            error_budget_ppm: self.node.least_error_budget_ppm(),
        };
        self.schedule
            .start_poll(&traffic.allowance, terms, now.mono);
        self.rest.start_poll(&traffic.idle, now.mono);
        // The pump gives a new incarnation to a member that its peers have retired.
        let was_retired = self.node.is_retired();
        let turn = self.pump.turn(&**self.table, &mut self.node, now);
        if was_retired && !self.node.is_retired() {
            log_renewal();
        }
        // Counts have moved, so the next save must not be skipped.
        if !turn.idle
            && let Some(jobs) = &mut self.state
        {
            jobs.note_change();
        }
        if self.is_unhurried() {
            self.schedule.end_unhurried_poll(turn.next_turn_ns);
        } else {
            self.schedule.end_poll(turn.next_turn_ns);
        }
        for _ in 0..EFFECTS_PER_TURN {
            let Some(effect) = self.pump.poll_effect() else {
                break;
            };
            self.take_effect(effect, now.mono);
        }
        turn.next_turn_ns == 0
    }

    /// Applies or logs one output of the node.
    fn take_effect(&mut self, effect: Effect, mono: Monotonic) {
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
                self.kept.steering.correct(offset_ns, step, mono);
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
        let mut count = 0;
        let mut drained = false;
        while count < SENDS_PER_TURN && self.port.is_open() {
            if self.outgoing.is_empty() && !drained {
                let now = self.now();
                drained = self.outgoing.fill(|buf| {
                    self.node
                        .poll_transmit(now, buf, &mut || self.entropy.next())
                });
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

    /// Advances a gradual correction of the cluster clock, and tells the adapter the new offset.
    fn steer(&mut self, mono: Monotonic) {
        let offset_ns = self.kept.steering.advance(mono);
        if offset_ns != self.blueprint.clock.offset_ns() {
            self.blueprint.clock.set_offset(offset_ns);
            if let Some(on_offset) = &self.blueprint.on_offset {
                on_offset(offset_ns);
            }
        }
    }
}

/// Reports new limiter resets and flag changes, and stores the result for the driver's handle and
/// for a restart of the loop.
fn publish(cursor: &mut CommandCursor, node: &Node, blueprint: &Blueprint, shared: &Shared) {
    if let Some(registers) = cursor.publish(node, blueprint.on_command.as_deref()) {
        shared.registers.store(Arc::new(registers));
    }
}

//! Connects the threads that serve requests with the gossip loop, for `pace: exact` and concurrency
//! limits.
//!
//! The adapter parks a request under a ticket, and queues a command for [`Grants`], which asks the
//! key's owner. The rulings return to the adapter's callback with that ticket.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use arc_swap::ArcSwap;
use gabion_admit::exact::Ruling;
use gabion_node::ownership::{ExactStatus, PARKED_MAX};
use gabion_node::{Node, Now};
use gabion_pump::{Command, Counters, Grants, Lessor, Pump};
use gabion_rule::Monotonic;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// How long after a command or a message the loop avoids blocking its thread. A blocked thread
/// could not be woken by the next command, which would delay a parked request.
const ACTIVE_NS: u64 = 1_000_000_000;

type OnRulings = Box<dyn Fn(u64, Vec<Ruling>) + Send + Sync>;

/// What the adapter sends to the loop: a command for `Grants`, or access to its leases.
enum Queued {
    Command(Command),
    /// The adapter's store of leases, so that the loop can release them or hand them to a peer.
    Lessor(Box<dyn Lessor + Send>),
}

/// The state that both ends share.
#[derive(Default)]
struct Common {
    /// The commands in both queues. The channels are unbounded, so the adapter checks this number
    /// before it parks a request.
    queued: AtomicUsize,
    /// The loop writes this field and the next two; see the `ExactLink` methods of these names.
    round_trip_ns: AtomicU64,
    member: AtomicU64,
    status: ArcSwap<ExactStatus>,
    on_rulings: OnceLock<OnRulings>,
}

/// An adapter's connection to the owners of exact keys.
#[derive(Clone)]
pub struct ExactLink {
    /// A command in this queue wakes the loop.
    urgent: UnboundedSender<Queued>,
    /// A command in this queue waits for the loop's next turn.
    deferred: UnboundedSender<Queued>,
    common: Arc<Common>,
}

impl ExactLink {
    /// Sets the receiver of each ticket's rulings, once. It runs on the gossip thread.
    pub fn on_rulings(&self, receiver: impl Fn(u64, Vec<Ruling>) + Send + Sync + 'static) {
        self.common.on_rulings.get_or_init(|| Box::new(receiver));
    }

    /// Whether so many commands are queued that no request should be parked.
    pub fn is_overloaded(&self) -> bool {
        self.common.queued.load(Ordering::Relaxed) >= PARKED_MAX
    }

    /// Queues a command. Returns false if the driver has ended.
    pub fn send(&self, command: Command) -> bool {
        self.queue(command, false)
    }

    /// As [`ExactLink::send`]. A command that `may_wait` is taken at the next poll of the table. It
    /// does not wake the loop, which suits a report that no request is waiting for.
    pub fn queue(&self, command: Command, may_wait: bool) -> bool {
        self.push(Queued::Command(command), may_wait)
    }

    fn push(&self, queued: Queued, may_wait: bool) -> bool {
        self.common.queued.fetch_add(1, Ordering::Relaxed);
        let queue = if may_wait {
            &self.deferred
        } else {
            &self.urgent
        };
        let sent = queue.send(queued).is_ok();
        if !sent {
            self.common.queued.fetch_sub(1, Ordering::Relaxed);
        }
        sent
    }

    /// The round trip to the furthest peer with exact rules, in nanoseconds.
    pub fn round_trip_ns(&self) -> u64 {
        self.common.round_trip_ns.load(Ordering::Relaxed)
    }

    /// This member's id among the owners; 0 until the loop has had a command or a peer's message.
    pub fn member(&self) -> u64 {
        self.common.member.load(Ordering::Relaxed)
    }

    /// The state of the exact rules, as of the loop's last periodic check.
    pub fn status(&self) -> Arc<ExactStatus> {
        self.common.status.load_full()
    }

    /// Gives the driver access to the adapter's leases.
    pub fn lend(&self, lessor: Box<dyn Lessor + Send>) {
        self.push(Queued::Lessor(lessor), false);
    }
}

/// The loop's side. It survives reloads, so grants that are held do too.
pub(crate) struct Exact {
    pub(crate) grants: Grants,
    urgent: UnboundedReceiver<Queued>,
    deferred: UnboundedReceiver<Queued>,
    /// `None` unless the adapter gives out leases.
    lessor: Option<Box<dyn Lessor + Send>>,
    common: Arc<Common>,
    /// The commands that have left the channels, in [`Exact::wait`] or in this turn, and have yet
    /// to be executed.
    taken: Vec<Queued>,
    /// `ACTIVE_NS` after the last command or message.
    active_until: Monotonic,
}

/// Creates the adapter's end and the loop's end.
pub(crate) fn pair() -> (ExactLink, Exact) {
    let (urgent_sender, urgent) = unbounded_channel();
    let (deferred_sender, deferred) = unbounded_channel();
    let common = Arc::default();
    let exact = Exact {
        grants: Grants::default(),
        urgent,
        deferred,
        lessor: None,
        common: Arc::clone(&common),
        taken: Vec::new(),
        active_until: Monotonic::ZERO,
    };
    let link = ExactLink {
        urgent: urgent_sender,
        deferred: deferred_sender,
        common,
    };
    (link, exact)
}

impl Exact {
    /// Executes the queued commands and the messages of peers, and passes the resulting rulings to
    /// the adapter.
    ///
    /// `pump` moves counts between `table` and the node. `has_peer_set` says that discovery has
    /// answered and the socket is bound, or that the member has no cluster.
    pub(crate) fn turn<T: Counters>(
        &mut self,
        table: &T,
        pump: &mut Pump,
        node: &mut Node,
        has_peer_set: bool,
        now: Now,
    ) {
        for commands in [&mut self.urgent, &mut self.deferred] {
            let queued = std::iter::from_fn(|| commands.try_recv().ok());
            self.taken.extend(queued.take(PARKED_MAX));
        }
        // A channel event comes from the connections over which members ask owners.
        if !self.taken.is_empty() || node.has_channel_events() {
            self.active_until = now.mono + ACTIVE_NS;
            self.common
                .queued
                .fetch_sub(self.taken.len(), Ordering::Relaxed);
            self.common
                .member
                .store(node.member_id(), Ordering::Relaxed);
        }
        for queued in self.taken.drain(..) {
            match queued {
                Queued::Command(command) => self.grants.submit(command),
                Queued::Lessor(lessor) => self.lessor = Some(lessor),
            }
        }
        let lessor = self.lessor.as_deref_mut().map(|lessor| lessor as _);
        // First pass leases and their releases between members. The result of a release goes back
        // to the adapter like a ruling.
        let mut all = self.grants.deliver(node, lessor, now.mono);
        all.extend(self.grants.turn(table, pump, node, has_peer_set, now));
        for (ticket, rulings) in all {
            if let Some(receiver) = self.common.on_rulings.get() {
                receiver(ticket, rulings);
            }
        }
        // The weight is the sum of the slots, and of the hits reserved for running requests, that
        // peers held when they fell silent.
        if let weight @ 1.. = self.grants.take_lost_weight() {
            tracing::warn!(
                event = "peer_slots_dropped",
                weight,
                "gossip: a silent peer's slots and reserved hits, {weight} in all, no longer \
                 count. If it has crashed, the costs of those requests are lost"
            );
        }
    }

    /// Whether commands are queued for the next turn.
    pub(crate) fn has_commands(&self) -> bool {
        self.common.queued.load(Ordering::Relaxed) > 0
    }

    /// Whether the adapter gives out leases.
    pub(crate) fn has_leases(&self) -> bool {
        self.lessor.is_some()
    }

    /// Whether requests are likely to be waiting for this member.
    pub(crate) fn is_active(&self, mono: Monotonic) -> bool {
        mono < self.active_until
    }

    /// Updates the status and the round-trip time that the adapter reads.
    pub(crate) fn publish(&self, node: &Node, now: Now) {
        let status = self.grants.status(node, now);
        self.common
            .round_trip_ns
            .store(node.channel_round_trip_ns(), Ordering::Relaxed);
        self.common.status.store(Arc::new(status));
    }

    /// Resolves when an urgent command arrives, and keeps that command for the next turn.
    pub(crate) async fn wait(&mut self) {
        let command = poll_fn(|cx| match self.urgent.poll_recv(cx) {
            Poll::Ready(Some(command)) => Poll::Ready(command),
            _ => Poll::Pending,
        });
        let command = command.await;
        self.taken.push(command);
    }
}

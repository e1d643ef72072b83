//! The state of one link: the peer at an address, its handshake, acks, status and liveness.
//!
//! Every configured address has a link. The link outlives the processes that answer there: its
//! [`Peer`] is the session that was last verified at the address.
// defines: link-1

use std::net::SocketAddr;

use gabion_rule::{ClusterTime, Monotonic, RuleIdx};
use gabion_wire::{Ack, Origin, ReplayWindow, Status};

use crate::context::Context;
use crate::differences::Differences;
use crate::frame::{Carried, Plan};
use crate::limits::{MS, SECOND, Tunables};
use crate::membership::acks::{Acked, Rx, Tx};
use crate::membership::detour::Detour;

/// A link to an address outside the peer set is dropped after this much silence, unless it is up.
pub(crate) const PROVISIONAL_LIFE_NS: u64 = 5 * SECOND;

/// Minimum time between two replies to one address.
pub(crate) const REPLY_GAP_NS: u64 = 2 * MS;

/// The state of the nonce exchange on one link. spec: link-2
#[derive(Debug, Default)]
pub(super) struct Handshake {
    /// The nonce that the peer must echo; 0 until one is drawn.
    pub(super) my_nonce: u64,
    /// The nonce in the peer's latest hello, which this member must echo.
    pub(super) peer_nonce: Option<u64>,
    /// The peer's nonce that this member last echoed.
    pub(super) echoed: Option<u64>,
    /// Whether a hello is due in reply.
    pub(super) hello_owed: bool,
    /// When the next periodic hello is due, and the wait after that, which doubles.
    pub(super) hello_due_at: Monotonic,
    pub(super) hello_wait_ns: u64,
    /// When the last hello was sent.
    pub(super) replied_at: Monotonic,
    /// The bytes received from and sent to the address while it was unverified. Replies are capped
    /// at a multiple of the first, so that a spoofed source cannot use this member to amplify
    /// traffic.
    pub(super) unproven_in: u64,
    pub(super) unproven_out: u64,
    /// Whether the next hello requests the digests of all origins.
    pub(super) ask_digests: bool,
}

impl Handshake {
    pub(super) fn new(now: Monotonic, t: &Tunables) -> Self {
        Handshake {
            hello_due_at: now,
            hello_wait_ns: t.hello_min_ns,
            ..Self::default()
        }
    }
}

/// The state of one link for relaying counts on behalf of members that cannot reach each other. The
/// members announce whom they cannot reach, and a member that reaches both ends passes the rows on.
#[derive(Debug, Default)]
pub(super) struct Relaying {
    /// Origins whose rows this member relays to the peer.
    pub(super) relay_of: Vec<Origin>,
    /// The members that the peer cannot reach, as node ids or address hashes. spec: link-12
    pub(super) unreached: Vec<u64>,
    /// When the peer announced them.
    pub(super) unreached_at: Monotonic,
    /// The last keepalive listed unreachable peers, so an empty list must follow once.
    pub(super) announced_unreached: bool,
}

impl Relaying {
    pub(super) fn includes(&self, origin: Origin) -> bool {
        self.relay_of.contains(&origin)
    }

    /// Forgets the announcements and relays of a peer that another process has replaced.
    pub(super) fn forget_peer(&mut self) {
        self.relay_of.clear();
        self.unreached.clear();
    }
}

/// Both directions of the status exchange on one link.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    /// Whether this member's status must be sent.
    pub(super) owed: bool,
    /// The peer's latest status, and the sequence number of its frame.
    pub(super) received: Option<Status>,
    pub(super) received_seq: u64,
    /// Whether the peer's frames have a revision of the wire format that sends no status.
    pub(super) is_absent: bool,
    /// The digests of the peer's lookups, which came with that status.
    pub(crate) lookups: Vec<gabion_wire::LookupDigest>,
}

impl Exchange {
    /// The peer's latest status; `None` before the first.
    pub(crate) fn peer(&self) -> Option<&Status> {
        self.received.as_ref()
    }

    pub(crate) fn is_owed(&self) -> bool {
        self.owed
    }

    pub(crate) fn resend(&mut self) {
        self.owed = true;
    }

    /// The peer's sequence numbers may start again.
    pub(crate) fn restart(&mut self) {
        self.received_seq = 0;
    }

    /// Stores a status unless a newer one has already arrived.
    pub(super) fn receive(&mut self, seq: u64, status: Status) -> bool {
        let newer = seq > self.received_seq;
        if newer {
            self.received = Some(status);
            self.received_seq = seq;
        }
        newer
    }
}

/// The verified session at an address.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) origin: Origin,
    pub(super) session: u32,
    /// It has sent its leave message.
    pub(super) has_left: bool,
    /// The sequence numbers that have arrived, for rejecting replays and for writing acks.
    pub(super) window: ReplayWindow,
    /// Its nonce when it was verified. A different nonce may mean a different process.
    pub(super) nonce: Option<u64>,
    /// When the link last came up.
    pub(super) since: Monotonic,
}

/// The latest evidence of whether a member runs at an address. A usage export uses it to tell a
/// peer that has stopped, and so has no further counts, from one that is only unreachable. The
/// derived order makes the later sign win. spec: use-15
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Presence {
    pub(crate) at: ClusterTime,
    /// True for the announcement of a stop, and false for a hello.
    pub(crate) has_stopped: bool,
}

impl Presence {
    pub(crate) fn running(cx: &Context) -> Presence {
        Presence {
            at: cx.now.cluster,
            has_stopped: false,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Link {
    /// Its index, under which the other components keep their state for it.
    pub(super) id: usize,
    pub(super) handshake: Handshake,
    pub(super) relaying: Relaying,
    /// Whether whole frames must be copied through a third member, because the direct path fails.
    /// `relaying`, in contrast, is about passing on the counts of others.
    pub(crate) detour: Detour,
    /// The peer announces that its keepalives are infrequent, because it forwards. spec: dis-9
    pub(super) sparse: bool,
    pub(super) addr: SocketAddr,
    /// Whether the address is in the peer set, rather than learnt from a hello.
    pub(super) configured: bool,
    pub(super) created_at: Monotonic,
    /// The last verified session, which is kept while the link is down.
    pub(super) peer: Option<Peer>,
    /// Whether the verified peer has been heard within the timeout, and has not left since.
    pub(super) up: bool,
    /// The peer has acknowledged a frame from this process, so it has verified this session.
    pub(super) confirmed: bool,
    /// Neither side lacks counts from before the link came up. spec: bnd-6
    pub(super) caught_up: bool,
    /// When updates were last known to pass both ways. spec: bnd-11
    pub(super) reached_at: Monotonic,
    /// This member has sent its leave message and sends nothing more.
    pub(super) left: bool,
    /// Another link leads to the same member, so this link is an unused *alias*.
    pub(super) alias_of: Option<usize>,
    /// When the last valid frame arrived.
    pub(super) last_heard_at: Monotonic,
    /// The acks that this member owes to the peer.
    pub(super) rx: Rx,
    /// The frames that await the peer's ack, the next sequence number and the round-trip time.
    pub(super) tx: Tx,
    /// When the next keepalive is due.
    pub(super) keepalive_due_at: Monotonic,
    /// The factor on keepalive timeouts; above 1 when either side forwards in a large cluster.
    /// spec: dis-9
    pub(super) slow: u64,
    pub(super) status: Exchange,
    /// How the peer's limiters differ from this member's.
    pub(super) differences: Differences,
    /// For each of this member's limiters, whether the peer enforces it too.
    pub(super) enforces: Vec<bool>,
    /// The peer's ordinal, which is kept to warn about duplicates.
    pub(super) ordinal: Option<u32>,
    pub(super) presence: Presence,
}

impl Link {
    /// A link that is down, and whose first frame has the number `seq`. The table of links sets its
    /// `id`.
    pub(crate) fn new(
        addr: SocketAddr,
        configured: bool,
        seq: u64,
        now: Monotonic,
        t: &Tunables,
    ) -> Link {
        Link {
            id: 0,
            handshake: Handshake::new(now, t),
            relaying: Relaying::default(),
            detour: Detour::default(),
            sparse: false,
            addr,
            configured,
            created_at: now,
            peer: None,
            up: false,
            confirmed: false,
            caught_up: false,
            reached_at: now,
            left: false,
            alias_of: None,
            last_heard_at: now,
            rx: Rx::default(),
            tx: Tx::new(seq),
            keepalive_due_at: now,
            slow: 1,
            differences: Differences::default(),
            enforces: Vec::new(),
            ordinal: None,
            presence: Presence::default(),
            status: Exchange::default(),
        }
    }

    pub(crate) fn id(&self) -> usize {
        self.id
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub(crate) fn is_up(&self) -> bool {
        self.up
    }

    pub(crate) fn is_configured(&self) -> bool {
        self.configured
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    pub(crate) fn is_caught_up(&self) -> bool {
        self.caught_up
    }

    /// Whether nothing has arrived for 2.5 keepalive intervals, so that two keepalives are missing.
    pub(crate) fn is_silent(&self, now: Monotonic, t: &Tunables) -> bool {
        now.nanos_since(self.last_heard_at) > t.idle_heartbeat_ns * self.slow * 5 / 2
    }

    pub(crate) fn is_alias(&self) -> bool {
        self.alias_of.is_some()
    }

    /// Whether this member has sent its own leave message. For the peer's, see
    /// [`Link::has_departed`].
    pub(crate) fn has_left(&self) -> bool {
        self.left
    }

    pub(crate) fn last_heard_at(&self) -> Monotonic {
        self.last_heard_at
    }

    pub(crate) fn presence(&self) -> Presence {
        self.presence
    }

    pub(crate) fn reached_at(&self) -> Monotonic {
        self.reached_at
    }

    pub(crate) fn slow(&self) -> u64 {
        self.slow
    }

    pub(crate) fn tx(&self) -> &Tx {
        &self.tx
    }

    pub(crate) fn rx(&self) -> &Rx {
        &self.rx
    }

    pub(crate) fn status(&self) -> &Exchange {
        &self.status
    }

    pub(crate) fn differences(&self) -> &Differences {
        &self.differences
    }

    pub(crate) fn enforces(&self, limiter: RuleIdx) -> bool {
        self.enforces.get(usize::from(limiter)) == Some(&true)
    }

    /// Whether any of the peer's limiters has arrived, since it connected or reloaded.
    ///
    /// Each listed limiter is either one that this member enforces too, or is `not_here`.
    pub(crate) fn has_listed_limiters(&self) -> bool {
        !self.enforces.is_empty() || !self.differences.not_here.is_empty()
    }

    /// Whether the peer's status says that it is handing over its counts, and is about to stop.
    pub(crate) fn is_leaving(&self) -> bool {
        self.status.peer().is_some_and(|status| status.leaving)
    }

    pub(crate) fn up_since(&self) -> Option<Monotonic> {
        self.peer.as_ref().map(|peer| peer.since)
    }

    /// Whether the peer is about to stop, or has already sent its leave message.
    pub(crate) fn has_departed(&self) -> bool {
        self.is_leaving() || self.peer.as_ref().is_some_and(|peer| peer.has_left)
    }

    /// Whether this member relays the counts of `origin` to the peer.
    pub(crate) fn relays(&self, origin: Origin) -> bool {
        self.relaying.includes(origin)
    }

    pub(crate) fn resend_status(&mut self) {
        self.status.resend();
    }

    /// Asks the peer for the digests of all origins.
    pub(crate) fn ask_for_digests(&mut self) {
        self.handshake.ask_digests = true;
        self.handshake.hello_owed = true;
    }

    /// Records that the peer lacks rows that can no longer be resent, and that only repair can
    /// deliver.
    pub(crate) fn fell_behind(&mut self) {
        self.caught_up = false;
    }

    /// Updates the link's health, once a second. `acked_until` is the time up to which the peer has
    /// all of this member's updates, or `None` if the peer is unreachable.
    ///
    /// The link is caught up once it has been up for a keepalive interval and nothing is left to
    /// repair. It must also have no frame in flight whose loss would start another comparison of
    /// digests (`relists`).
    pub(crate) fn review(&mut self, acked_until: Option<Monotonic>, repaired: bool, cx: &Context) {
        // Both directions must have worked, so the earlier of the two times counts.
        self.reached_at = acked_until.map_or(self.reached_at, |time| time.min(self.last_heard_at));
        let long = self
            .up_since()
            .is_some_and(|since| cx.now.mono >= since + cx.t.idle_heartbeat_ns);
        self.caught_up |= self.up && long && repaired && !self.tx.relists();
    }

    pub(crate) fn on_ack(&mut self, ack: &Ack, now: Monotonic) -> Acked {
        let acked = self.tx.on_ack(ack, now);
        // An ack is not `ours` if it may be meant for an earlier process at this address.
        self.confirmed |= acked.ours;
        acked
    }

    /// Records a frame that was just written. `plan` is its content, and `carried` is what must be
    /// sent again if the frame is lost.
    pub(crate) fn sent(&mut self, plan: &Plan, carried: Carried, now: Monotonic) {
        if plan.ack {
            self.rx.acked();
        }
        self.tx.sent(now, plan.wants_ack(), carried);
        self.left |= plan.leave;
    }

    /// When a hello, a keepalive, an ack or a timeout is next due.
    pub(crate) fn deadline(&self, cx: &Context) -> Monotonic {
        let now = cx.now.mono;
        let hello = &self.handshake;
        let mut soonest = Monotonic::MAX;
        if hello.hello_owed {
            soonest = now.max(hello.replied_at + REPLY_GAP_NS);
        }
        if self.wants_hello() && !cx.leaving {
            soonest = soonest.min(hello.hello_due_at);
        }
        if self.up {
            // A member that is leaving sends its last frames at once.
            let keepalive_at = if cx.leaving {
                now
            } else {
                self.keepalive_due_at
            };
            soonest = soonest
                .min(self.last_heard_at + cx.t.peer_timeout_ns * self.slow)
                .min(keepalive_at)
                .min(self.rx.deadline().unwrap_or(Monotonic::MAX))
                .min(self.tx.deadline(&cx.t).unwrap_or(Monotonic::MAX));
        } else if !self.configured {
            soonest = soonest.min(self.last_heard_at + PROVISIONAL_LIFE_NS);
        }
        soonest
    }

    /// Whether this is the link's verified session.
    pub(crate) fn is_peer(&self, node: u64, incarnation: u64, session: u32) -> bool {
        self.peer
            .as_ref()
            .is_some_and(|p| p.origin == Origin { node, incarnation } && p.session == session)
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        self.peer.as_ref().map(|peer| peer.origin)
    }

    /// The peer's node id, once verified.
    pub(crate) fn node(&self) -> Option<u64> {
        self.origin().map(|origin| origin.node)
    }

    /// The verified peer's session.
    pub(crate) fn session(&self) -> Option<u32> {
        self.peer.as_ref().map(|peer| peer.session)
    }

    /// The release number in the peer's status.
    pub(crate) fn release(&self) -> Option<u8> {
        self.status.peer().map(|status| status.release)
    }

    /// Whether the peer is older than release 0.5. Such a peer would share token buckets, slots and
    /// queues wrongly, so it counts as unreachable, and the driver reports an error. spec: link-22
    pub(crate) fn is_outdated(&self) -> bool {
        self.status.is_absent
            || self
                .release()
                .is_some_and(|release| release < gabion_wire::OLDEST_RELEASE)
    }

    /// Forgets which limiters the peer has, since it lists them again after a restart or a reload.
    pub(super) fn forget_limiters(&mut self) {
        self.differences = Differences::default();
        self.enforces = Vec::new();
    }

    /// Whether the peer has acknowledged a frame, or the link came up, within the last 2.5
    /// keepalive intervals plus the longest retransmission timeout.
    pub(crate) fn hears_us(&self, now: Monotonic, t: &Tunables) -> bool {
        let since = self
            .tx
            .acked_at
            .max(self.up_since().unwrap_or(Monotonic::ZERO));
        now.nanos_since(since) < t.idle_heartbeat_ns * self.slow * 5 / 2 + t.rto_max_ns
    }

    /// Whether to send periodic hellos: a configured peer is down or has not verified this session.
    pub(crate) fn wants_hello(&self) -> bool {
        self.configured && self.alias_of.is_none() && (!self.up || !self.confirmed)
    }
}

//! The node, which owns the components and routes inputs and outputs between them.
//!
//! Membership, replication, repair and forwarding each keep their own state, and learn of changes
//! to links through [`LinkEvent`]. None of them refers to the node.

mod allowlist;
mod bans;
mod channels;
mod commands;
mod counts;
pub(crate) mod crashes;
mod detours;
pub(crate) mod exports;
pub(crate) mod lifetime;
pub(crate) mod parcels;
mod publication;
mod receive;
pub(crate) mod reload;
mod retention;
mod retirement;
pub(crate) mod saved;
mod status;
mod timers;
mod transmit;

use gabion_rule::Monotonic;
use gabion_rule::denied::Denials;

use crate::api::{Config, Effect, Input, Note, Now};
use crate::clock::Clock;
use crate::compaction::Compactor;
use crate::context::Context;
use crate::denials::DenialLog;
use crate::flows::Flows;
use crate::forwarding::Forwarding;
use crate::membership::{LinkEvent, Membership};
use crate::node::channels::Channels;
use crate::node::exports::Stop;
use crate::node::saved::Bases;
use crate::node::timers::Timers;
use crate::registers::Registers;
use crate::repair::Repairer;
use crate::replication::Replication;
use crate::stalls::Stalls;

/// One member's replication state machine. The crate documentation shows how to drive it.
pub struct Node {
    /// What all components share: the settings, the time, the store, pending effects and
    /// statistics.
    cx: Context,
    /// The links, with their handshakes, acks and failure detection.
    membership: Membership,
    /// Decides when local counts are sent, and resends lost ones. Also transfers snapshots.
    replication: Replication,
    /// Compares digests with peers, and fetches the counts that differ.
    repair: Repairer,
    /// Optionally spreads counts through a few random peers, instead of sending them to all.
    forwarding: Forwarding,
    /// The replicated values that are not counts, such as resets, flags and bans.
    registers: Registers,
    /// The keys that this member has lately denied.
    denials: DenialLog,
    /// Denials from peers, each with its sender's member id, until they are taken.
    received_denials: Vec<(u64, Denials)>,
    /// The reliable message streams to peers, for exact limits.
    channels: Channels,
    /// Single messages to and from peers, which are not resent.
    parcels: parcels::Queues,
    /// Aligns cluster time with the peers, so that their windows begin together.
    clock: Clock,
    /// Decides when the counts of departed origins can be merged.
    compactor: Compactor,
    /// Recent hit rates of all origins, for the reported bound.
    flows: Flows,
    /// Recent pauses of the driver, for the reported bound.
    stalls: Stalls,
    timers: Timers,
    /// The configured ack delay. The one in the context is stretched to match the send rounds.
    ack_delay_ns: u64,
    /// For keys that were reset, the hits that have left the counter table but remain in this
    /// member's replicated count.
    bases: Bases,
    /// Reused buffers for the rows of a received section.
    received: counts::Batch,
    /// Whether saved counts are still being restored.
    restoring: bool,
    /// The earlier run whose hits are all in the state file that this member has loaded.
    saved_run: Option<u64>,
    /// Whether [`Node::hand_over`] has been called.
    handing_over: bool,
    /// How far this member has come in announcing its final stop.
    stop: Stop,
    /// When this node was created.
    started_at: Monotonic,
    /// When it got its limiters.
    configured_at: Monotonic,
    /// Tells peers that the limiters have changed. It is 0 at first, and then counts from 1 to 255
    /// and round again. spec: link-20
    revision: u8,
    /// The hashes of this member's lookups, which are sent with its status.
    lookups: Vec<gabion_wire::LookupDigest>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("me", &self.cx.me)
            .field("peers_up", &self.peers_up())
            .field("cells", &self.cx.cells.len())
            .finish_non_exhaustive()
    }
}

impl Node {
    /// A node without peers. Limiters beyond 65,535 are ignored. If two share a wire name, received
    /// counts go to the first. An epoch length of 0 is taken as 1 ns, a node id of 0 as 1.
    pub fn new(config: Config, now: Monotonic) -> Self {
        let membership = Membership::new(&config, now);
        let cx = Context::new(config, now);
        Node {
            membership,
            replication: Replication::new(&cx.t),
            repair: Repairer::default(),
            forwarding: Forwarding::default(),
            registers: Registers::new(cx.t.max_registers()),
            denials: DenialLog::default(),
            received_denials: Vec::new(),
            channels: Channels::default(),
            parcels: parcels::Queues::default(),
            clock: Clock::new(&cx.t, cx.limiters.shortest_epoch_ns(), cx.me.node, now),
            compactor: Compactor::default(),
            flows: Flows::default(),
            stalls: Stalls::default(),
            timers: Timers::default(),
            ack_delay_ns: cx.t.ack_delay_ns,
            bases: Bases::default(),
            received: counts::Batch::default(),
            restoring: false,
            saved_run: None,
            handing_over: false,
            stop: Stop::No,
            started_at: now,
            configured_at: now,
            lookups: Vec::new(),
            revision: 0,
            cx,
        }
    }

    /// Continues after [`Input::Leave`] under a higher session, like a restarted member but with
    /// all counts kept. The caller must pass the peer set again.
    ///
    /// Peers know a member by its address, so this is how a member changes its port. If the
    /// configured port stays in use for 2 s, the driver binds a temporary one and peers with the
    /// port's owner, which is usually the instance that it replaces. The driver retries every
    /// 50 ms. On success the member publishes its pending rows, sends its leave message,
    /// increments its session, drops its links and reconnects from the configured port.
    // defines: link-14
    pub fn rejoin(&mut self, session: u32, now: Now) {
        self.advance_to(now);
        self.membership.start_session(session, &mut self.cx);
        self.dispatch_events();
        // Origins may depart while the links are down, so peers are asked for all digests again.
        self.repair.restart_full_lists();
        self.cx.leaving = false;
        self.handing_over = false;
        self.stop = Stop::No;
    }

    /// Processes one input.
    pub fn handle(&mut self, input: Input<'_>, now: Now) {
        self.advance_to(now);
        match input {
            Input::Datagram { from, bytes } => self.on_datagram(from, bytes),
            Input::Own {
                limiter,
                key,
                epoch,
                count,
            } => self.on_own(limiter, key, epoch, count),
            Input::Peers(set) => {
                // This needs the links of the removed addresses, so it comes before `on_peers`.
                self.forget_unlisted_stops(set);
                self.membership.on_peers(set, &mut self.cx);
                self.dispatch_events();
                self.pace_acks();
                self.forwarding
                    .choose_dissemination(&mut self.membership, &mut self.cx);
            }
            Input::Leave => self.leave(),
            Input::Tick => self.on_time(),
        }
        let evicted = self.cx.cells.take_evicted();
        if evicted > 0 {
            self.cx.stats.refused_full += evicted;
            self.cx.note(Note::CellsFull);
        }
        self.cx.stats.cells = u64::from(self.cx.cells.len());
        self.cx.stats.cells_max = self.cx.stats.cells_max.max(self.cx.stats.cells);
    }

    /// Gives the node this host's wall clock, in nanoseconds of Unix time, as read at `now`. Call
    /// it about once a second. Without it, the node assumes that cluster time is correct.
    pub fn set_host_time(&mut self, host_ns: u64, now: Now) {
        if self.clock.read_host(host_ns, now) {
            self.membership.announce_status(&mut self.cx);
        }
    }

    /// The next effect, if any. Poll until `None` after each input.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.cx.outbox.poll(&mut self.cx.cells)
    }

    /// Prepares for [`crate::Input::Leave`]: publishes what is pending and sends the counts of
    /// departed origins to the newest peer, which is likely to stay longest. Keep driving the node
    /// until [`Node::has_handed_over`].
    pub fn hand_over(&mut self, now: Now) {
        self.advance_to(now);
        self.handing_over = true;
        self.membership.announce_status(&mut self.cx);
        // Orphans are limiters that no remaining peer has. Their counts exist only here.
        let has_orphans = self.retain_orphans();
        self.begin_hand_over(has_orphans);
    }

    /// Starts the hand-over. With `everything`, all counts are sent, and not only those of departed
    /// origins.
    fn begin_hand_over(&mut self, everything: bool) {
        self.replication.begin_hand_over(
            everything,
            &mut self.forwarding,
            &self.membership,
            &mut self.cx,
        );
    }

    /// Updates the node's time, recording any stall since the last call.
    fn advance_to(&mut self, now: Now) {
        self.stalls.observe(self.cx.now.mono, now.mono, &self.cx.t);
        self.cx.now = now;
    }

    /// Stretches the ack delay when the rounds in which counts are sent are far apart, as in a
    /// large cluster, so that acks are piggybacked on the next round instead of needing their own
    /// frames. An ack then waits up to 1.25 rounds, and at most 250 ms. spec: link-7, rep-3
    fn pace_acks(&mut self) {
        let floor_ns = Replication::floor_ns(&self.forwarding, &self.cx);
        let next_round_ns = (floor_ns.saturating_mul(5) / 4).min(self.cx.t.rto_max_ns / 4);
        self.cx.t.ack_delay_ns = self.ack_delay_ns.max(next_round_ns);
    }

    /// Handles [`Input::Leave`] by publishing all pending rows.
    fn leave(&mut self) {
        self.cx.leaving = true;
        self.cx.due.invalidate();
        self.replication
            .publish_all(&mut self.forwarding, &mut self.cx);
    }

    /// Passes link events on to the other components.
    fn dispatch_events(&mut self) {
        let now = self.cx.now.mono;
        while let Some((link_id, event)) = self.membership.poll_event() {
            self.replication
                .on_link_event(link_id, &event, &self.membership);
            self.forwarding.on_link_event(link_id, &event);
            self.repair
                .on_link_event(link_id, &event, self.forwarding.is_active(), &mut self.cx);
            match event {
                LinkEvent::Proven { old, new } => {
                    // A successor at the same address shows that the old process has exited, so its
                    // counts may be compacted soon.
                    if let Some(old) = old {
                        self.compactor.note_exit(old.incarnation, now);
                    }
                    self.compactor.note_alive(new.incarnation, now);
                }
                LinkEvent::Up(_) => {
                    // The new peer may have exact rules, or counts that this member lacks.
                    self.review_channel(link_id);
                    self.pace_acks();
                    self.replication
                        .choose_snapshot_source(&mut self.membership, &mut self.cx);
                    self.repair
                        .request_full_list(&mut self.membership, &mut self.cx);
                }
                LinkEvent::Down { node, restarts, .. } => {
                    // `restarts` means that the peer's session has come back with a new handshake
                    // nonce. That is usually the same process, so the channel stays. If not, the
                    // channel times out.
                    if !restarts {
                        self.close_channel(link_id);
                    }
                    self.clock.forget(node);
                    self.pace_acks();
                    self.replication
                        .choose_snapshot_source(&mut self.membership, &mut self.cx);
                }
                LinkEvent::TimedOut(lost) => {
                    self.on_lost(link_id, &lost);
                    // Upkeep, which otherwise runs once a second, announces the peer as
                    // unreachable. Another member then relays this member's counts to the peer at
                    // once.
                    if self.membership.became_unreached(link_id) {
                        self.timers.run_upkeep_at(now);
                    }
                    self.touch(link_id);
                }
                _ => {}
            }
        }
    }
}

//! The node: composes the components, and routes inputs and outputs between them.

use std::cmp::Ordering;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{KeyRing, Origin};

use crate::api::{Config, Effect, Input, LimiterSpec, Note, Now, PeerView};
use crate::clock::Clock;
use crate::compaction::Compactor;
use crate::deadline::Timers;
use crate::flows::Flows;
use crate::forwarding::Spreader;
use crate::limiters::Limiters;
use crate::limits::{Tunables, FUTURE_EPOCHS_MAX};
use crate::membership::due::Due;
use crate::membership::flood::Flood;
use crate::membership::link::Link;
use crate::membership::relay::Relays;
use crate::membership::status::Legacy;
use crate::membership::Links;
use crate::outbox::Outbox;
use crate::registers::Registers;
use crate::repair::{Announcer, Repairs};
use crate::replication::catch_up::CatchUp;
use crate::replication::emit::Emitter;
use crate::replication::log::DirtyLog;
use crate::slot::Slot;
use crate::stalls::Stalls;
use crate::stats::NodeStats;
use crate::store::{Cells, Refused};

/// The one protocol machine of a member.
pub struct Node {
    pub(crate) me: Origin,
    pub(crate) session: u32,
    pub(crate) cluster: u32,
    pub(crate) keys: Option<KeyRing>,
    pub(crate) limiters: Limiters,
    /// Which part of strict rules this member has. spec: pace-6
    pub(crate) place: Option<u32>,
    pub(crate) t: Tunables,
    /// The ack delay as configured; the one of `t` follows the rounds.
    pub(crate) ack_delay_ns: u64,
    pub(crate) cells: Cells,
    pub(crate) log: DirtyLog,
    pub(crate) emit: Emitter,
    /// When the driver stood still.
    pub(crate) stalls: Stalls,
    /// How fast hits are admitted, here and elsewhere.
    pub(crate) flows: Flows,
    /// Members that share an error budget, this one included.
    pub(crate) members: u64,
    pub(crate) registers: Registers,
    pub(crate) spread: Spreader,
    pub(crate) links: Links,
    pub(crate) relays: Relays,
    pub(crate) outbox: Outbox,
    /// When each link is due, so that a crowd of idle links costs little.
    pub(crate) due: Due,
    pub(crate) flood: Flood,
    pub(crate) clock: Clock,
    pub(crate) catch_up: CatchUp,
    pub(crate) legacy: Legacy,
    /// Of the secret that counter keys are hashed with; 0 when unknown.
    pub(crate) key_fingerprint: u32,
    pub(crate) repairs: Repairs,
    pub(crate) announcer: Announcer,
    /// One last frame per peer, then nothing.
    pub(crate) leaving: bool,
    pub(crate) timers: Timers,
    pub(crate) compactor: Compactor,
    pub(crate) restoring: bool,
    pub(crate) stats: NodeStats,
    pub(crate) now: Now,
}

/// Where this process starts its numbers: elsewhere than its predecessors at the same address, so
/// that an ack meant for them is not taken for one of ours. spec: link-3
fn first_number(incarnation: u64, session: u32) -> u64 {
    let mixed = (incarnation ^ u64::from(session)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed >> 40
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("me", &self.me)
            .field("session", &self.session)
            .field("peers_up", &self.peers_up())
            .field("cells", &self.cells.len())
            .finish_non_exhaustive()
    }
}

/// Whether an epoch of a limiter is too far ahead to be accepted at `now`. spec: time-5
pub(crate) fn is_future(spec: &LimiterSpec, epoch: u64, t: &Tunables, now: Now) -> bool {
    let numbered = |slot: Slot| (slot.start_ns / slot.width_ns, slot.width_ns);
    let (epoch, epoch_ns) = Slot::of(epoch).map_or((epoch, spec.epoch_ns), numbered);
    let ahead = t.max_skew_ns.div_ceil(epoch_ns).min(FUTURE_EPOCHS_MAX);
    epoch > (now.cluster_ns / epoch_ns).saturating_add(ahead)
}

impl Node {
    /// A node without peers. Limiters beyond 65,535 are ignored, and so is one with the
    /// wire name of an earlier one; an epoch length of 0 is taken as 1 ns, a node id of 0 as 1.
    pub fn new(config: Config, now_ns: u64) -> Self {
        let (incarnation, session) = (config.incarnation, config.session);
        let (limiters, tunables) = (Limiters::new(config.limiters), config.tunables);
        let smallest = limiters.shortest_epoch_ns();
        Node {
            me: Origin {
                node: config.node.max(1),
                incarnation,
            },
            session,
            cluster: config.cluster,
            keys: config.keys,
            place: None,
            cells: Cells::new(&tunables, &limiters),
            log: DirtyLog::new(tunables.dirty_log_entries),
            emit: Emitter::new(),
            stalls: Stalls::default(),
            flows: Flows::default(),
            members: 1,
            registers: Registers::default(),
            spread: Spreader::default(),
            links: Links::new(first_number(incarnation, session)),
            relays: Relays::default(),
            outbox: Outbox::new(tunables.max_cells),
            due: Due::default(),
            flood: Flood::new(tunables.unproven_replies_per_second, now_ns),
            clock: Clock::new(&tunables, smallest, config.node.max(1), now_ns),
            catch_up: CatchUp::default(),
            key_fingerprint: 0,
            legacy: Legacy::default(),
            repairs: Repairs::default(),
            announcer: Announcer::default(),
            leaving: false,
            timers: Timers::default(),
            compactor: Compactor::default(),
            restoring: false,
            stats: NodeStats::default(),
            now: Now {
                mono_ns: now_ns,
                cluster_ns: now_ns,
            },
            limiters,
            ack_delay_ns: tunables.ack_delay_ns,
            t: tunables,
        }
    }

    /// Goes on under a higher session and from another address, as a restarted member does, but
    /// with all counts kept. The peer set is to be given again. For after [`Input::Leave`].
    // spec: link-14
    pub fn rejoin(&mut self, session: u32, now: Now) {
        self.told(now);
        for at in 0..self.links.len() {
            self.remove_link(at);
        }
        self.session = session;
        self.links
            .reserve_seq(first_number(self.me.incarnation, session));
        self.repairs.restart_full_lists();
        self.leaving = false;
    }

    /// Takes one input.
    pub fn handle(&mut self, input: Input<'_>, now: Now) {
        self.told(now);
        match input {
            Input::Datagram { from, bytes } => self.on_datagram(from, bytes),
            Input::Own {
                limiter,
                key,
                epoch,
                count,
            } => self.on_own(limiter, key, epoch, count),
            Input::Peers(set) => self.on_peers(set),
            Input::Leave => self.leave(),
            Input::Tick => self.on_time(),
        }
        let evicted = self.cells.take_evicted();
        if evicted > 0 {
            self.stats.refused_full += evicted;
            self.note(Note::CellsFull);
        }
        self.stats.cells = u64::from(self.cells.len());
        self.stats.cells_max = self.stats.cells_max.max(self.stats.cells);
    }

    /// Gives the node this host's wall clock, in nanoseconds of Unix time, as read at `now`. Call
    /// it about once a second. A node that is never told takes cluster time to be right.
    pub fn set_host_time(&mut self, host_ns: u64, now: Now) {
        if self.clock.read_host(host_ns, now) {
            self.announce_status();
        }
    }

    /// The next consequence, if any. Poll until `None` after each input.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.outbox.poll(&mut self.cells)
    }

    /// Sum over all origins but this incarnation; 0 when nothing is known.
    pub fn remote_total(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u64 {
        self.cell_of(limiter, key, epoch)
            .map_or(0, |id| self.cells.remote_total(id))
    }

    /// What this incarnation was told by [`Input::Own`] (or by a peer that kept it); 0 when
    /// unknown.
    pub fn own_count(&self, limiter: RuleIdx, key: Key, epoch: u64) -> u32 {
        self.cell_of(limiter, key, epoch)
            .map_or(0, |id| self.cells.cell(id).own)
    }

    fn cell_of(&self, limiter: RuleIdx, key: Key, epoch: u64) -> Option<u32> {
        self.cells.find(self.cells.shelf_at(limiter, epoch)?, key)
    }

    /// Every link, configured or not, for operators.
    pub fn peers(&self) -> impl Iterator<Item = PeerView> + '_ {
        let now = self.now.mono_ns;
        self.links
            .iter()
            .filter(|l| l.alias_of.is_none())
            .map(move |l| PeerView {
                addr: l.addr,
                identity: l.origin().map(|o| (o.node, o.incarnation)),
                up: l.up,
                configured: l.configured,
                hears_us: l.up && l.hears_us(now, &self.t),
                rtt_ns: l.tx.srtt_ns,
                offset_ns: l
                    .origin()
                    .and_then(|o| self.clock.peer(o.node))
                    .map(|(o, _)| o),
                silent_ns: now.saturating_sub(l.last_in_ns),
                staleness_ns: self.staleness_ns(l),
                in_flight: l.tx.in_flight(),
                backlog: self.log.head().saturating_sub(l.cursor),
                differences: l.differences.clone(),
            })
    }

    /// How many links [`Node::peers`] would show.
    pub fn peer_count(&self) -> usize {
        self.links.iter().filter(|l| l.alias_of.is_none()).count()
    }

    pub(crate) fn staleness_ns(&self, link: &Link) -> u64 {
        match link.up {
            true => self.unacknowledged_ns(link, self.now.mono_ns),
            false => 0,
        }
    }

    /// Counters since start.
    pub fn stats(&self) -> &NodeStats {
        &self.stats
    }

    /// Peers proven and heard within the time-out.
    pub fn peers_up(&self) -> usize {
        self.links
            .iter()
            .filter(|l| l.up && l.alias_of.is_none())
            .count()
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        self.stats.effects_dropped += u64::from(!self.outbox.push(effect));
    }

    pub(crate) fn note(&mut self, note: Note) {
        self.stats.effects_dropped += u64::from(!self.outbox.note(note, self.now.mono_ns));
    }

    /// A remote count of a cell rose: its total is told once, when polled.
    pub(crate) fn tell(&mut self, id: u32) {
        self.outbox.total_rose(&mut self.cells, id);
    }

    pub(crate) fn refused(&mut self, why: Refused, origin: Option<Origin>) {
        match why {
            Refused::Full => {
                self.stats.refused_full += 1;
                self.note(Note::CellsFull);
            }
            Refused::OriginShare => {
                self.stats.refused_origin_share += 1;
                if let Some(o) = origin {
                    self.note(Note::OriginShareFull { node: o.node });
                }
            }
            Refused::Origins => self.stats.refused_origins += 1,
            Refused::Shelves => self.stats.refused_shelves += 1,
        }
    }

    /// Whether an epoch is before, among or after those that are accepted now. spec: time-5
    pub(crate) fn place_epoch(&self, limiter: RuleIdx, epoch: u64) -> Option<Ordering> {
        let spec = self.limiters.get(usize::from(limiter))?;
        let unnamed = self.limiters.wire_name(limiter, epoch).is_none();
        Some(if unnamed || is_future(spec, epoch, &self.t, self.now) {
            Ordering::Greater
        } else if self.cells.deadlines_ns(limiter, epoch).1 <= self.now.cluster_ns {
            Ordering::Less
        } else {
            Ordering::Equal
        })
    }

    /// Does a shelf live long enough to be worth a digest? spec: rep-6
    pub(crate) fn is_lasting(&self, limiter: RuleIdx, epoch: u64) -> bool {
        if usize::from(limiter) >= self.limiters.len() {
            return false;
        }
        let (end, _) = self.cells.deadlines_ns(limiter, epoch);
        end > self.now.cluster_ns.saturating_add(self.t.idle_heartbeat_ns)
    }
}

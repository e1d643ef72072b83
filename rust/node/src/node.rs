//! The node: its state, its inputs and outputs. Behaviour is in the files beside this one.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{Digest, KeyRing, Origin};

use crate::api::{Config, Effect, Input, LimiterSpec, Now, PeerView};
use crate::catch_up::CatchUp;
use crate::cells::{Cells, Refused};
use crate::clock::Clock;
use crate::due::Due;
use crate::emit::Emitter;
use crate::flood::Flood;
use crate::flows::Flows;
use crate::limits::{Tunables, FUTURE_EPOCHS_MAX, MAX_EFFECTS, MAX_LIMITERS, SECOND};
use crate::link::Link;
use crate::log::DirtyLog;
use crate::marks::Marks;
use crate::notes::Notes;
use crate::registers::Registers;
use crate::repair::Repair;
use crate::slot::Slot;
use crate::spread::Spreader;
use crate::stalls::Stalls;
use crate::stats::NodeStats;
use crate::status::Legacy;

/// Room for totals that wait to be polled is given back beyond this, entries.
const TOLD_KEPT: usize = 1 << 14;

/// The one protocol machine of a member.
pub struct Node {
    pub(crate) me: Origin,
    pub(crate) session: u32,
    pub(crate) cluster: u32,
    pub(crate) keys: Option<KeyRing>,
    pub(crate) limiters: Vec<LimiterSpec>,
    pub(crate) shortest_epoch_ns: u64,
    /// Which part of strict rules this member has. spec: pace-6
    pub(crate) place: Option<u32>,
    pub(crate) by_short: BTreeMap<u64, RuleIdx>,
    /// Wire name, width and rate of the slots of replayed token buckets.
    pub(crate) bucket_names: BTreeMap<RuleIdx, (u64, Slot)>,
    pub(crate) t: Tunables,
    /// The ack delay as configured; the one of `t` follows the rounds.
    pub(crate) ack_delay_ns: u64,
    pub(crate) cells: Cells,
    pub(crate) log: DirtyLog,
    pub(crate) emit: Emitter,
    /// When places of the log were given out.
    pub(crate) marks: Marks,
    /// When the driver stood still.
    pub(crate) stalls: Stalls,
    /// How fast hits are admitted, here and elsewhere.
    pub(crate) flows: Flows,
    /// Members that share an error budget, this one included.
    pub(crate) members: u64,
    pub(crate) registers: Registers,
    pub(crate) spread: Spreader,
    /// Boxed: a link is taken out while its frame is written.
    pub(crate) links: Vec<Option<Box<Link>>>,
    /// When each link is due, so that a crowd of idle links costs little. `stale` = look at all.
    pub(crate) due: Due,
    pub(crate) stale: bool,
    pub(crate) by_addr: BTreeMap<SocketAddr, usize>,
    pub(crate) flood: Flood,
    pub(crate) by_identity: BTreeMap<(Origin, u32), usize>,
    /// Next link to be asked for a frame.
    pub(crate) turn: usize,
    /// Largest sequence number used on any link: new links start above it. spec: link-3
    pub(crate) seq_max: u64,
    pub(crate) clock: Clock,
    pub(crate) catch_up: CatchUp,
    pub(crate) legacy: Legacy,
    /// Of the secret that counter keys are hashed with; 0 when unknown.
    pub(crate) key_fingerprint: u32,
    pub(crate) repairs: Vec<Repair>,
    /// Walk over the digests of origins that are gone. spec: rep-10
    pub(crate) foreign_turn: (Option<(u16, u64)>, usize),
    /// Peers that were asked for digests of other origins since this member started, or was last
    /// without any peer.
    pub(crate) asked_peers: u32,
    pub(crate) asked_ns: u64,
    pub(crate) reply_tokens: (u64, u64),
    pub(crate) expire_next_ns: u64,
    /// Cluster time less monotonic time when epochs were last looked at.
    pub(crate) clock_base: u64,
    pub(crate) giving_back: bool,
    /// One last frame per peer, then nothing.
    pub(crate) leaving: bool,
    /// This heartbeat's digest of an origin that is gone, and until when it is the one.
    pub(crate) foreign_now: (Option<Digest>, u64),
    pub(crate) upkeep_next_ns: u64,
    /// Some link is relayed to. spec: link-12
    pub(crate) relaying: bool,
    /// Whom this member does not reach, as of the last upkeep. spec: link-12
    pub(crate) unreached_now: Vec<u64>,
    effects: VecDeque<Effect>,
    /// Cells whose new total waits to be polled; each is in it once.
    told: VecDeque<u32>,
    pub(crate) notes: Notes,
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

/// Brings the limiters into their bounds and finds the first of each wire name.
fn name_limiters(limiters: &mut [LimiterSpec]) -> BTreeMap<u64, RuleIdx> {
    let mut by_short = BTreeMap::new();
    for (i, spec) in limiters.iter_mut().enumerate() {
        spec.epoch_ns = spec.epoch_ns.max(1);
        spec.live_epochs = spec.live_epochs.max(1);
        by_short
            .entry(spec.short)
            .or_insert(RuleIdx::try_from(i).unwrap_or(RuleIdx::MAX));
    }
    by_short
}

/// Whether an epoch of a limiter is too far ahead to be accepted at `now`. spec: time-5
pub(crate) fn is_future(spec: &LimiterSpec, epoch: u64, t: &Tunables, now: Now) -> bool {
    let numbered = |slot: Slot| (slot.start_ns / slot.width_ns, slot.width_ns);
    let (epoch, epoch_ns) = Slot::of(epoch).map_or((epoch, spec.epoch_ns), numbered);
    let ahead = t.max_skew_ns.div_ceil(epoch_ns).min(FUTURE_EPOCHS_MAX);
    epoch > (now.cluster_ns / epoch_ns).saturating_add(ahead)
}

impl Node {
    /// A node without peers. Limiters beyond [`MAX_LIMITERS`] are ignored, and so is one with the
    /// wire name of an earlier one; an epoch length of 0 is taken as 1 ns, a node id of 0 as 1.
    pub fn new(config: Config, now_ns: u64) -> Self {
        let (incarnation, session) = (config.incarnation, config.session);
        let (mut limiters, tunables) = (config.limiters, config.tunables);
        limiters.truncate(MAX_LIMITERS);
        let by_short = name_limiters(&mut limiters);
        let smallest = limiters.iter().map(|l| l.epoch_ns).min().unwrap_or(SECOND);
        Node {
            me: Origin {
                node: config.node.max(1),
                incarnation,
            },
            session,
            cluster: config.cluster,
            keys: config.keys,
            by_short,
            bucket_names: BTreeMap::new(),
            shortest_epoch_ns: smallest,
            place: None,
            cells: Cells::new(&tunables, &limiters),
            log: DirtyLog::new(tunables.dirty_log_entries),
            emit: Emitter::new(),
            marks: Marks::default(),
            stalls: Stalls::default(),
            flows: Flows::default(),
            members: 1,
            registers: Registers::default(),
            spread: Spreader::default(),
            links: Vec::new(),
            due: Due::default(),
            stale: false,
            by_addr: BTreeMap::new(),
            flood: Flood::new(),
            by_identity: BTreeMap::new(),
            turn: 0,
            seq_max: first_number(incarnation, session),
            clock: Clock::new(&tunables, smallest, config.node.max(1), now_ns),
            catch_up: CatchUp::default(),
            key_fingerprint: 0,
            legacy: Legacy::default(),
            repairs: Vec::new(),
            foreign_turn: (None, 0),
            asked_peers: 0,
            asked_ns: 0,
            reply_tokens: (tunables.unproven_replies_per_second, now_ns),
            expire_next_ns: now_ns,
            clock_base: 0,
            giving_back: false,
            leaving: false,
            foreign_now: (None, 0),
            upkeep_next_ns: now_ns,
            relaying: false,
            unreached_now: Vec::new(),
            effects: VecDeque::new(),
            told: VecDeque::new(),
            notes: Notes::default(),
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
        self.seq_max = self.seq_max.max(first_number(self.me.incarnation, session));
        self.asked_peers = 0;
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
            self.note(crate::api::Note::CellsFull);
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

    pub(crate) fn has_unpolled_totals(&self) -> bool {
        !self.told.is_empty()
    }

    /// The next consequence, if any. Poll until `None` after each input.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        if let Some(effect) = self.effects.pop_front() {
            return Some(effect);
        }
        if self.told.is_empty() && self.told.capacity() > TOLD_KEPT {
            self.told.shrink_to(TOLD_KEPT);
        }
        while let Some(id) = self.told.pop_front() {
            self.cells.clear_flag(id, crate::cells::TOLD);
            let Some(shelf) = self.cells.shelf_of(id) else {
                continue;
            };
            let Some(s) = self.cells.shelf(shelf) else {
                continue;
            };
            let (limiter, epoch, total) = (s.limiter, s.epoch, self.cells.remote_total(id));
            if total > 0 {
                let key = self.cells.cell(id).key();
                return Some(Effect::RemoteTotal {
                    limiter,
                    key,
                    epoch,
                    total,
                });
            }
        }
        None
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
        self.each_link()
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
        self.each_link().filter(|l| l.alias_of.is_none()).count()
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
        self.each_link()
            .filter(|l| l.up && l.alias_of.is_none())
            .count()
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        if self.effects.len() >= MAX_EFFECTS {
            self.stats.effects_dropped += 1;
        } else {
            self.effects.push_back(effect);
        }
    }

    /// A remote count of a cell rose: its total is told once, when polled.
    pub(crate) fn tell(&mut self, id: u32) {
        if !self.cells.cell(id).has(crate::cells::TOLD) {
            self.cells.set_flag(id, crate::cells::TOLD);
            // Evicted cells leave their ids behind, and reuse would queue those again.
            let cells = self.t.max_cells as usize;
            if self.told.len() == self.told.capacity() && self.told.len() >= cells {
                let mut ids = Vec::from(std::mem::take(&mut self.told));
                ids.sort_unstable();
                ids.dedup();
                ids.reserve_exact(cells / 4);
                self.told = ids.into();
            }
            self.told.push_back(id);
        }
    }

    pub(crate) fn refused(&mut self, why: Refused, origin: Option<Origin>) {
        match why {
            Refused::Full => {
                self.stats.refused_full += 1;
                self.note(crate::api::Note::CellsFull);
            }
            Refused::OriginShare => {
                self.stats.refused_origin_share += 1;
                if let Some(o) = origin {
                    self.note(crate::api::Note::OriginShareFull { node: o.node });
                }
            }
            Refused::Origins => self.stats.refused_origins += 1,
            Refused::Shelves => self.stats.refused_shelves += 1,
        }
    }

    /// Whether an epoch is before, among or after those that are accepted now. spec: time-5
    pub(crate) fn place_epoch(&self, limiter: RuleIdx, epoch: u64) -> Option<Ordering> {
        let spec = self.limiters.get(usize::from(limiter))?;
        let unnamed = self.wire_name(limiter, epoch).is_none();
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

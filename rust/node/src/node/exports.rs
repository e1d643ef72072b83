//! What an export of usage needs from the node: lost counts, the peers whose counts are here,
//! customers' names, and stops. An export is for billing, so it must be complete or say what it
//! lacks. spec: use-4 to use-6, use-8
//!
//! A peer that is down leaves no gap if it handed over all its counts first. A leave message does
//! not show such a stop: nginx also sends one at each reload, and a member sends one when its
//! hand-over has timed out. So the member that stops announces the fact in its status. Its peers
//! write the stop into a register for its address, which reaches later members too. Whoever hears a
//! hello from that address overwrites the register. spec: use-15
//!
//! A member that forwards announces no stop, and nginx announces a stop only after `QUIT`, once its
//! other workers have ended. Members that list the address renew the register. A start does not
//! load it from the state file, because no member may have been listening meanwhile.

use std::net::SocketAddr;
use std::sync::Arc;

use gabion_admit::period::Priority;
use gabion_rule::limits::MAX_WINDOW_NS;
use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_wire::FormerKey;

use crate::api::{Count, Input, Now};
use crate::limits::SECOND;
use crate::membership::address::{address_hash, canonical};
use crate::membership::link::{Link, Presence};
use crate::node::Node;
use crate::registers::{Merged, NameSource};
use crate::replication::transfer::is_responsive;

/// The key under which a member counts that it has lost hits. The count is replicated like any
/// other, is saved even if the store has no room for it, and expires with its epoch.
pub const LOSS_MARK: Key = Key {
    a: 0,
    b: 0x6c6f_7373_6573,
};

/// Whether a member has a peer's counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceStanding {
    /// It has all that the peer had published by its last frame.
    Current,
    /// The peer is older than release 0.5.
    EarlierRelease,
    /// The link is up, and counts are still arriving.
    CatchingUp,
    /// It has all of them: the peer has handed them over and stopped. spec: use-15
    Stopped,
    /// The link is down or silent.
    Unreachable,
    /// The peer counts under another secret.
    OtherSecret,
}

/// A peer, as a source of counts.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// Its address.
    pub addr: SocketAddr,
    /// Its node id, once verified.
    pub node: Option<u64>,
    /// Whether this member has its counts.
    pub standing: SourceStanding,
    /// Whether discovery lists it.
    pub is_listed: bool,
    /// Whether its link is up.
    pub is_up: bool,
    /// The time since its last frame.
    pub silent_ns: u64,
}

/// The furthest expiry that is accepted for a peer's former key, in seconds from now. No honest
/// member keeps one for longer.
pub(super) const KEPT_MAX_S: u64 = 3 * (MAX_WINDOW_NS / SECOND);

/// The registers of stops reuse the format of former keys, with this value in place of a lookup's
/// name.
pub const STOPS: u64 = u64::from_be_bytes(*b"stopped ");
/// The register of a stop lasts this long. Members that list its address renew it half-way.
const KEPT_S: u64 = 600;

/// How far this member's own stop has come. It stays `No` if the stop cannot be announced.
pub(super) enum Stop {
    No,
    /// The counts are on their way. `lagging` has the links that were not caught up, and therefore
    /// get a full copy of this member's counts and those of departed members.
    HandingOver {
        lagging: Vec<usize>,
    },
    /// Every peer that is up has the counts, and the status says that this member has stopped.
    Announced,
}

/// The id of an address's register: its 64-bit hash, in the form of a counter key.
fn id_of(addr: SocketAddr) -> Key {
    let hash = address_hash(addr);
    Key::new(hash, hash >> 48)
}

/// The inverse of [`Node::register_of`].
fn presence_in(register: &FormerKey) -> Option<Presence> {
    let (at, rest) = register.sealed.split_first_chunk()?;
    Some(Presence {
        at: ClusterTime::from_nanos(u64::from_be_bytes(*at)),
        has_stopped: rest.first() == Some(&1),
    })
}

impl Node {
    /// Sets which counts a full store keeps.
    pub fn set_priority(&mut self, limiter: RuleIdx, priority: Priority) {
        self.cx.cells.set_priority(limiter, priority);
    }

    /// The next limiter and epoch that has lost counts for lack of capacity.
    pub fn take_lost_epoch(&mut self) -> Option<(RuleIdx, u64)> {
        self.cx.cells.take_lost_epoch()
    }

    /// Counts the [`LOSS_MARK`] in an epoch.
    pub fn mark_loss(&mut self, limiter: RuleIdx, epoch: u64, now: Now) {
        if usize::from(limiter) >= self.cx.limiters.len() {
            return;
        }
        self.cx.cells.keep_loss_mark(limiter, epoch);
        let mark = Input::Own {
            limiter,
            key: LOSS_MARK,
            epoch,
            count: 1,
        };
        self.handle(mark, now);
    }

    /// The loss marks, as counts to be saved.
    pub(super) fn saved_loss_marks(&self) -> impl Iterator<Item = Count> + '_ {
        self.cx.cells.loss_marks().filter_map(|(limiter, epoch)| {
            Some(Count {
                limiter: self.cx.limiters.wire_name(limiter, epoch)?,
                epoch,
                origin: self.cx.me,
                key: LOSS_MARK,
                value: 1,
            })
        })
    }

    /// Every peer, with whether this member has its counts.
    pub fn sources(&self, now: Now) -> impl Iterator<Item = Source> + '_ {
        let links = self.membership.links().primary();
        links.map(move |link| Source {
            addr: link.addr(),
            node: link.node(),
            standing: self.standing_of(link, now),
            is_listed: link.is_configured(),
            is_up: link.is_up(),
            silent_ns: now.mono.nanos_since(link.last_heard_at()),
        })
    }

    fn standing_of(&self, link: &Link, now: Now) -> SourceStanding {
        let is_away = !link.is_up() || link.is_silent(now.mono, &self.cx.t);
        if is_away && self.presence_at(link).has_stopped {
            SourceStanding::Stopped
        } else if is_away {
            SourceStanding::Unreachable
        } else if self.membership.has_other_secret(link) {
            SourceStanding::OtherSecret
        } else if link.is_outdated() {
            SourceStanding::EarlierRelease
        } else if !link.is_caught_up() || self.replication.is_catching_up() {
            SourceStanding::CatchingUp
        } else {
            SourceStanding::Current
        }
    }

    /// Sets the store from which customers' names are sent. Returns whether it is the first store,
    /// in which case the caller must publish the names that it already has.
    pub fn set_name_source(&mut self, source: Arc<dyn NameSource>) -> bool {
        self.registers.names.source.replace(source).is_none()
    }

    /// Sends the names at these indexes of the store to every peer.
    pub fn publish_names(&mut self, indexes: &[u32]) {
        if !indexes.is_empty() {
            self.registers.log_names(indexes);
            self.merged(Merged::Newer);
        }
    }

    /// Keeps names from a state file, in their *sealed* (encrypted) wire form, for
    /// [`Node::take_names`].
    pub fn load_names(&mut self, sealed: Vec<Vec<u8>>) {
        self.registers.names.waiting.extend(sealed);
    }

    /// The sealed names that have arrived since the last call.
    pub fn take_names(&mut self) -> Vec<Vec<u8>> {
        self.registers.names.take()
    }

    /// What a state file must keep: the sealed names that nobody has taken, and the store.
    pub fn names_to_save(&self) -> (Vec<Vec<u8>>, Option<Arc<dyn NameSource>>) {
        let names = &self.registers.names;
        (names.waiting.clone(), names.source.clone())
    }

    /// Merges former keys that this member has found or saved. Their expiry is not checked against
    /// the clock, because the node may not know the time yet.
    pub fn merge_former_keys(&mut self, entries: Vec<FormerKey>) {
        let now_s = self.cx.now.cluster.as_secs();
        for entry in entries {
            if entry.left_s <= entry.until_s {
                match self.registers.merge_former(entry, now_s) {
                    // The driver logs these, since `Note::RegistersFull` names another cause.
                    Merged::Refused => self.cx.stats.refused_registers += 1,
                    merged => self.merged(merged),
                }
            }
        }
    }

    /// The former key with this id.
    pub fn former_key(&self, id: Key) -> Option<&FormerKey> {
        self.registers.former().get(id)
    }

    /// All former keys.
    pub fn former_keys(&self) -> impl Iterator<Item = &FormerKey> {
        self.registers.former().all()
    }

    /// A number that rises when a former key is added or replaced.
    pub fn former_keys_revision(&self) -> u64 {
        self.registers.former().revision
    }

    /// How often there was no space for a former key.
    pub fn former_key_refusals(&self) -> u64 {
        self.registers.former().refusals
    }

    /// Merges a peer's former keys, except for those with an implausibly late expiry.
    pub(super) fn on_former(&mut self, link_id: usize, mut entries: Vec<FormerKey>) {
        let latest_s = self.cx.now.cluster.as_secs() + KEPT_MAX_S;
        entries.retain(|entry| entry.until_s <= latest_s);
        self.merge_without_echo(link_id, |node| node.merge_former_keys(entries));
    }

    /// As [`Node::hand_over`], for a member that will count no more hits.
    pub fn hand_over_for_good(&mut self, now: Now) {
        self.hand_over(now);
        // A member that forwards sends its counts to a few random peers only. No ack then shows
        // that all peers have them, so it announces no stop.
        if !self.forwarding.is_active() {
            let lagging = self
                .replication
                .hand_over_to_lagging(&self.membership, &mut self.cx);
            self.stop = Stop::HandingOver { lagging };
        }
    }

    /// Announces the stop if [`Node::hand_over_for_good`] has reached every peer that is up. Keep
    /// driving the node until [`Node::has_handed_over`] again.
    pub fn announce_stop(&mut self) {
        let Stop::HandingOver { lagging } = &self.stop else {
            return;
        };
        let misses_peer = self.membership.links().iter().any(|link| {
            let is_reached = is_responsive(link, &self.cx)
                && self.membership.can_share(link, &self.cx)
                && (link.is_caught_up() || lagging.contains(&link.id()));
            link.is_up() && !is_reached
        });
        // Counts may also be missing while saved ones are still being restored, or if peers have
        // retired this member as departed, and so no longer add up its counts.
        if !misses_peer && self.has_handed_over() && !self.restoring && !self.is_retired() {
            self.stop = Stop::Announced;
            self.membership.announce_status(&mut self.cx);
        }
    }

    pub(super) fn has_announced_stop(&self) -> bool {
        matches!(self.stop, Stop::Announced)
    }

    /// Whether a peer has yet to acknowledge the announcement.
    pub(super) fn is_stop_in_flight(&self) -> bool {
        self.has_announced_stop()
            && self.membership.links().iter().any(|link| {
                is_responsive(link, &self.cx)
                    && (link.status().is_owed() || link.tx().has_status_in_flight())
            })
    }

    /// The latest sign that this member or another has had from a link's address.
    pub(super) fn presence_at(&self, link: &Link) -> Presence {
        let shared = self.former_key(id_of(link.addr())).and_then(presence_in);
        link.presence().max(shared.unwrap_or_default())
    }

    /// Writes the stops and returns of listed peers into their registers. Call it regularly.
    pub fn share_stops(&mut self) {
        let renew_before_s = self.cx.now.cluster.as_secs() + KEPT_S / 2;
        let mut changed = Vec::new();
        for link in self.membership.links().iter() {
            let register = self.former_key(id_of(link.addr()));
            let shared = register.and_then(presence_in).unwrap_or_default();
            // Only an address with a stop on record needs a register. A member's *return* after a
            // stop stays on record for as long as this member could write the stop again.
            if !link.is_configured() || !(link.presence().has_stopped || shared.has_stopped) {
                continue;
            }
            let expires_soon = register.is_none_or(|register| register.until_s < renew_before_s);
            // This member has a later sign than the register, or must renew the register.
            if link.presence() > shared || expires_soon {
                changed.push(self.register_of(link.addr(), link.presence().max(shared)));
            }
        }
        self.merge_former_keys(changed);
    }

    /// Voids the stops of the peers that a new peer set lacks. If discovery lists such an address
    /// again, a new member runs there.
    pub(super) fn forget_unlisted_stops(&mut self, listed: &[SocketAddr]) {
        let mut voided = Vec::new();
        for link in self.membership.links().iter() {
            let presence = self.presence_at(link);
            if link.is_configured()
                && presence.has_stopped
                && !listed.iter().any(|addr| canonical(*addr) == link.addr())
            {
                // It must be later than the stop to replace it, even if this clock is behind.
                let unknown = Presence {
                    at: presence.at.saturating_add(1).max(self.cx.now.cluster),
                    has_stopped: false,
                };
                voided.push(self.register_of(link.addr(), unknown));
            }
        }
        self.merge_former_keys(voided);
    }

    /// Encodes a presence as its time in big-endian bytes, followed by 1 for a stop or 0 for a
    /// return. Of two registers the greater text wins, so the time comes first. The bytes go into
    /// `sealed` unencrypted, and a `left_s` of 0 marks the register as a note that is not a real
    /// former key.
    fn register_of(&self, addr: SocketAddr, presence: Presence) -> FormerKey {
        let mut sealed = presence.at.as_nanos().to_be_bytes().to_vec();
        sealed.push(presence.has_stopped.into());
        FormerKey {
            lookup: STOPS,
            id: id_of(addr),
            left_s: 0,
            until_s: self.cx.now.cluster.as_secs() + KEPT_S,
            sealed,
        }
    }
}

//! Records which members have stopped after handing over all their counts, so that an export does
//! not miss them while discovery still lists them. spec: use-15
//!
//! A leave message does not show that: nginx also sends one at each reload, and a member sends one
//! when its hand-over has timed out. So the member that stops announces the fact in its status.
//! Its peers write it into a register for its address, which reaches later members too. Whoever
//! hears a hello from that address overwrites the register.

use std::net::SocketAddr;

use gabion_rule::Key;
use gabion_wire::internal::FormerKey;

use crate::api::Now;
use crate::limits::SECOND;
use crate::membership::address::{address_hash, canonical};
use crate::membership::link::{Link, Presence};
use crate::node::Node;
use crate::replication::transfer::is_responsive;

/// Stands for the lookup in the registers of stops, which are stored like former keys.
pub const STOPS: u64 = u64::from_be_bytes(*b"stopped ");
/// A register lasts this long. Members that list its address renew it half-way.
const KEPT_S: u64 = 600;

/// How far this member's own stop has come.
pub(super) enum Stop {
    No,
    /// `lagging` has the links that were not caught up, and therefore get all counts.
    HandingOver {
        lagging: Vec<usize>,
    },
    Announced,
}

fn id_of(addr: SocketAddr) -> Key {
    let hash = address_hash(addr);
    Key::new(hash, hash >> 48)
}

fn presence_in(register: &FormerKey) -> Option<Presence> {
    let (at_ns, rest) = register.sealed.split_first_chunk()?;
    Some(Presence {
        at_ns: u64::from_be_bytes(*at_ns),
        has_stopped: rest.first() == Some(&1),
    })
}

impl Node {
    /// As [`Node::hand_over`], for a member that will count no more hits.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn hand_over_for_good(&mut self, now: Now) {
        self.hand_over(now);
        // Forwarded rows go to a few peers, so no ack shows that all peers have them.
        if !self.forwarding.is_active() {
            let lagging = self
                .replication
                .hand_over_to_lagging(&self.membership, &mut self.cx);
            self.stop = Stop::HandingOver { lagging };
        }
    }

    /// Announces the stop if [`Node::hand_over_for_good`] has reached every peer that is up. Keep
    /// driving the node until [`Node::has_handed_over`] again.
    ///
    /// Unstable.
    #[doc(hidden)]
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
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn share_stops(&mut self) {
        let renew_before_s = self.cx.now.cluster_ns / SECOND + KEPT_S / 2;
        let mut changed = Vec::new();
        for link in self.membership.links().iter() {
            let register = self.former_key(id_of(link.addr()));
            let shared = register.and_then(presence_in).unwrap_or_default();
            // A return stays on record for as long as this member could write the stop again.
            if !link.is_configured() || !(link.presence().has_stopped || shared.has_stopped) {
                continue;
            }
            let expires_soon = register.is_none_or(|register| register.until_s < renew_before_s);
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
                let unknown = Presence {
                    at_ns: presence.at_ns.saturating_add(1).max(self.cx.now.cluster_ns),
                    has_stopped: false,
                };
                voided.push(self.register_of(link.addr(), unknown));
            }
        }
        self.merge_former_keys(voided);
    }

    /// Of two registers the greater text wins, so the time comes first.
    fn register_of(&self, addr: SocketAddr, presence: Presence) -> FormerKey {
        let mut sealed = presence.at_ns.to_be_bytes().to_vec();
        sealed.push(presence.has_stopped.into());
        FormerKey {
            lookup: STOPS,
            id: id_of(addr),
            left_s: 0,
            until_s: self.cx.now.cluster_ns / SECOND + KEPT_S,
            sealed,
        }
    }
}

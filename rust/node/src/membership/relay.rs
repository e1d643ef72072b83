//! Relays rows around a broken link. spec: link-12
//!
//! If A cannot reach B but both reach C, then C passes A's rows on to B. Each member announces in
//! its keepalives the peers that it cannot reach. Of the members that reach both ends, the member
//! with the lowest node id relays the announcer's rows, naming their origin explicitly.
//!
//! A peer is unreachable after 5 s without a valid frame, 3.5 s without progress in its acks, or
//! four consecutive timeouts. The timeouts need 0.9 s after an unacknowledged update, and are
//! announced at once. The relay stops 4 s after the last announcement.

use gabion_rule::Monotonic;
use gabion_wire::{Heard, Origin};

use crate::api::Note;
use crate::context::Context;
use crate::frame::{ORDINAL_BYTES, Plan};
use crate::limits::{MAX_UNREACHED, SECOND};
use crate::membership::address::address_hash;
use crate::membership::link::Link;
use crate::membership::{LinkEvent, Membership};

/// A new link is not announced as unreachable until it is this old.
const UNREACHED_AFTER_NS: u64 = 2 * SECOND;
/// Consecutive timeouts after which a peer is announced as unreachable.
const UNREACHED_TIME_OUTS: u32 = 4;
/// An announcement expires after this time unless it is repeated.
const ANNOUNCED_FOR_NS: u64 = 4 * SECOND;

/// Whether an announced name, a node id or an address hash, refers to this link's peer.
fn refers_to(link: &Link, name: u64) -> bool {
    name == address_hash(link.addr) || link.node() == Some(name)
}

/// Whether a link's peer has recently announced peers that it cannot reach.
fn has_announced(link: &Link, now: Monotonic) -> bool {
    link.up
        && !link.relaying.unreached.is_empty()
        && now < link.relaying.unreached_at + ANNOUNCED_FOR_NS
}

/// Whether a link's peer has recently announced that it cannot reach the peer of `other`.
fn cannot_reach(link: &Link, other: &Link, now: Monotonic) -> bool {
    let mut names = link.relaying.unreached.iter();
    has_announced(link, now) && names.any(|name| refers_to(other, *name))
}

impl Membership {
    /// The configured peers with which this member lacks two-way contact. A peer that has never
    /// answered has no known node id, and is named by a hash of its address.
    fn unreached(&self, cx: &Context) -> Vec<u64> {
        let now = cx.now.mono;
        self.links
            .primary()
            .filter(|link| link.configured && now >= link.created_at + UNREACHED_AFTER_NS)
            .filter(|link| {
                let timed_out = link.tx.time_outs() >= UNREACHED_TIME_OUTS;
                !link.up || timed_out || !link.hears_us(now, &cx.t)
            })
            .map(|link| link.node().unwrap_or_else(|| address_hash(link.addr)))
            .take(MAX_UNREACHED)
            .collect()
    }

    /// Recomputes the unreachable peers, and announces new ones immediately.
    pub(crate) fn renew_unreached(&mut self, forwards: bool, cx: &mut Context) {
        // Forwarded updates find their own way around a broken link. spec: dis-10
        let unreached = if forwards {
            Vec::new()
        } else {
            self.unreached(cx)
        };
        let has_new = unreached.iter().any(|n| !self.relays.unreached.contains(n));
        self.relays.unreached = unreached;
        if has_new {
            let now = cx.now.mono;
            // The keepalives become due now, so the cached deadlines of links are out of date.
            cx.due.invalidate();
            for link in self.links.iter_mut().filter(|link| link.up) {
                link.keepalive_due_at = now;
            }
        }
    }

    /// Whether a member with a lower node id reaches both ends, and so relays instead. It is
    /// assumed to reach them unless it or the origin has announced otherwise.
    fn has_lower_relay(&self, origin: &Link, target: &Link, cx: &Context) -> bool {
        let now = cx.now.mono;
        self.links
            .iter()
            .filter(|link| link.up && link.hears_us(now, &cx.t))
            .filter(|link| link.node().is_some_and(|node| node < cx.me.node))
            .filter(|link| link.id != target.id && !cannot_reach(link, target, now))
            .any(|link| {
                link.id != origin.id
                    && !cannot_reach(link, origin, now)
                    && !cannot_reach(origin, link, now)
            })
    }

    /// Recomputes which origins this member relays to each peer.
    pub(crate) fn choose_relays(&mut self, cx: &mut Context) {
        let now = cx.now.mono;
        let any_announced = self.links.iter().any(|link| has_announced(link, now));
        let relaying = self
            .links
            .iter()
            .any(|link| !link.relaying.relay_of.is_empty());
        if !any_announced && !relaying {
            return;
        }
        for to in 0..self.links.len() {
            let Some(target) = self.links.get(to) else {
                continue;
            };
            if !target.up || target.alias_of.is_some() {
                continue;
            }
            let wanted: Vec<_> = self
                .links
                .iter()
                .filter(|link| {
                    cannot_reach(link, target, now) && !self.has_lower_relay(link, target, cx)
                })
                .filter_map(Link::origin)
                .collect();
            let Some(link) = self.links.get_mut(to) else {
                continue;
            };
            if link.relaying.relay_of != wanted {
                cx.due.invalidate();
                let more = wanted.iter().any(|o| !link.relaying.relay_of.contains(o));
                link.relaying.relay_of = wanted;
                // The event lets the peer be offered the rows that it has missed so far.
                if more {
                    self.events.push_back((to, LinkEvent::RelaysMore));
                }
            }
        }
        let relaying = self
            .links
            .iter()
            .any(|link| !link.relaying.relay_of.is_empty());
        self.relays.active = relaying;
    }

    /// Warns about peers that are heard but do not acknowledge this member's frames, or that are
    /// heard only through a relay.
    pub(crate) fn find_one_way(&mut self, cx: &mut Context) {
        let now = cx.now.mono;
        for link in self.links.iter().filter(|link| link.up && link.configured) {
            // A peer that has died sends no acks either, and is up until its timeout.
            let is_heard = now < link.last_heard_at + 2 * SECOND;
            if is_heard && (!link.hears_us(now, &cx.t) || link.depends_on_relay()) {
                cx.note(Note::OneWay { addr: link.addr });
            }
        }
    }

    /// Handles a peer's list of members. Only a list that is marked `silent` is used: it names the
    /// members that the peer cannot reach.
    pub(crate) fn on_heard(&mut self, link_id: usize, heard: &Heard<'_>, cx: &mut Context) {
        let now = cx.now.mono;
        if heard.silent
            && let Some(link) = self.links.get_mut(link_id)
        {
            link.relaying.unreached = heard.ids.take(MAX_UNREACHED).collect();
            link.relaying.unreached_at = now;
        }
        self.choose_relays(cx);
    }

    /// The links to which rows of `origin` are relayed when they arrive on link `from`.
    pub(crate) fn relay_targets(&self, origin: Origin, from: usize) -> Vec<usize> {
        if !self.relays.active {
            return Vec::new();
        }
        self.links
            .iter()
            .filter(|link| link.id != from && link.relays(origin))
            .map(Link::id)
            .collect()
    }

    /// Whether a link's latest timeout is the one at which its peer becomes unreachable.
    pub(crate) fn became_unreached(&self, link_id: usize) -> bool {
        self.links
            .get(link_id)
            .is_some_and(|link| link.tx.time_outs() == UNREACHED_TIME_OUTS)
    }

    /// Adds this member's unreachable peers and its ordinal to a keepalive, if they fit.
    pub(crate) fn plan_reach(&mut self, link_id: usize, plan: &mut Plan) {
        let Some(link) = self.links.get_mut(link_id) else {
            return;
        };
        let names = self.relays.unreached.clone();
        // When the list becomes empty, the next keepalive says so, and relaying stops at once. If
        // that list does not fit or is lost, relaying stops when the last announcement expires.
        let was_announced =
            std::mem::replace(&mut link.relaying.announced_unreached, !names.is_empty());
        // The section has a head of up to 4 bytes, and 8 bytes per name.
        if (was_announced || !names.is_empty()) && plan.take(4 + 8 * names.len()) {
            plan.unreached = Some(names);
        }
        if self.ordinal.is_some() && plan.take(ORDINAL_BYTES) {
            plan.ordinal = self.ordinal;
        }
    }
}

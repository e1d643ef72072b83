//! Pairs that cannot hear each other: who says so, and who relays.
//!
//! I promise: a member announces whom it does not reach; for each such pair exactly the lowest
//! member that reaches both relays, with explicit origins; relays end when the announcement does.
//! spec: link-12

use gabion_wire::{Heard, Origin};

use crate::api::Note;
use crate::context::Context;
use crate::frame::{Plan, PLACE_BYTES};
use crate::limits::{MAX_UNREACHED, SECOND};
use crate::membership::link::Link;
use crate::membership::peers::address_hash;
use crate::membership::{LinkEvent, Membership};

/// A peer that was never reached is announced after this, nanoseconds.
const UNREACHED_AFTER_NS: u64 = 2 * SECOND;
/// A peer that acknowledges nothing in this many time-outs in a row is announced, too: what is sent
/// to it does not arrive, or its acks do not.
const UNREACHED_TIME_OUTS: u32 = 4;
/// An announcement that is not repeated is over after this, nanoseconds.
const ANNOUNCED_FOR_NS: u64 = 4 * SECOND;

/// Does an announced name mean this link's member?
fn means(link: &Link, name: u64) -> bool {
    name == address_hash(link.addr) || link.origin().is_some_and(|o| o.node == name)
}

/// The part of a link that concerns relaying.
#[derive(Debug, Default)]
pub(super) struct Relaying {
    /// Origins we relay to this peer.
    relay_of: Vec<Origin>,
    /// What this peer does not reach: node ids or address hashes. spec: link-12
    unreached: Vec<u64>,
    unreached_ns: u64,
    /// The last liveness frame named somebody: an empty list must follow once.
    told_unreached: bool,
}

impl Relaying {
    pub(super) fn includes(&self, origin: Origin) -> bool {
        self.relay_of.contains(&origin)
    }

    pub(super) fn forget_peer(&mut self) {
        self.relay_of.clear();
        self.unreached.clear();
    }
}

/// What this member announces and relays, as of the last upkeep.
#[derive(Debug, Default)]
pub(crate) struct Relays {
    unreached: Vec<u64>,
    /// Some link is relayed to.
    active: bool,
}

impl Membership {
    /// Whom this member does not reach both ways.
    fn unreached(&self, cx: &Context) -> Vec<u64> {
        let now = cx.now.mono_ns;

        self.links
            .iter()
            .filter(|l| l.configured && l.alias_of.is_none())
            .filter(|l| now >= l.created_ns + UNREACHED_AFTER_NS)
            .filter(|l| {
                let timed_out = l.tx.time_outs() >= UNREACHED_TIME_OUTS;
                !l.up || timed_out || !l.hears_us(now, &cx.t)
            })
            .map(|l| l.origin().map_or_else(|| address_hash(l.addr), |o| o.node))
            .take(MAX_UNREACHED)
            .collect()
    }

    /// Whom this member does not reach, now; what is news is announced at once.
    pub(crate) fn renew_unreached(&mut self, forwards: bool, cx: &mut Context) {
        let unreached = if forwards {
            Vec::new()
        } else {
            self.unreached(cx)
        }; // spec: dis-10

        let news = unreached.iter().any(|n| !self.relays.unreached.contains(n));
        self.relays.unreached = unreached;
        if news {
            let now = cx.now.mono_ns;
            cx.due.invalidate();
            for link in self.links.iter_mut().filter(|l| l.up) {
                link.beat_next_ns = now;
            }
        }
    }

    /// Works out anew whom this member relays to whom.
    pub(crate) fn choose_relays(&mut self, cx: &mut Context) {
        let now = cx.now.mono_ns;
        let fresh = |l: &Link| {
            l.up && !l.relaying.unreached.is_empty()
                && now < l.relaying.unreached_ns + ANNOUNCED_FOR_NS
        };
        let telling = self.links.iter().any(fresh);
        let relaying = self.links.iter().any(|l| !l.relaying.relay_of.is_empty());
        if !telling && !relaying {
            return;
        }
        for to in 0..self.links.len() {
            let Some(target) = self.links.get(to) else {
                continue;
            };
            if !target.up || target.alias_of.is_some() {
                continue;
            }
            // `l` says that it does not reach the other.
            let says = |l: &Link, other: &Link| {
                fresh(l) && l.relaying.unreached.iter().any(|name| means(other, *name))
            };
            let reaches_target = |l: &&Link| !std::ptr::eq(*l, target) && !says(l, target);
            // A member that reaches both, and is asked before this one; the others stay quiet.
            let lower = |origin: &Link| {
                self.links
                    .iter()
                    .filter(|l| l.up && l.hears_us(now, &cx.t))
                    .filter(|l| l.origin().is_some_and(|o| o.node < cx.me.node))
                    .filter(reaches_target)
                    .any(|l| !std::ptr::eq(l, origin) && !says(l, origin) && !says(origin, l))
            };
            let wanted: Vec<_> = self
                .links
                .iter()
                .filter(|l| says(l, target) && !lower(l))
                .filter_map(Link::origin)
                .collect();
            let Some(link) = self.links.get_mut(to) else {
                continue;
            };
            if link.relaying.relay_of != wanted {
                cx.due.invalidate();
                let more = wanted.iter().any(|o| !link.relaying.relay_of.contains(o));
                link.relaying.relay_of = wanted;
                if more {
                    self.events.push_back((to, LinkEvent::RelaysMore));
                }
            }
        }
        let relaying = self.links.iter().any(|l| !l.relaying.relay_of.is_empty());
        self.relays.active = relaying;
    }

    /// Tells the operator of one-way links.
    pub(crate) fn find_one_way(&mut self, cx: &mut Context) {
        let now = cx.now.mono_ns;
        let notes: Vec<Note> = self
            .links
            .iter()
            .filter(|l| l.up && l.configured && !l.hears_us(now, &cx.t))
            .map(|l| Note::OneWay { addr: l.addr })
            .collect();
        notes.into_iter().for_each(|n| cx.note(n));
    }

    pub(crate) fn on_heard(&mut self, at: usize, heard: &Heard<'_>, cx: &mut Context) {
        let now = cx.now.mono_ns;
        if let (true, Some(link)) = (heard.silent, self.links.get_mut(at)) {
            link.relaying.unreached = heard.ids.take(MAX_UNREACHED).collect();
            link.relaying.unreached_ns = now;
        }
        self.choose_relays(cx);
    }

    /// The links to which rows of `origin` are relayed when they arrive on link `from`.
    pub(crate) fn relay_targets(&self, origin: Origin, from: usize) -> Vec<usize> {
        let links = self.links.iter().take_while(|_| self.relays.active);
        links
            .filter(|l| l.id != from && l.relays(origin))
            .map(Link::id)
            .collect()
    }

    /// Whether a link's peer has just stopped acknowledging.
    pub(crate) fn became_unreached(&self, at: usize) -> bool {
        self.links
            .get(at)
            .is_some_and(|l| l.tx.time_outs() == UNREACHED_TIME_OUTS)
    }

    /// Adds to a heartbeat whom this member does not reach, and its place.
    pub(crate) fn plan_reach(&mut self, at: usize, plan: &mut Plan) {
        let Some(link) = self.links.get_mut(at) else {
            return;
        };
        let names = self.relays.unreached.clone();
        let told = std::mem::replace(&mut link.relaying.told_unreached, !names.is_empty());
        if (told || !names.is_empty()) && plan.take(4 + 8 * names.len()) {
            plan.unreached = Some(names);
        }
        if self.place.is_some() && plan.take(PLACE_BYTES) {
            plan.place = self.place;
        }
    }
}

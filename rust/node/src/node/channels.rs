//! Keeps a reliable message stream, a [`Channel`], to each peer that has exact rules, and reports
//! whether those rules are exact at present.
//!
//! The node only carries the messages of `crate::ownership`, which the caller runs beside it. A
//! link has a channel while it is up, both ends have exact rules or slots, and they share the
//! secret that counter keys are hashed with.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use gabion_rule::{Key, Monotonic, RuleIdx};
use gabion_wire::{Message, Origin, Segment, origin_weight};

use crate::api::Now;
use crate::channel::{Channel, Env};
use crate::frame::Plan;
use crate::limits::{SECOND, WARM_CONNECT_NS};
use crate::membership::link::Link;
use crate::node::Node;
use crate::ownership::{Event, ExactStatus, Inexact, Outgoing, Owner, Ownership, RuleStatus};

/// The channels of a node. There are none unless it has exact rules.
#[derive(Debug, Default)]
pub(super) struct Channels {
    /// Whether this member has exact rules or slots.
    pub(super) is_enabled: bool,
    /// The channels by link id, and the link ids by member id.
    by_link: BTreeMap<usize, Channel>,
    link_of: BTreeMap<u64, usize>,
    /// The latest generation of any channel. A generation numbers one start of a channel's stream.
    /// It survives a reset, so that new channels supersede old ones at the peers.
    generation: u64,
    /// Whether a peer has given up on this member since the last reset. The caller then starts the
    /// protocol again, since this member's keys may have moved.
    was_given_up: bool,
    /// How often this member has given up on a peer, and the address of the last such peer.
    peer_timeouts: u64,
    last_silent: Option<SocketAddr>,
    /// The openings, closings and messages of all channels, until the caller polls them.
    events: VecDeque<Event>,
}

impl Channels {
    pub(super) fn due_at(&self, link_id: usize) -> Monotonic {
        self.by_link
            .get(&link_id)
            .map_or(Monotonic::MAX, Channel::due_at)
    }

    /// Whether a link's channel has given up on its peer; `None` if it has none.
    pub(super) fn is_silent(&self, link_id: usize) -> Option<bool> {
        self.by_link.get(&link_id).map(|channel| channel.is_silent)
    }

    /// Whether a message on a link's channel should have been acknowledged by now.
    pub(super) fn is_overdue(&self, link_id: usize, now: Monotonic) -> bool {
        let channel = self.by_link.get(&link_id);
        channel.is_some_and(|channel| channel.is_overdue(now))
    }

    /// Closes a link's channel, if it has one, and returns the member that it led to.
    fn close(&mut self, link_id: usize) -> Option<u64> {
        let member = self.by_link.remove(&link_id)?.member;
        self.link_of.remove(&member);
        self.events.push_back(Event::Closed(member));
        Some(member)
    }
}

impl Node {
    /// This member's id among the owners: a hash of its node id and incarnation.
    pub fn member_id(&self) -> u64 {
        origin_weight(self.cx.me)
    }

    /// Starts all channels again, as the owners' protocol needs at its start, or closes them.
    pub fn reset_channels(&mut self, is_enabled: bool) {
        if is_enabled || self.channels.is_enabled {
            self.channels = Channels {
                is_enabled,
                generation: self.channels.generation,
                peer_timeouts: self.channels.peer_timeouts,
                last_silent: self.channels.last_silent,
                ..Channels::default()
            };
            // The status tells peers whether this member keeps channels.
            self.membership.announce_status(&mut self.cx);
            for link_id in 0..self.membership.links().len() {
                self.review_channel(link_id);
            }
        }
    }

    /// Whether a peer has taken this member for dead since the channels were reset.
    pub fn was_given_up(&self) -> bool {
        self.channels.was_given_up
    }

    /// How often this member has given up on a silent peer, and the address of the last such peer.
    /// spec: exa-12
    pub fn peer_timeouts(&self) -> (u64, Option<SocketAddr>) {
        (self.channels.peer_timeouts, self.channels.last_silent)
    }

    /// The next event of any channel.
    pub fn poll_channels(&mut self) -> Option<Event> {
        self.channels.events.pop_front()
    }

    /// Whether an event is waiting.
    pub fn has_channel_events(&self) -> bool {
        !self.channels.events.is_empty()
    }

    /// Whether a peer with exact rules has neither answered yet nor been given up on. A new node
    /// also waits for its peers' statuses, which say whether they have such rules. spec: exa-3
    pub fn is_opening_channels(&self) -> bool {
        let is_new = self.cx.now.mono.nanos_since(self.started_at) < WARM_CONNECT_NS;
        let mut channels = self.channels.by_link.values();
        let mut links = self.membership.links().iter();
        channels.any(|channel| !channel.is_open() && !channel.is_silent)
            || (is_new && links.any(|link| link.is_up() && link.status().peer().is_none()))
    }

    /// The longest smoothed round trip over an open channel, in nanoseconds.
    pub fn channel_round_trip_ns(&self) -> u64 {
        let open = self.channels.by_link.iter().filter(|(_, c)| c.is_open());
        let links = open.filter_map(|(link_id, _)| self.membership.links().get(*link_id));
        links.map(|link| link.tx().srtt_ns).max().unwrap_or(0)
    }

    /// Queues messages. Call [`Node::publish_all`] first if any is [`Outgoing::after_counts`].
    ///
    /// A message for a peer without an open channel is dropped, since a new channel starts afresh.
    pub fn send_messages(&mut self, messages: impl Iterator<Item = Outgoing>) {
        for out in messages {
            let Some(&link_id) = self.channels.link_of.get(&out.to) else {
                continue;
            };
            let open = self
                .channels
                .by_link
                .get_mut(&link_id)
                .filter(|c| c.is_open());
            let Some(channel) = open else {
                continue;
            };
            // A key's new owner must know this member's hits before it grants anything, so such a
            // message waits until the peer has acknowledged the log of published counts up to its
            // present end.
            if out.after_counts {
                channel
                    .deferred
                    .push_back((self.replication.log_head(), out.message));
            } else {
                channel.push(out.message, self.cx.now.mono);
            }
            self.touch(link_id);
        }
    }

    /// Pings the next peer by member id, so that a death is noticed without traffic. spec: exa-12
    pub fn ping_successor(&mut self) {
        let all = &self.channels.link_of;
        // The first open channel after this member's id, wrapping round. Each member thus watches
        // one peer, and is watched by another.
        let mut ring = all.range(self.member_id()..).chain(all);
        let next = ring.find(|(_, link_id)| self.channels.by_link[*link_id].is_open());
        let ping = next.map(|(&to, _)| Outgoing {
            to,
            message: Message::Ping,
            after_counts: false,
        });
        self.send_messages(ping.into_iter());
    }

    /// Queues the messages that waited for the peer to acknowledge this member's counts and now may
    /// go, and returns whether others still wait. With `prompt`, the peers that messages still wait
    /// for are pinged, because an ack for rows alone is delayed. spec: exa-6
    pub fn release_deferred(&mut self, prompt: bool) -> bool {
        let mut waiting = false;
        let mut changed = Vec::new();
        for (link_id, channel) in &mut self.channels.by_link {
            if channel.deferred.is_empty() {
                continue;
            }
            let Some(link) = self.membership.links().get(*link_id) else {
                continue;
            };
            let acked = self.replication.acknowledged(link);
            while let Some(&(position, message)) = channel.deferred.front()
                && position <= acked
            {
                channel.deferred.pop_front();
                channel.push(message, self.cx.now.mono);
            }
            waiting |= !channel.deferred.is_empty();
            if prompt && !channel.deferred.is_empty() {
                channel.push(Message::Ping, self.cx.now.mono);
            }
            changed.push(*link_id);
        }
        for link_id in changed {
            self.touch(link_id);
        }
        waiting
    }

    /// The index of the limiter with this name on the wire.
    pub fn limiter_named(&self, name: u64) -> Option<RuleIdx> {
        self.cx.limiters.named(name)
    }

    /// The origin of a peer that has a channel.
    pub fn origin_of(&self, member: u64) -> Option<Origin> {
        self.link_to(member)?.origin()
    }

    /// One origin's replicated count; 0 when unknown.
    pub fn count_of(&self, origin: Origin, limiter: RuleIdx, key: Key, epoch: u64) -> u32 {
        let cells = &self.cx.cells;
        let cell = self.cell_of(limiter, key, epoch);
        match (cell, cells.origins().find(origin)) {
            (Some(id), Some(origin)) => cells.count_of(id, origin),
            _ => 0,
        }
    }
}

/// How long a new link or a change of owners may take to settle. Requests wait meanwhile.
const SETTLE_NS: u64 = SECOND;
/// How long a peer that fell silent is suspected of admitting requests, before it counts as down.
const SUSPECT_NS: u64 = 10 * SECOND;

/// Whether a link has been up for long enough that its channel should be open.
fn has_settled(link: &Link, now: Now) -> bool {
    link.is_up()
        && link
            .up_since()
            .is_some_and(|since| now.mono > since + SETTLE_NS)
}

impl Node {
    pub(super) fn link_to(&self, member: u64) -> Option<&Link> {
        let link_id = self.channels.link_of.get(&member)?;
        self.membership.links().get(*link_id)
    }

    /// The member at the other end of a link, if the link is fit to have a channel.
    fn channel_peer(&self, link: &Link) -> Option<u64> {
        let is_fit = link.is_up()
            && link.status().peer().is_some_and(|status| status.exact)
            && self.membership.is_compatible(link);
        if !is_fit {
            return None;
        }
        link.origin().map(origin_weight)
    }

    /// Creates or closes a link's channel, after a change of the link or of its peer's status.
    pub(super) fn review_channel(&mut self, link_id: usize) {
        if !self.channels.is_enabled {
            return;
        }
        let link = self.membership.links().get(link_id);
        let member = link.and_then(|link| self.channel_peer(link));
        let channel = self.channels.by_link.get(&link_id);
        if channel.map(|channel| channel.member) == member {
            return;
        }
        let former = self.channels.close(link_id);
        for member in former.into_iter().chain(member) {
            self.place_channel(member);
        }
    }

    /// Closes the channel of a link that went down, even if it has come back up since. Also drops
    /// the link's unsent parcels.
    pub(super) fn close_channel(&mut self, link_id: usize) {
        self.parcels.forget(link_id);
        if let Some(member) = self.channels.close(link_id) {
            self.place_channel(member);
        }
    }

    /// Puts a member's one channel on the link to its latest session.
    ///
    /// A member that changes its address can be up on two links, because a late frame of its old
    /// session brings the old link back. The order in which links come up therefore cannot decide.
    fn place_channel(&mut self, member: u64) {
        self.cx.due.invalidate();
        let links = self.membership.links().iter();
        let links = links.filter(|link| self.channel_peer(link) == Some(member));
        let Some(link_id) = links.max_by_key(|link| link.session()).map(Link::id) else {
            return;
        };
        let channels = &mut self.channels;
        if let Some(&current) = channels.link_of.get(&member) {
            if current == link_id {
                return;
            }
            channels.close(current);
        }
        let channel = Channel::new(member, &mut channels.generation);
        channels.by_link.insert(link_id, channel);
        channels.link_of.insert(member, link_id);
    }

    /// Passes a received segment to the link's channel.
    pub(super) fn on_segment(&mut self, link_id: usize, segment: Segment) {
        if let Some((channel, mut env)) = self.channel(link_id) {
            let is_given_up = channel.is_given_up(&segment);
            channel.receive(segment, &mut env);
            self.channels.was_given_up |= is_given_up;
        }
    }

    /// Adds the channel's next segment to a frame, and counts a peer that has just fallen silent.
    pub(super) fn plan_segment(&mut self, link_id: usize, plan: &mut Plan) {
        let bytes = plan.free_bytes.saturating_sub(Segment::HEAD_BYTES);
        let Some((channel, mut env)) = self.channel(link_id) else {
            return;
        };
        let was_silent = channel.is_silent;
        plan.segment = channel.transmit(bytes, &mut env);
        if channel.is_silent && !was_silent {
            self.channels.peer_timeouts += 1;
            self.channels.last_silent = self.membership.links().get(link_id).map(Link::addr);
        }
        if let Some(segment) = &plan.segment {
            plan.free_bytes = bytes - segment.messages.iter().map(Message::bytes).sum::<usize>();
        }
    }

    fn channel(&mut self, link_id: usize) -> Option<(&mut Channel, Env<'_>)> {
        let channel = self.channels.by_link.get_mut(&link_id)?;
        let env = Env {
            now: self.cx.now.mono,
            round_trip_ns: self.membership.links().get(link_id)?.tx().srtt_ns,
            generation: &mut self.channels.generation,
            events: &mut self.channels.events,
        };
        Some((channel, env))
    }

    /// Which rules are exact, and who owns their keys. Scans every link for every rule.
    ///
    /// Joins, departures and reloads delay requests but keep their verdicts. So only a disturbance
    /// that lasts, or that was not announced, counts against a rule. spec: exa-14
    ///
    /// A rule gets the first reason that applies.
    pub fn exact_status(&self, ownership: &Ownership, now: Now) -> ExactStatus {
        let roster = ownership.roster();
        let is_cut_off = self.may_be_partitioned(now);
        let is_changing = !roster.is_agreed() && now.mono > ownership.changed_at() + SETTLE_NS;
        let peers = self.staying_links().filter(|link| has_settled(link, now));
        let peers =
            Vec::from_iter(peers.filter_map(|link| Some((link, origin_weight(link.origin()?)))));
        let mut rules = Vec::new();
        for &name in roster.rules() {
            let limiter = self.limiter_named(name);
            let inexact = if roster.owners(name).next().is_none() {
                Some(Inexact::Starting)
            } else if is_cut_off {
                Some(Inexact::PeerUnreachable)
            } else if is_changing {
                Some(Inexact::OwnersChanging)
            } else if peers.iter().any(|(link, member)| {
                limiter.is_some_and(|limiter| link.enforces(limiter))
                    && !roster.has_rule(*member, name)
            }) {
                Some(Inexact::PeerNotExact)
            } else {
                None
            };
            rules.push((name, RuleStatus { inexact }));
        }
        let owners = roster.all_owners().map(|(member, rules)| {
            // Every owner but this member has a channel, and so a link.
            let link = self.link_to(member);
            let origin = link.and_then(Link::origin).unwrap_or(self.cx.me);
            Owner {
                member,
                node: origin.node,
                addr: link.map(Link::addr),
                rules,
            }
        });
        let (peer_timeouts, _) = self.peer_timeouts();
        ExactStatus {
            rules: rules.into_iter().collect(),
            owners: owners.collect(),
            dropped_gauges: ownership.dropped_gauges(),
            peer_timeouts,
            waiters: ownership.waiters(),
        }
    }

    /// The links whose peers have not said that they stop.
    fn staying_links(&self) -> impl Iterator<Item = &Link> {
        let links = self.membership.links().primary();
        links.filter(|link| !link.has_departed())
    }

    /// Whether members that this one cannot ask may be admitting requests. Silence does not show
    /// whether a peer is dead or behind a partition. A silent peer is therefore a suspect only for
    /// a while. After that, this is true only if more peers are down than this side has members, so
    /// that one dead peer does not make a rule inexact for ever.
    fn may_be_partitioned(&self, now: Now) -> bool {
        let down = self
            .staying_links()
            .filter(|link| !link.is_up() && link.is_configured())
            .count();
        down > self.peers_up() + 1 || self.staying_links().any(|link| self.is_suspect(link, now))
    }

    /// Whether a link's peer may be admitting requests without asking this member.
    fn is_suspect(&self, link: &Link, now: Now) -> bool {
        match self.channels.is_silent(link.id()) {
            Some(is_silent) => is_silent,
            // Without a channel, a live peer is suspect if it cannot share counts, and a peer that
            // is down is suspect for a while after it was last heard.
            None if link.is_up() => {
                has_settled(link, now) && !self.membership.can_share(link, &self.cx)
            }
            None => {
                let was_heard = link.is_configured() && link.origin().is_some();
                was_heard && now.mono < link.last_heard_at() + SUSPECT_NS
            }
        }
    }
}

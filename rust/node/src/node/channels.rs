//! Keeps a [`Channel`] to each peer that has exact rules, for the owners' protocol.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use gabion_rule::{Key, RuleIdx};
use gabion_wire::{Message, Origin, Segment, origin_weight};

use crate::channel::{Channel, Env};
use crate::frame::Plan;
use crate::limits::WARM_CONNECT_NS;
use crate::membership::link::Link;
use crate::node::Node;
use crate::ownership::{Event, Outgoing};

/// The channels of a node. There are none unless it has exact rules.
#[derive(Debug, Default)]
pub(super) struct Channels {
    pub(super) is_enabled: bool,
    by_link: BTreeMap<usize, Channel>,
    link_of: BTreeMap<u64, usize>,
    generation: u64,
    was_given_up: bool,
    peer_timeouts: u64,
    last_silent: Option<SocketAddr>,
    events: VecDeque<Event>,
}

impl Channels {
    pub(super) fn due_ns(&self, at: usize) -> u64 {
        self.by_link.get(&at).map_or(u64::MAX, Channel::due_ns)
    }

    /// Whether a link's channel has given up on its peer; `None` if it has none.
    pub(super) fn is_silent(&self, at: usize) -> Option<bool> {
        self.by_link.get(&at).map(|channel| channel.is_silent)
    }

    pub(super) fn is_overdue(&self, at: usize, now_ns: u64) -> bool {
        let channel = self.by_link.get(&at);
        channel.is_some_and(|channel| channel.is_overdue(now_ns))
    }

    fn close(&mut self, at: usize) {
        if let Some(channel) = self.by_link.remove(&at) {
            self.link_of.remove(&channel.member);
            self.events.push_back(Event::Closed(channel.member));
        }
    }
}

#[doc(hidden)]
impl Node {
    /// This member's id among the owners. It changes with the incarnation.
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
            self.membership.announce_status(&mut self.cx);
            for at in 0..self.membership.links().len() {
                self.review_channel(at);
            }
        }
    }

    /// Whether a peer has taken this member for dead since the channels were reset.
    pub fn was_given_up(&self) -> bool {
        self.channels.was_given_up
    }

    /// How often this member has given up on a silent peer, and on which last. spec: exa-12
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
        let is_new = self.cx.now.mono_ns.saturating_sub(self.started_ns) < WARM_CONNECT_NS;
        let mut all = self.channels.by_link.values();
        all.any(|channel| !channel.is_open() && !channel.is_silent)
            || (is_new
                && self
                    .membership
                    .links()
                    .iter()
                    .any(|link| link.is_up() && link.status().peer().is_none()))
    }

    /// The longest smoothed round trip over an open channel, in nanoseconds.
    pub fn channel_round_trip_ns(&self) -> u64 {
        let open = self.channels.by_link.iter().filter(|(_, c)| c.is_open());
        let links = open.filter_map(|(at, _)| self.membership.links().get(*at));
        links.map(|link| link.tx().srtt_ns).max().unwrap_or(0)
    }

    /// Queues messages. Call [`Node::publish_all`] first if any is [`Outgoing::after_counts`].
    pub fn send_messages(&mut self, messages: impl Iterator<Item = Outgoing>) {
        for out in messages {
            let Some(&at) = self.channels.link_of.get(&out.to) else {
                continue;
            };
            let open = self.channels.by_link.get_mut(&at).filter(|c| c.is_open());
            let Some(channel) = open else {
                continue;
            };
            if out.after_counts {
                channel
                    .deferred
                    .push_back((self.replication.log_head(), out.message));
            } else {
                channel.push(out.message, self.cx.now.mono_ns);
            }
            self.touch(at);
        }
    }

    /// Pings the next peer by member id, so that a death is noticed without traffic. spec: exa-12
    pub fn ping_successor(&mut self) {
        let all = &self.channels.link_of;
        let mut ring = all.range(self.member_id()..).chain(all);
        let next = ring.find(|(_, at)| self.channels.by_link[*at].is_open());
        let ping = next.map(|(&to, _)| Outgoing {
            to,
            message: Message::Ping,
            after_counts: false,
        });
        self.send_messages(ping.into_iter());
    }

    /// Queues the messages whose counts have arrived, and returns whether others still wait. With
    /// `prompt`, those peers are pinged, because an ack for rows alone is delayed. spec: exa-6
    pub fn release_deferred(&mut self, prompt: bool) -> bool {
        let mut waiting = false;
        let mut changed = Vec::new();
        for (at, channel) in &mut self.channels.by_link {
            if channel.deferred.is_empty() {
                continue;
            }
            let Some(link) = self.membership.links().get(*at) else {
                continue;
            };
            let acked = self.replication.acknowledged(link);
            while let Some(&(position, message)) = channel.deferred.front() {
                if position > acked {
                    break;
                }
                channel.deferred.pop_front();
                channel.push(message, self.cx.now.mono_ns);
            }
            waiting |= !channel.deferred.is_empty();
            if prompt && !channel.deferred.is_empty() {
                channel.push(Message::Ping, self.cx.now.mono_ns);
            }
            changed.push(*at);
        }
        for at in changed {
            self.touch(at);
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
        match (
            self.cell_of(limiter, key, epoch),
            cells.origins().find(origin),
        ) {
            (Some(id), Some(origin)) => cells.count_of(id, origin),
            _ => 0,
        }
    }
}

impl Node {
    pub(super) fn link_to(&self, member: u64) -> Option<&Link> {
        let at = self.channels.link_of.get(&member)?;
        self.membership.links().get(*at)
    }

    /// Creates or closes a link's channel, after a change of the link or of its peer's status.
    pub(super) fn review_channel(&mut self, at: usize) {
        if !self.channels.is_enabled {
            return;
        }
        let link = self.membership.links().get(at).filter(|link| {
            link.is_up()
                && link.status().peer().is_some_and(|status| status.exact)
                && !self.membership.has_other_secret(link)
        });
        let member = link.and_then(Link::origin).map(origin_weight);
        let channels = &mut self.channels;
        if channels.by_link.get(&at).map(|channel| channel.member) == member {
            return;
        }
        channels.close(at);
        if let Some(member) = member {
            if let Some(&other) = channels.link_of.get(&member) {
                channels.close(other);
            }
            let channel = Channel::new(member, &mut channels.generation);
            channels.by_link.insert(at, channel);
            channels.link_of.insert(member, at);
        }
        self.cx.due.invalidate();
    }

    /// Closes the channel of a link that went down, even if it has come back up since.
    pub(super) fn close_channel(&mut self, at: usize) {
        self.parcels.forget(at);
        self.channels.close(at);
    }

    pub(super) fn on_segment(&mut self, at: usize, segment: Segment) {
        if let Some((channel, mut env)) = self.channel(at) {
            let is_given_up = channel.is_given_up(&segment);
            channel.receive(segment, &mut env);
            self.channels.was_given_up |= is_given_up;
        }
    }

    pub(super) fn plan_segment(&mut self, at: usize, plan: &mut Plan) {
        let bytes = plan.free_bytes.saturating_sub(Segment::HEAD_BYTES);
        let Some((channel, mut env)) = self.channel(at) else {
            return;
        };
        let was_silent = channel.is_silent;
        plan.segment = channel.transmit(bytes, &mut env);
        if channel.is_silent && !was_silent {
            self.channels.peer_timeouts += 1;
            self.channels.last_silent = self.membership.links().get(at).map(Link::addr);
        }
        if let Some(segment) = &plan.segment {
            plan.free_bytes = bytes - segment.messages.iter().map(Message::bytes).sum::<usize>();
        }
    }

    fn channel(&mut self, at: usize) -> Option<(&mut Channel, Env<'_>)> {
        let channel = self.channels.by_link.get_mut(&at)?;
        let env = Env {
            now_ns: self.cx.now.mono_ns,
            round_trip_ns: self.membership.links().get(at)?.tx().srtt_ns,
            generation: &mut self.channels.generation,
            events: &mut self.channels.events,
        };
        Some((channel, env))
    }
}

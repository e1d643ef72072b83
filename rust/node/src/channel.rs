//! A reliable, ordered stream of [`Message`]s to and from one peer, for exact limits and slots.
//! spec: exa-11, exa-12
//!
//! Each side numbers its messages. A [`Segment`] carries some of them, and a cumulative ack of the
//! other side's. After a timeout, everything from the first unacknowledged message is sent again.
//!
//! Each side also has a generation, which its segments state and the other side's echo. Either side
//! can start the stream again under a higher generation. Both then forget all that the other has
//! said, which is how the grants of a member that stopped answering come back. A new channel has an
//! even generation. A channel that gives up on a *silent* peer takes an odd one, so that the peer
//! can tell that it was taken for dead.
//!
//! To notice a dead owner within about 800 ms, a member pings the peer with the next id every 200
//! ms, and the holders of its grants every 100 ms. It also pings a peer that another member has
//! removed from its view, and a peer that outranks it for a waiting ask.

use std::collections::{BTreeMap, VecDeque};

use gabion_rule::Monotonic;
use gabion_wire::{Message, Segment};

use crate::limits::{MS, SECOND};
use crate::ownership::Event;

/// The most messages that are sent and not acknowledged.
const WINDOW: usize = 512;
/// The stream starts again if more messages than this are queued when a retransmission is due.
const QUEUE_MAX: usize = 1 << 21;
/// How long an ack, or the release of a charged grant, waits for another frame to carry it.
const DELAY_NS: u64 = 2 * MS;
/// Added to two round trips for the first retransmission, since the peer may hold its ack back for
/// `DELAY_NS`.
const RETRY_SLACK_NS: u64 = 5 * MS;
/// Later retransmissions wait for one round trip plus a backoff, which doubles up to this.
const RETRY_MAX_NS: u64 = 30 * MS;
/// A peer is silent if it has acknowledged nothing for this long and for this many transmissions.
const SILENT_NS: u64 = 250 * MS;
const SILENT_TRIES: u32 = 4;
/// An ack is overdue after this long and one retransmission. That is less than the 50 ms for which
/// a request waits for its grant by default.
const OVERDUE_NS: u64 = 30 * MS;
/// The interval between attempts to reach a silent peer.
const PROBE_NS: u64 = SECOND / 4;

/// Both directions of the stream with one peer.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// The peer's member id, a hash that identifies that run of the peer.
    pub(crate) member: u64,
    /// This side's generation. It is odd if it began by giving up on the peer.
    generation: u64,
    /// The peer's generation. The stream is *open* once that is known, and it is 0 until then.
    theirs: u64,
    /// The unacknowledged messages. The first has the number `acked`, and the first `sent` of them
    /// have been transmitted.
    queue: VecDeque<Message>,
    acked: u64,
    sent: usize,
    /// Messages that must not overtake this member's counts. Each waits until the peer has
    /// acknowledged the dirty log up to the given position. The node, and not this file, fills and
    /// empties this queue.
    pub(crate) deferred: VecDeque<(u64, Message)>,
    /// The number of the next message to deliver.
    received: u64,
    /// Messages that have arrived out of order, by number.
    early: BTreeMap<u64, Message>,
    /// When the ack or the unsent messages must go out; `None` if there is neither.
    send_at: Option<Monotonic>,
    /// Set while a transmission is unanswered.
    timer: Option<Timer>,
    /// Whether this side has given up on the peer, and has not heard from it since.
    pub(crate) is_silent: bool,
}

/// The retransmission timer.
#[derive(Clone, Copy, Debug)]
struct Timer {
    /// When the wait for the current ack began.
    since: Monotonic,
    /// When to transmit again.
    retry_at: Monotonic,
    /// The transmissions so far, including the first.
    tries: u32,
}

impl Timer {
    fn start(now: Monotonic, round_trip_ns: u64) -> Timer {
        Timer {
            since: now,
            retry_at: now + 2 * round_trip_ns + RETRY_SLACK_NS,
            tries: 1,
        }
    }
}

/// What a channel needs from its node.
pub(crate) struct Env<'e> {
    pub(crate) now: Monotonic,
    pub(crate) round_trip_ns: u64,
    /// The latest even generation that any channel of the node has taken.
    pub(crate) generation: &'e mut u64,
    pub(crate) events: &'e mut VecDeque<Event>,
}

impl Channel {
    /// A channel under the node's next even generation.
    pub(crate) fn new(member: u64, latest_generation: &mut u64) -> Channel {
        *latest_generation += 2;
        Channel {
            member,
            generation: *latest_generation,
            ..Channel::default()
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.theirs != 0
    }

    /// Whether the peer should have answered by now.
    pub(crate) fn is_overdue(&self, now: Monotonic) -> bool {
        self.timer
            .is_some_and(|timer| timer.tries > 1 && now >= timer.since + OVERDUE_NS)
    }

    /// Queues a message, or drops it if the stream is not open.
    pub(crate) fn push(&mut self, message: Message, now: Monotonic) {
        // Any unacknowledged message already tests whether the peer is alive.
        if self.is_open() && (message != Message::Ping || self.queue.is_empty()) {
            self.queue.push_back(message);
            self.send_by(
                now,
                matches!(message, Message::Release { charged: true, .. }),
            );
        }
    }

    /// Schedules a segment, at once or, if it `may_wait`, within [`DELAY_NS`].
    fn send_by(&mut self, now: Monotonic, may_wait: bool) {
        let due_at = if may_wait { now + DELAY_NS } else { now };
        self.send_at = Some(self.send_at.map_or(due_at, |earlier| earlier.min(due_at)));
    }

    /// When there is next something to send; `Monotonic::MAX` for never.
    pub(crate) fn due_at(&self) -> Monotonic {
        // A channel that is not open must send a first segment, to state its generation.
        let idle_at = if self.is_open() {
            Monotonic::MAX
        } else {
            Monotonic::ZERO
        };
        let retry_at = self.timer.map_or(idle_at, |timer| timer.retry_at);
        self.send_at.map_or(retry_at, |due_at| due_at.min(retry_at))
    }

    /// Whether the segment shows that the peer has given up on this member: it starts a new, odd
    /// generation while this side still has the stream open.
    pub(crate) fn is_given_up(&self, segment: &Segment) -> bool {
        self.is_open() && segment.generation > self.theirs && segment.generation % 2 == 1
    }

    /// Applies a segment's generation and ack, and delivers its messages in order as events.
    pub(crate) fn receive(&mut self, segment: Segment, env: &mut Env<'_>) {
        // The segment is from before the peer last started again.
        if segment.generation < self.theirs.max(1) {
            return;
        }
        // The peer has started, or started again. Both directions begin at message 0, and this side
        // keeps its own generation.
        if segment.generation > self.theirs {
            if self.is_open() {
                env.events.push_back(Event::Closed(self.member));
            }
            env.events.push_back(Event::Opened(self.member));
            *self = Channel {
                member: self.member,
                generation: self.generation,
                theirs: segment.generation,
                ..Channel::default()
            };
        }
        // Unless the peer echoes this side's generation, its numbers refer to an earlier stream. It
        // then only gets a reply, from which it learns the generation.
        let is_current = segment.echo == self.generation;
        if !is_current || !segment.messages.is_empty() {
            // The ack may wait, unless it reports a gap or a duplicate, or answers a ping.
            let is_next = is_current && segment.first == self.received;
            self.send_by(
                env.now,
                is_next && !segment.messages.contains(&Message::Ping),
            );
        }
        if !is_current {
            return;
        }
        // `fresh` is the number of messages that this ack covers for the first time. An ack that is
        // old, or that goes beyond the queue, is ignored.
        let fresh = usize::try_from(segment.received.saturating_sub(self.acked));
        if let Some(fresh) = fresh.ok().filter(|n| (1..=self.queue.len()).contains(n)) {
            // The ack opens the window for messages that were waiting.
            if self.queue.len() > WINDOW {
                self.send_by(env.now, false);
            }
            self.queue.drain(..fresh);
            if self.queue.is_empty() {
                // Returns the memory of a burst.
                self.queue.shrink_to(WINDOW);
            }
            self.acked = segment.received;
            self.sent = self.sent.saturating_sub(fresh);
            self.timer = (self.sent > 0).then(|| Timer::start(env.now, env.round_trip_ns));
        }
        // Duplicates and messages beyond the window are dropped. The rest wait in `early` until all
        // messages before them have been delivered.
        let wanted = self.received..self.received + WINDOW as u64;
        let numbered = (segment.first..u64::MAX).zip(segment.messages);
        self.early
            .extend(numbered.filter(|(number, _)| wanted.contains(number)));
        while let Some(message) = self.early.remove(&self.received) {
            self.received += 1;
            env.events.push_back(Event::Message(self.member, message));
        }
    }

    /// The next segment, if one is due or waiting. Its messages take at most `bytes`.
    pub(crate) fn transmit(&mut self, mut bytes: usize, env: &mut Env<'_>) -> Option<Segment> {
        if self.send_at.is_none() && self.due_at() > env.now {
            return None;
        }
        self.retry(env);
        let unsent = self.queue.iter().take(WINDOW).skip(self.sent);
        let mut messages = Vec::new();
        for message in unsent {
            let Some(left) = bytes.checked_sub(message.bytes()) else {
                break;
            };
            bytes = left;
            messages.push(*message);
        }
        let first = self.acked + self.sent as u64;
        self.sent += messages.len();
        // If the frame was too small for all that the window allows, the next segment is due at
        // once.
        self.send_at = (self.sent < self.queue.len().min(WINDOW)).then_some(env.now);
        // A first segment is repeated too, until the peer answers it.
        if self.sent > 0 || !self.is_open() {
            let first_try = Timer::start(env.now, env.round_trip_ns);
            self.timer.get_or_insert(first_try);
        }
        Some(Segment {
            generation: self.generation,
            echo: self.theirs,
            received: self.received,
            first,
            messages,
        })
    }

    /// If the timer has run out, goes back to the first unacknowledged message or gives up.
    fn retry(&mut self, env: &mut Env<'_>) {
        let Some(mut timer) = self.timer.filter(|timer| timer.retry_at <= env.now) else {
            return;
        };
        let timed_out = timer.tries >= SILENT_TRIES && env.now - timer.since >= SILENT_NS;
        if self.is_open() && (timed_out || self.queue.len() > QUEUE_MAX) {
            env.events.push_back(Event::Closed(self.member));
            *self = Channel::new(self.member, env.generation);
            // An odd generation tells the peer that it was given up on.
            self.generation += 1;
        }
        self.is_silent |= timed_out;
        // The backoff is 4, 8 and 16 ms, and then 30 ms.
        let backoff_ns = (DELAY_NS << timer.tries.min(8)).min(RETRY_MAX_NS);
        let delay_ns = if self.is_silent {
            PROBE_NS
        } else {
            env.round_trip_ns + backoff_ns
        };
        timer.retry_at = env.now + delay_ns;
        timer.tries = timer.tries.saturating_add(1);
        self.timer = Some(timer);
        self.sent = 0;
    }
}

#[cfg(test)]
mod tests;

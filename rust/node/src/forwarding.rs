//! Forwarding, the alternative to the full mesh for large clusters.
//!
//! In the mesh, each member sends its own counts to every peer: one hop, but O(n) frames per round
//! for n members. With forwarding, each round goes to a few random peers, which pass on what is new
//! to them in their next round: several hops, but O(log n) frames.
//!
//! # Rounds
//!
//! An *update* is an increase in the count of one limiter, epoch, key and origin, either published
//! locally or received in a `spread` section. Updates queue for the next round, coalesced per cell
//! and origin. Beyond 65,536, they are counted (`news_overflow`) and left to anti-entropy
//! (`repair::entropy`), which recovers whatever forwarding drops.
//!
//! A round sends the queued updates, with their current counts, to `k = ceil(ln n) + 2` random live
//! peers. With `fanout=N`, k is `max(N, ceil(ln n) + 1)`. Peers that have failed to acknowledge
//! their last three frames are chosen only if there are too few others. A member receives each
//! update from k peers on average, so it misses one with a probability of about e^-k. For 100
//! members, k is 7 and that probability is about 0.1%.
//!
//! A round is encoded once, into as few frame-sized *packets* as possible, and the packets' numbers
//! are queued on the chosen links. Updates beyond 64 packets wait for the next round.
//!
//! Rounds are at least `max(min emit interval, 2 x k x packets / packets per second)` apart. The
//! factor 2 counts each frame's ack, so the packet budget holds under any load. With k = 7, 5
//! packets and a budget of 10,000 a second, the next round follows after 7 ms.
//!
//! Packets use the links' usual acks, window and loss detection. A lost packet is resent unchanged,
//! unless it is over 4 s old or the peer has missed three frames. Other forwarders and anti-entropy
//! then cover it.
// defines: dis-1, dis-2, dis-3, dis-4, dis-5

mod packet;

use std::collections::VecDeque;

use gabion_rule::Monotonic;
use gabion_wire::FLAG_SPARSE;

use crate::context::Context;
use crate::frame::SpreadPlan;
use crate::limits::{AUTO_MEMBERS, Fanout, MS, SECOND};
use crate::membership::{LinkEvent, Membership, set_for_link};
use crate::store::origins::OriginIdx;

/// Most updates queued for a round.
const UPDATES_MAX: usize = 1 << 16;
/// Most packets in one round.
const ROUND_PACKETS: usize = 64;
/// How many packets are kept for retransmission and for links that cannot send yet, and for how
/// long.
const PACKETS_MAX: usize = 1_024;
const PACKET_LIFE_NS: u64 = 4 * SECOND;
/// Most packets queued on one link.
const QUEUE_MAX: usize = 256;
/// How many peers a round reaches in addition to ln(members), unless the fanout is set to a number.
const BEYOND_LN: usize = 2;
/// Consecutive timeouts after which a peer is chosen last.
const UNANSWERED: u32 = 3;
/// Most repaired rows that are forwarded per second.
const ANSWERS_PER_SECOND: u64 = 1_000;
/// Most keepalives per second from a forwarding member. spec: dis-9
const KEEPALIVES_PER_SECOND: usize = 32;
/// After receiving forwarded rows, a member takes part in anti-entropy for this long. spec: dis-6
const TAKES_PART_NS: u64 = 10 * SECOND;

/// A count that rose. Updates sort by epoch group and cell, the order in which they are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Update {
    pub(crate) group: u32,
    pub(crate) cell: u32,
    /// `NO_ORIGIN` for this member.
    pub(crate) origin: OriginIdx,
}

/// Encoded spread sections, and when they were built.
#[derive(Debug)]
struct Packet {
    bytes: Box<[u8]>,
    /// How many sections `bytes` holds.
    sections: usize,
    built_at: Monotonic,
}

/// The queued updates and the recent packets. The caller supplies all randomness.
#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Whether this member's own rows are sent by forwarding.
    active: bool,
    /// The number of members at the last check, this one included.
    members: usize,
    updates: Vec<Update>,
    packets: VecDeque<Packet>,
    /// The number of the first packet in `packets`.
    first: u64,
    /// The earliest time for the next round.
    next_at: Monotonic,
    /// The minimum interval between rounds, as set by the last round's size.
    floor_ns: u64,
    /// When forwarded rows last arrived.
    heard_at: Option<Monotonic>,
    /// When the next anti-entropy exchange is due.
    entropy_due_at: Monotonic,
    /// For each link, the numbers of the packets to send.
    queues: Vec<VecDeque<u64>>,
    /// The token bucket for forwarding repaired rows, and when it was last refilled.
    answer_tokens: u64,
    answer_refilled_at: Monotonic,
}

/// ceil(ln n), computed in integers so that every machine agrees.
fn ceil_ln(n: usize) -> usize {
    // floor(e^0), floor(e^1), ...
    const POWERS: [usize; 12] = [
        1, 2, 7, 20, 54, 148, 403, 1_096, 2_980, 8_103, 22_026, 59_874,
    ];
    POWERS.iter().take_while(|power| **power < n).count()
}

impl Forwarding {
    /// Whether own rows are sent by forwarding rather than to every peer.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Gives a new link an empty queue, and drops the queue of a link that has gone down.
    pub(crate) fn on_link_event(&mut self, link_id: usize, event: &LinkEvent) {
        if let LinkEvent::Added | LinkEvent::Down { .. } = event {
            set_for_link(&mut self.queues, link_id, VecDeque::new());
        }
    }

    fn packet(&self, number: u64) -> Option<&Packet> {
        let index = number.checked_sub(self.first)?;
        self.packets.get(usize::try_from(index).ok()?)
    }

    /// The number that the next packet gets.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.packets.len() as u64
    }

    /// Drops the oldest packets while they are too many or too old to be sent again.
    pub(crate) fn forget_old(&mut self, now: Monotonic) {
        while self.packets.len() > PACKETS_MAX
            || self
                .packets
                .front()
                .is_some_and(|p| p.built_at + PACKET_LIFE_NS <= now)
        {
            self.packets.pop_front();
            self.first += 1;
        }
    }

    /// Whether this member takes part in anti-entropy: it forwards, or has lately received
    /// forwarded rows, and so may have missed some.
    pub(crate) fn takes_part(&self, now: Monotonic) -> bool {
        self.active
            || self
                .heard_at
                .is_some_and(|heard_at| now < heard_at + TAKES_PART_NS)
    }

    /// The minimum interval between rounds, as set by the last round's size.
    pub(crate) fn floor_ns(&self) -> u64 {
        self.floor_ns
    }

    /// Whether to forward rows that have just arrived.
    ///
    /// Rows that `answer` a repair are forwarded too, since other members may have missed them, but
    /// only up to 1,000 per second. The cap keeps a member that is catching up from flooding its
    /// peers with counts that they already have.
    // defines: dis-7
    pub(crate) fn may_forward(&mut self, rows: u64, answer: bool, now: Monotonic) -> bool {
        if !answer {
            // Rows of an ordinary round always go on.
            self.heard_at = Some(now);
            return true;
        }
        let gained = now.nanos_since(self.answer_refilled_at) / MS * (ANSWERS_PER_SECOND / 1_000);
        self.answer_tokens = (self.answer_tokens + gained).min(ANSWERS_PER_SECOND);
        self.answer_refilled_at = now;
        let may = rows <= self.answer_tokens;
        if may {
            self.answer_tokens -= rows;
        }
        may
    }

    /// Members that are configured or up, this one included.
    fn members_seen(membership: &Membership) -> usize {
        let peers = membership
            .links()
            .iter()
            .filter(|l| (l.is_configured() || l.is_up()) && !l.is_alias());
        peers.count() + 1
    }

    /// How many peers a round is sent to.
    fn fanout(members: usize, cx: &Context) -> usize {
        let ln = ceil_ln(members);
        match cx.t.fanout {
            Fanout::Members(n) => usize::from(n).max(ln + 1),
            Fanout::Auto | Fanout::Mesh => ln + BEYOND_LN,
        }
    }

    /// Switches between mesh and forwarding, and scales the keepalive interval to the cluster size.
    ///
    /// `fanout=mesh` and `fanout=auto` use the mesh, which needs fewer bytes and less CPU at every
    /// measured size. `fanout=N` forwards once there are more peers than a round reaches, which is
    /// at least N. Configured peers count, and so do any others that are up.
    // defines: dis-11
    pub(crate) fn choose_dissemination(&mut self, membership: &mut Membership, cx: &mut Context) {
        let members = Self::members_seen(membership);
        self.members = members;
        let active = match cx.t.fanout {
            Fanout::Mesh => false,
            Fanout::Members(_) => members > Self::fanout(members, cx) + 1,
            // 25% hysteresis, so that one flapping member does not toggle the mode. `AUTO_MEMBERS`
            // is `None` at present, so this is always false.
            Fanout::Auto => AUTO_MEMBERS.is_some_and(|from| {
                let slack = if self.active { from / 4 } else { 0 };
                members >= from - slack
            }),
        };
        if active != self.active {
            self.active = active;
            cx.stats.forwarding = u64::from(active);
            // The links' cached deadlines depend on the mode.
            cx.due.invalidate();
        }
        // With 100 peers, each link's keepalives are 4 times as far apart: 25 a second in total.
        let slow = members
            .saturating_sub(1)
            .div_ceil(KEEPALIVES_PER_SECOND)
            .max(1) as u64;
        membership.slow_down(active, slow);
    }

    /// The header flags for sequenced frames. The *sparse* flag tells the peer that this member
    /// forwards, and so may send keepalives less often.
    pub(crate) fn spread_flags(&self) -> u8 {
        if self.active { FLAG_SPARSE } else { 0 }
    }

    /// Queues an update for the next round.
    pub(crate) fn queue_update(
        &mut self,
        group: u32,
        cell: u32,
        origin: OriginIdx,
        cx: &mut Context,
    ) {
        let updates = &mut self.updates;
        if updates.len() >= UPDATES_MAX {
            // Duplicates are removed lazily, when the queue is full or a round runs.
            updates.sort_unstable();
            updates.dedup();
        }
        if updates.len() >= UPDATES_MAX {
            cx.stats.news_overflow += 1;
        } else {
            updates.push(Update {
                group,
                cell,
                origin,
            });
        }
    }

    /// Runs a round if one is due: encodes the queued updates, queues the packets on random links,
    /// and returns those links.
    pub(crate) fn spread_round(
        &mut self,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
        cx: &mut Context,
    ) -> Vec<usize> {
        let now = cx.now.mono;
        // A member that is stopping does not wait for the next round's time.
        if self.updates.is_empty() || (now < self.next_at && !cx.leaving) {
            return Vec::new();
        }
        let k = Self::fanout(self.members, cx);
        let targets = Self::choose_targets(k, rng, membership);
        self.forget_old(now);
        if targets.is_empty() {
            // No peer is up. One that comes up later catches up through digests.
            self.updates.clear();
            return targets;
        }
        let from = self.end();
        self.build_packets(cx);
        let end = self.end();
        // Each packet goes to each target, and each frame is answered by an ack.
        let frames = 2 * (end - from) * targets.len() as u64;
        let paced = frames.saturating_mul(SECOND) / cx.t.packets_per_second.max(1);
        self.floor_ns = paced.max(cx.t.min_emit_interval_ns);
        self.next_at = now + self.floor_ns;
        cx.stats.spread_rounds += 1;
        cx.stats.packets_built += end - from;
        for &link_id in &targets {
            let queue = &mut self.queues[link_id];
            queue.extend(from..end);
            // A link that has fallen too far behind loses its oldest packets.
            cx.stats.packets_given_up +=
                queue.drain(..queue.len().saturating_sub(QUEUE_MAX)).len() as u64;
        }
        targets
    }

    /// Whether a link's peer is acknowledging frames; `None` if the link cannot be used.
    fn is_responsive(link_id: usize, membership: &Membership) -> Option<bool> {
        let link = membership.links().get(link_id)?;
        let up = link.is_up() && !link.is_alias() && !link.has_left();
        up.then(|| link.tx().time_outs() < UNANSWERED)
    }

    /// Up to `k` random live links, preferring responsive ones.
    fn choose_targets(
        k: usize,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Vec<usize> {
        // In a large cluster, a few random probes usually find enough without a full scan.
        let mut found = Vec::with_capacity(k);
        let link_count = membership.links().len() as u64;
        let probes = if link_count > 4 * k as u64 { 3 * k } else { 0 };
        for _ in 0..probes {
            let link_id = usize::try_from(rng() % link_count).unwrap_or(0);
            if Self::is_responsive(link_id, membership) == Some(true) && !found.contains(&link_id) {
                found.push(link_id);
            }
            if found.len() == k {
                return found;
            }
        }
        Self::choose_among_all(k, rng, membership)
    }

    /// Draws from all responsive links, and fills up with unresponsive ones.
    fn choose_among_all(
        k: usize,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Vec<usize> {
        let mut responsive = Vec::new();
        let mut unresponsive = Vec::new();
        for link_id in 0..membership.links().len() {
            match Self::is_responsive(link_id, membership) {
                Some(true) => responsive.push(link_id),
                Some(false) => unresponsive.push(link_id),
                None => {}
            }
        }
        draw(&mut responsive, k, rng);
        draw(&mut unresponsive, k - responsive.len(), rng);
        responsive.append(&mut unresponsive);
        responsive
    }

    /// A random link that is up, for anti-entropy.
    pub(crate) fn choose_one(
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Option<usize> {
        Self::choose_targets(1, rng, membership).first().copied()
    }

    /// Encodes the queued updates, sorted by epoch group and cell. Those that do not fit stay
    /// queued.
    fn build_packets(&mut self, cx: &mut Context) {
        let mut updates = std::mem::take(&mut self.updates);
        updates.sort_unstable();
        updates.dedup();
        let done = self.encode(&updates, ROUND_PACKETS, cx);
        updates.drain(..done);
        // Returns the memory of a burst.
        updates.shrink_to(UPDATES_MAX / 16);
        self.updates = updates;
    }

    /// Takes as many of a link's queued packets as fit in the frame. Their numbers must be
    /// consecutive, because a sent frame records them as one range.
    pub(crate) fn plan_packets(
        &mut self,
        link_id: usize,
        free_bytes: &mut usize,
        cx: &mut Context,
    ) -> SpreadPlan {
        let mut plan = SpreadPlan::default();
        while let Some(number) = self.queues[link_id].front().copied() {
            let run = plan.packets.last().is_none_or(|last| last + 1 == number);
            // `forget_old` may have dropped the packet while it waited.
            let Some(packet) = self.packet(number) else {
                self.queues[link_id].pop_front();
                cx.stats.packets_given_up += 1;
                continue;
            };
            if packet.bytes.len() > *free_bytes || !run {
                break;
            }
            *free_bytes -= packet.bytes.len();
            plan.packets.push(number);
            self.queues[link_id].pop_front();
        }
        plan
    }

    /// Writes the planned packets and whole digests, and returns whether all of them fitted.
    pub(crate) fn write_packets(
        &self,
        w: &mut gabion_wire::FrameWriter<'_>,
        plan: &SpreadPlan,
    ) -> bool {
        let packets = plan.packets.iter().filter_map(|n| self.packet(*n));
        let mut complete = true;
        for packet in packets {
            complete &= w.encoded(packet.sections, &packet.bytes).is_ok();
        }
        complete && plan.wholes.iter().all(|d| w.whole_digest(d).is_ok())
    }

    /// Queues the packets of a lost frame again, unless the peer is unresponsive.
    pub(crate) fn packets_lost(
        &mut self,
        link_id: usize,
        lost: std::ops::Range<u64>,
        membership: &Membership,
        cx: &mut Context,
    ) {
        let Some(link) = membership.links().get(link_id) else {
            return;
        };

        if link.tx().time_outs() >= UNANSWERED {
            cx.stats.packets_given_up += lost.end - lost.start;
            return;
        }
        // They go to the front, in their original order.
        for number in lost.rev() {
            self.queues[link_id].push_front(number);
        }
    }

    /// When a round or anti-entropy is due.
    pub(crate) fn spread_deadline(&self, cx: &Context) -> Option<Monotonic> {
        if cx.stats.peers_up == 0 || cx.leaving {
            return None;
        }
        let round = (!self.updates.is_empty()).then_some(self.next_at);
        let entropy = self.takes_part(cx.now.mono).then_some(self.entropy_due_at);
        round.into_iter().chain(entropy).min()
    }

    /// Rounds until an update has reached every member, including one spare for those it missed.
    pub(crate) fn hops(&self, cx: &Context) -> u64 {
        if !self.active {
            return 1;
        }
        let k = Self::fanout(self.members, cx);
        let mut reached = 1usize;
        let mut hops = 1;
        while reached < self.members {
            reached = reached.saturating_mul(k.max(2));
            hops += 1;
        }
        hops
    }

    /// Bytes held by updates, packets and queues.
    pub(crate) fn spread_bytes(&self) -> usize {
        // A `Packet` takes 32 bytes besides its content, and a queued number takes 8.
        let packets: usize = self.packets.iter().map(|p| p.bytes.len() + 32).sum();
        let queues: usize = self.queues.iter().map(|queue| queue.capacity() * 8).sum();
        packets + queues + self.updates.capacity() * std::mem::size_of::<Update>()
    }

    pub(crate) fn queued_packets(&self, link_id: usize) -> usize {
        self.queues[link_id].len()
    }

    pub(crate) fn queue_packets(&mut self, link_id: usize, numbers: std::ops::Range<u64>) {
        self.queues[link_id].extend(numbers);
    }

    /// Whether an exchange of whole digests is due; if so, schedules the next one for half a
    /// keepalive interval later. spec: dis-6
    pub(crate) fn take_entropy_turn(&mut self, cx: &Context) -> bool {
        let now = cx.now.mono;
        let due = self.takes_part(now) && now >= self.entropy_due_at && !cx.leaving;
        if due {
            self.entropy_due_at = now + cx.t.idle_heartbeat_ns / 2;
        }
        due
    }
}

/// Keeps `k` random elements of `from`, by a partial Fisher-Yates shuffle.
fn draw(from: &mut Vec<usize>, k: usize, rng: &mut dyn FnMut() -> u64) {
    let k = k.min(from.len());
    for i in 0..k {
        let left = (from.len() - i) as u64;
        let j = usize::try_from(rng() % left).unwrap_or(0);
        from.swap(i, i + j);
    }
    from.truncate(k);
}

#[cfg(test)]
#[allow(clippy::cast_possible_truncation)]
mod tests {
    use super::*;
    use crate::store::origins::NO_ORIGIN;
    use crate::testing::{connected, own_count};

    #[test]
    fn a_round_queues_one_packet_for_a_few_of_many_peers() {
        let (mut membership, mut cx) = connected(15);
        let mut forwarding = Forwarding::default();
        while let Some((link_id, event)) = membership.poll_event() {
            forwarding.on_link_event(link_id, &event);
        }
        cx.t.fanout = Fanout::Members(4);
        forwarding.choose_dissemination(&mut membership, &mut cx);
        let (group, id) = own_count(5, &mut cx);
        cx.cells.publish(group, id, 0);
        forwarding.queue_update(group, id, NO_ORIGIN, &mut cx);
        let chosen = forwarding.spread_round(&mut || 7, &membership, &mut cx);
        assert_eq!((forwarding.is_active(), chosen.len()), (true, 4));
        assert!(
            (0..15).all(|link_id| forwarding.queued_packets(link_id)
                == usize::from(chosen.contains(&link_id)))
        );
    }

    #[test]
    fn the_logarithm_is_rounded_up() {
        for n in 1..=2_000usize {
            let exact = (n as f64).ln().ceil() as usize;
            assert_eq!(ceil_ln(n), exact, "{n}");
        }
    }

    #[test]
    fn a_draw_is_fair_and_takes_each_at_most_once() {
        let mut x = 3u64;
        let mut rng = move || {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            x >> 11
        };
        let mut seen = [0u32; 20];
        for _ in 0..10_000 {
            let mut from: Vec<usize> = (0..20).collect();
            draw(&mut from, 5, &mut rng);
            from.sort_unstable();
            from.dedup();
            assert_eq!(from.len(), 5);
            from.iter().for_each(|i| seen[*i] += 1);
        }
        assert!(seen.iter().all(|n| (2_200..2_800).contains(n)), "{seen:?}");
    }
}

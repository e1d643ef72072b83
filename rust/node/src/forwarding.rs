//! Dissemination by forwarding: what is news, whom a round tells, what a frame carries of it.
//!
//! I own the news that waits, the packets of the last rounds and who is chosen. I promise: a round
//! goes to few members whatever their number; news is encoded once per round; everything that
//! waits is bounded, and what is dropped is left to anti-entropy. spec: dis-1 to dis-5
//!
//! I never decide what is published when (that is `emit`), and never draw a random number: the
//! caller gives them.

mod packet;

use std::collections::VecDeque;

use gabion_wire::FLAG_SPARSE;

use crate::context::Context;
use crate::forwarding::packet::Packet;
use crate::limits::{Fanout, AUTO_MEMBERS, MS, SECOND};
use crate::membership::link::Link;
use crate::membership::{set_for_link, LinkEvent, Membership};
use crate::store::origins::OriginIdx;

/// News that waits for a round, at most. spec: dis-1
const NEWS_MAX: usize = 1 << 16;
/// Packets of one round, at most. spec: dis-3
const ROUND_PACKETS: usize = 64;
/// Packets kept for repeats and full windows, at most, and for how long. spec: dis-5
const PACKETS_MAX: usize = 1_024;
const PACKET_LIFE_NS: u64 = 4 * SECOND;
/// Packets that wait on one link, at most.
const QUEUE_MAX: usize = 256;
/// Members told beyond ln n. spec: dis-2
const BEYOND_LN: usize = 2;
/// Frames without an answer after which a member is chosen last. spec: dis-2
const UNANSWERED: u32 = 3;
/// Rows of answers that are forwarded per second. spec: dis-7
const ANSWERS_PER_SECOND: u64 = 1_000;
/// Liveness frames per second of a member that forwards. spec: dis-9
const BEATS_PER_SECOND: usize = 32;
/// A member that was forwarded to takes part in anti-entropy for this long. spec: dis-6
const TAKES_PART_NS: u64 = 10 * SECOND;

/// One count that is news: shelf, cell, origin (`NO_ORIGIN` = own).
pub(crate) type News = (u32, u32, OriginIdx);

/// What goes into a frame.
#[derive(Debug, Default)]
pub(crate) struct SpreadPlan {
    packets: Vec<u64>,
    pub(crate) wholes: Vec<gabion_wire::WholeDigest>,
}

impl SpreadPlan {
    pub(crate) fn wants_ack(&self) -> bool {
        !self.packets.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.packets.is_empty() && self.wholes.is_empty()
    }

    /// What is sent again when the frame is lost: a run of packets.
    pub(crate) fn held(&self) -> Option<(u64, u64)> {
        Some((*self.packets.first()?, *self.packets.last()? + 1))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Own rows go by rounds. spec: dis-11
    active: bool,
    /// Members when that was last looked at, this one included.
    members: usize,
    news: Vec<News>,
    packets: VecDeque<Packet>,
    /// Number of the first packet kept.
    first: u64,
    /// The next round is not before.
    next_ns: u64,
    floor_ns: u64,
    heard_ns: Option<u64>,
    entropy_next_ns: u64,
    /// By link: the numbers of the packets to be sent.
    queues: Vec<VecDeque<u64>>,
    answer_tokens: (u64, u64),
}

/// ceil(ln n), in integers: the same on every machine.
fn ceil_ln(n: usize) -> usize {
    // Whole parts of e^0, e^1, ...
    const POWERS: [usize; 12] = [
        1, 2, 7, 20, 54, 148, 403, 1_096, 2_980, 8_103, 22_026, 59_874,
    ];
    POWERS.iter().take_while(|power| **power < n).count()
}

impl Forwarding {
    /// Whether own rows go by rounds rather than to every peer.
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    pub(crate) fn on_link_event(&mut self, at: usize, event: &LinkEvent) {
        if let LinkEvent::Added | LinkEvent::Down { .. } = event {
            set_for_link(&mut self.queues, at, VecDeque::new());
        }
    }

    fn packet(&self, number: u64) -> Option<&Packet> {
        let at = number.checked_sub(self.first)?;
        self.packets.get(usize::try_from(at).ok()?)
    }

    pub(crate) fn end(&self) -> u64 {
        self.first + self.packets.len() as u64
    }

    pub(crate) fn forget_old(&mut self, now_ns: u64) {
        while self.packets.len() > PACKETS_MAX
            || (self.packets.front()).is_some_and(|p| p.at_ns + PACKET_LIFE_NS <= now_ns)
        {
            self.packets.pop_front();
            self.first += 1;
        }
    }

    /// Takes part in anti-entropy.
    pub(crate) fn takes_part(&self, now_ns: u64) -> bool {
        self.active || self.heard_ns.is_some_and(|at| now_ns < at + TAKES_PART_NS)
    }

    /// Time between two rounds, as the last one set it.
    pub(crate) fn floor_ns(&self) -> u64 {
        self.floor_ns
    }

    /// When a round, or anti-entropy, is due.
    pub(crate) fn deadline_ns(&self, now_ns: u64) -> Option<u64> {
        let round = (!self.news.is_empty()).then_some(self.next_ns);
        let entropy = self.takes_part(now_ns).then_some(self.entropy_next_ns);
        round.into_iter().chain(entropy).min()
    }

    /// Rows arrived. Whether to forward them: those of an `answer` have a budget.
    pub(crate) fn may_forward(&mut self, rows: u64, answer: bool, now_ns: u64) -> bool {
        if !answer {
            self.heard_ns = Some(now_ns);
            return true;
        }
        let (tokens, at) = self.answer_tokens;
        let gained = now_ns.saturating_sub(at) / MS * (ANSWERS_PER_SECOND / 1_000);
        let tokens = (tokens + gained).min(ANSWERS_PER_SECOND);
        let may = rows <= tokens;
        self.answer_tokens = (tokens - if may { rows } else { 0 }, now_ns);
        may
    }

    /// Members that are configured or up, this one included. spec: dis-11
    fn members_seen(membership: &Membership) -> usize {
        let counts = |l: &&Link| (l.is_configured() || l.is_up()) && !l.is_alias();
        membership.links().iter().filter(counts).count() + 1
    }

    /// Whom a round tells, at most. spec: dis-2
    fn fanout(members: usize, cx: &Context) -> usize {
        let ln = ceil_ln(members);
        match cx.t.fanout {
            Fanout::Members(n) => usize::from(n).max(ln + 1),
            Fanout::Auto | Fanout::Mesh => ln + BEYOND_LN,
        }
    }

    /// Whether own rows go by rounds from now on. spec: dis-11
    pub(crate) fn choose_dissemination(&mut self, membership: &mut Membership, cx: &mut Context) {
        let members = Self::members_seen(membership);
        self.members = members;
        let active = match cx.t.fanout {
            Fanout::Mesh => false,
            Fanout::Members(_) => members > Self::fanout(members, cx) + 1,
            // A quarter of slack, so that one member that comes and goes changes nothing.
            Fanout::Auto => AUTO_MEMBERS.is_some_and(|from| {
                let slack = if self.active { from / 4 } else { 0 };
                members >= from - slack
            }),
        };
        if active != self.active {
            self.active = active;
            cx.stats.forwarding = u64::from(active);
            cx.due.invalidate();
        }
        let slow = (members.saturating_sub(1))
            .div_ceil(BEATS_PER_SECOND)
            .max(1) as u64;
        membership.slow_down(active, slow);
    }

    /// Flags of every numbered frame.
    pub(crate) fn spread_flags(&self) -> u8 {
        if self.active {
            FLAG_SPARSE
        } else {
            0
        }
    }

    /// Something to be told in the next round. spec: dis-1
    pub(crate) fn is_news(&mut self, shelf: u32, id: u32, origin: OriginIdx, cx: &mut Context) {
        let news = &mut self.news;
        if news.len() >= NEWS_MAX {
            news.sort_unstable();
            news.dedup();
        }
        if news.len() >= NEWS_MAX {
            cx.stats.news_overflow += 1;
        } else {
            news.push((shelf, id, origin));
        }
    }

    /// Packets of news, to members chosen at random, which it returns. spec: dis-2, dis-3, dis-4
    pub(crate) fn spread_round(
        &mut self,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
        cx: &mut Context,
    ) -> Vec<usize> {
        let now = cx.now.mono_ns;
        if self.news.is_empty() || (now < self.next_ns && !cx.leaving) {
            return Vec::new();
        }
        let k = Self::fanout(self.members, cx);
        let targets = Self::choose_targets(k, rng, membership);
        self.forget_old(now);
        if targets.is_empty() {
            // Nobody to tell: who comes up is told by digests.
            self.news.clear();
            return targets;
        }
        let from = self.end();
        self.build_packets(cx);
        let end = self.end();
        let frames = 2 * (end - from) * targets.len() as u64;
        let paced = frames.saturating_mul(SECOND) / cx.t.packets_per_second.max(1);
        self.floor_ns = paced.max(cx.t.min_emit_interval_ns);
        self.next_ns = now + self.floor_ns;
        cx.stats.spread_rounds += 1;
        cx.stats.packets_built += end - from;
        for &at in &targets {
            let queue = &mut self.queues[at];
            queue.extend(from..end);
            cx.stats.packets_given_up +=
                queue.drain(..queue.len().saturating_sub(QUEUE_MAX)).len() as u64;
        }
        targets
    }

    /// Links that are up are told; those that do not answer only when others do not suffice.
    fn is_good(at: usize, membership: &Membership) -> Option<bool> {
        let link = membership.links().get(at)?;
        let up = link.is_up() && !link.is_alias() && !link.has_left();
        up.then(|| link.tx().unanswered() < UNANSWERED)
    }

    /// At most `k` links that are up, those that answer first.
    fn choose_targets(
        k: usize,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Vec<usize> {
        // In a crowd, a few tries find enough, without a look at everyone.
        let mut found = Vec::with_capacity(k);
        let crowd = membership.links().len() as u64;
        for _ in 0..if crowd > 4 * k as u64 { 3 * k } else { 0 } {
            let at = usize::try_from(rng() % crowd).unwrap_or(0);
            if Self::is_good(at, membership) == Some(true) && !found.contains(&at) {
                found.push(at);
            }
            if found.len() == k {
                return found;
            }
        }
        Self::choose_among_all(k, rng, membership)
    }

    fn choose_among_all(
        k: usize,
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Vec<usize> {
        let (mut good, mut doubtful) = (Vec::new(), Vec::new());
        for at in 0..membership.links().len() {
            match Self::is_good(at, membership) {
                Some(true) => good.push(at),
                Some(false) => doubtful.push(at),
                None => {}
            }
        }
        draw(&mut good, k, rng);
        draw(&mut doubtful, k - good.len(), rng);
        good.append(&mut doubtful);
        good
    }

    /// A random link that is up, for anti-entropy.
    pub(crate) fn choose_one(
        rng: &mut dyn FnMut() -> u64,
        membership: &Membership,
    ) -> Option<usize> {
        Self::choose_targets(1, rng, membership).first().copied()
    }

    /// Encodes what waits, by shelf and cell.
    fn build_packets(&mut self, cx: &mut Context) {
        let mut news = std::mem::take(&mut self.news);
        news.sort_unstable();
        news.dedup();
        let done = self.encode(&news, ROUND_PACKETS, cx);
        news.drain(..done);
        news.shrink_to(NEWS_MAX / 16);
        self.news = news;
    }

    /// Packets that fit what is left of a frame. spec: dis-5
    pub(crate) fn plan_packets(
        &mut self,
        at: usize,
        room: &mut usize,
        cx: &mut Context,
    ) -> SpreadPlan {
        let mut plan = SpreadPlan::default();
        while let Some(number) = self.queues[at].front().copied() {
            let run = plan.packets.last().is_none_or(|last| last + 1 == number);
            let Some(packet) = self.packet(number) else {
                self.queues[at].pop_front();
                cx.stats.packets_given_up += 1;
                continue;
            };
            if packet.bytes.len() > *room || !run {
                break;
            }
            *room -= packet.bytes.len();
            plan.packets.push(number);
            self.queues[at].pop_front();
        }
        plan
    }

    pub(crate) fn write_packets(
        &self,
        w: &mut gabion_wire::FrameWriter<'_>,
        plan: &SpreadPlan,
    ) -> bool {
        let packets = plan.packets.iter().filter_map(|n| self.packet(*n));
        let mut whole = true;
        for packet in packets {
            whole &= w.encoded(packet.sections, &packet.bytes).is_ok();
        }
        whole && plan.wholes.iter().all(|d| w.whole_digest(d).is_ok())
    }

    /// A frame with packets was lost. spec: dis-5
    pub(crate) fn packets_lost(
        &mut self,
        at: usize,
        lost: (u64, u64),
        membership: &Membership,
        cx: &mut Context,
    ) {
        let Some(link) = membership.links().get(at) else {
            return;
        };
        if link.tx().unanswered() >= UNANSWERED {
            cx.stats.packets_given_up += lost.1 - lost.0;
            return;
        }
        for number in (lost.0..lost.1).rev() {
            self.queues[at].push_front(number);
        }
    }

    /// When a round or anti-entropy is due.
    pub(crate) fn spread_deadline_ns(&self, cx: &Context) -> Option<u64> {
        let someone = cx.stats.peers_up > 0 && !cx.leaving;
        self.deadline_ns(cx.now.mono_ns).filter(|_| someone)
    }

    /// Rounds until news is everywhere: the first way, forwards, and one for who was missed.
    pub(crate) fn hops(&self, cx: &Context) -> u64 {
        if !self.active {
            return 1;
        }
        let (members, k) = (self.members, Self::fanout(self.members, cx));
        let (mut reached, mut hops) = (1usize, 1);
        while reached < members {
            reached = reached.saturating_mul(k.max(2));
            hops += 1;
        }
        hops
    }

    /// Bytes that forwarding holds: news, packets, queues.
    pub(crate) fn spread_bytes(&self) -> usize {
        let packets: usize = self.packets.iter().map(|p| p.bytes.len() + 32).sum();
        let queues: usize = self.queues.iter().map(|queue| queue.capacity() * 8).sum();
        packets + queues + self.news.capacity() * std::mem::size_of::<News>()
    }

    pub(crate) fn queued_packets(&self, at: usize) -> usize {
        self.queues[at].len()
    }

    pub(crate) fn queue_packets(&mut self, at: usize, numbers: std::ops::Range<u64>) {
        self.queues[at].extend(numbers);
    }

    /// Whether an exchange of whole digests is due; if so, schedules the next one. spec: dis-6
    pub(crate) fn take_entropy_turn(&mut self, cx: &Context) -> bool {
        let now = cx.now.mono_ns;
        let due = self.takes_part(now) && now >= self.entropy_next_ns && !cx.leaving;
        if due {
            self.entropy_next_ns = now + cx.t.idle_heartbeat_ns / 2;
        }
        due
    }
}

/// Leaves `k` of `from`, chosen at random.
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
        let ((mut membership, mut cx), mut forwarding) = (connected(15), Forwarding::default());
        while let Some((at, event)) = membership.poll_event() {
            forwarding.on_link_event(at, &event);
        }
        cx.t.fanout = Fanout::Members(4);
        forwarding.choose_dissemination(&mut membership, &mut cx);
        let (shelf, id) = own_count(5, &mut cx);
        cx.cells.publish(shelf, id, 0);
        forwarding.is_news(shelf, id, NO_ORIGIN, &mut cx);
        let chosen = forwarding.spread_round(&mut || 7, &membership, &mut cx);
        assert_eq!((forwarding.is_active(), chosen.len()), (true, 4));
        assert!(
            (0..15).all(|at| forwarding.queued_packets(at) == usize::from(chosen.contains(&at)))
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

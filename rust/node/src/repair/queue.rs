//! Schedules repairs: which run, when each sends its next request, and when it ends.
//! spec: rep-8, rep-9
//!
//! Replies have no end marker, so a batch of partitions counts as finished when its rows stop
//! arriving. Every peer may hold the rows of a third member, so such rows are fetched from one peer
//! at a time. Otherwise a joining member would get each row from all of them.

use gabion_rule::Monotonic;
use gabion_wire::Origin;

use crate::frame::SUMS_PER_REQUEST;
use crate::limits::{MAX_REPAIRS, MS, SECOND};
use crate::renumbering::Renumbering;
use crate::repair::state::ALL;
use crate::repair::{Subject, Summary};
use crate::stats::NodeStats;

/// The target number of rows per partition.
const ROWS_PER_PARTITION: u32 = 64;
/// The longest waits for the first and the last row of a reply.
const FIRST_ROW_NS: u64 = SECOND;
const LAST_ROW_NS: u64 = 2 * SECOND;
/// How often an unanswered request is repeated, and the initial delay, which doubles.
const UNANSWERED_MAX: u32 = 5;
const RETRY_DELAY_NS: u64 = 50 * MS;
/// How many peers a starting member asks, in turn, for the digests of all origins.
const PEERS_ASKED: u32 = 3;

/// A digest that did not match, to be repaired from one peer.
#[derive(Debug)]
pub(super) struct Repair {
    link: usize,
    pub(super) limiter: u16,
    pub(super) epoch: u64,
    pub(super) origin: Origin,
    /// The keys are split into 2^`parts_log2` partitions.
    pub(super) parts_log2: u8,
    /// The next partition to request.
    next: u32,
    /// Whether it is one of the repairs that are running.
    active: bool,
    /// Attempts that got no reply, and the earliest time for the next one.
    unanswered: u32,
    retry_at: Monotonic,
    /// When the latest request was sent; 0 before the first.
    asked_at: Monotonic,
    /// When the current request counts as finished, unless more rows arrive.
    quiet_at: Monotonic,
    /// Whether any row has arrived in reply.
    answered: bool,
    /// How many counts it has raised.
    raised: u64,
    /// The peer announced fewer rows than this member holds, so it may have nothing to send.
    peer_has_fewer: bool,
    /// The rows and hash that the peer announced.
    pub(super) announced: Summary,
}

impl Repair {
    fn new(link: usize, limiter: u16, epoch: u64, origin: Origin, rows: u32) -> Repair {
        let parts = rows.div_ceil(ROWS_PER_PARTITION).max(1);
        // The logarithm, rounded up: 5 parts give `0b100`, which has 3 bits, for 8 partitions.
        let bits = u32::BITS - (parts - 1).leading_zeros();
        let most = gabion_wire::limits::MAX_PARTITIONS_LOG2;
        Repair {
            link,
            limiter,
            epoch,
            origin,
            parts_log2: u8::try_from(bits).unwrap_or(most).min(most),
            next: 0,
            active: false,
            unanswered: 0,
            retry_at: Monotonic::ZERO,
            asked_at: Monotonic::ZERO,
            quiet_at: Monotonic::ZERO,
            answered: false,
            raised: 0,
            peer_has_fewer: false,
            announced: Summary::default(),
        }
    }

    fn is_of(&self, subject: Subject) -> bool {
        self.limiter == subject.limiter
            && self.epoch == subject.epoch
            && self.origin == subject.origin
    }

    /// Whether a request has been sent.
    fn is_asked(&self) -> bool {
        self.active && self.asked_at > Monotonic::ZERO
    }

    fn parts(&self) -> u32 {
        1 << self.parts_log2
    }

    /// Schedules a retry if there was no reply, since a frame may have been lost. False if the
    /// repair is over. spec: rep-9
    fn schedule_retry(&mut self, now: Monotonic) -> bool {
        // Only partitions that differ get a reply, and a peer with fewer rows may have none in
        // them. Its silence is therefore no sign of loss.
        if self.answered || self.peer_has_fewer || self.unanswered >= UNANSWERED_MAX {
            return false;
        }
        self.retry_at = now + (RETRY_DELAY_NS << self.unanswered);
        self.unanswered += 1;
        self.start_over();
        true
    }

    /// Returns to the state before the first request.
    fn start_over(&mut self) {
        self.active = false;
        self.answered = false;
        self.next = 0;
        self.asked_at = Monotonic::ZERO;
    }

    /// Whether partitions remain to be requested, and the reply to the previous batch has ended.
    fn has_request(&self, now: Monotonic) -> bool {
        self.active && self.next < self.parts() && now >= self.due_at()
    }

    /// Whether the reply to its last request has ended.
    fn is_over(&self, now: Monotonic) -> bool {
        self.active && self.next >= self.parts() && now >= self.due_at()
    }

    /// How soon the same digest may be repaired again; `None` when asking again would not help, and
    /// the usual backoff stays. With the default base of 2 s, that is 0.5 s after a repair that
    /// raised counts, and 4 s after one that got no reply.
    pub(super) fn retry_ns(&self, base_ns: u64) -> Option<u64> {
        if self.raised > 0 {
            Some(base_ns / 4)
        } else if self.answered || self.peer_has_fewer {
            None
        } else {
            Some(2 * base_ns)
        }
    }

    /// When it sends its next request, or ends.
    fn due_at(&self) -> Monotonic {
        if self.asked_at == Monotonic::ZERO {
            return Monotonic::ZERO;
        }
        self.quiet_at.min(self.asked_at + LAST_ROW_NS)
    }
}

/// The repairs that are running or waiting.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    queue: Vec<Repair>,
    /// Peers asked for the digests of all origins since this member was last alone, and when.
    lists_asked: u32,
    list_asked_at: Monotonic,
}

impl Repairs {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= MAX_REPAIRS
    }

    pub(crate) fn contains(&self, subject: Subject) -> bool {
        self.queue.iter().any(|r| r.is_of(subject))
    }

    pub(crate) fn uses(&self, link: usize) -> bool {
        self.queue.iter().any(|r| r.link == link)
    }

    /// Whether a request for `subject` is out on a link.
    pub(crate) fn awaits(&self, link: usize, subject: Subject) -> bool {
        self.queue
            .iter()
            .any(|r| r.link == link && r.is_asked() && r.is_of(subject))
    }

    /// Queues a repair for a digest of which this member holds `held` rows.
    pub(super) fn push(&mut self, link: usize, subject: Subject, announced: Summary, held: u32) {
        let Subject {
            limiter,
            epoch,
            origin,
        } = subject;
        // Partitions of a whole repair are sized for whichever member holds more rows.
        let rows = if origin == ALL {
            announced.rows.max(held)
        } else {
            announced.rows
        };
        self.queue.push(Repair {
            peer_has_fewer: announced.rows < held,
            announced,
            ..Repair::new(link, limiter, epoch, origin, rows)
        });
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&Repair) -> bool) {
        self.queue.retain(keep);
    }

    /// Follows a reload, which can change the limiters' indexes. Repairs of removed limiters end.
    pub(super) fn renumber(&mut self, renumbering: &Renumbering) {
        self.queue.retain_mut(|r| renumbering.apply(&mut r.limiter));
    }

    pub(super) fn cancel(&mut self, link: usize, subject: Subject) {
        self.retain(|r| r.link != link || !r.is_of(subject));
    }

    pub(crate) fn cancel_link(&mut self, link: usize) {
        self.retain(|r| r.link != link);
    }

    /// Queues the repairs of a link again, from their start.
    pub(super) fn restart_link(&mut self, link: usize) {
        // The stable sort moves them to the back of the queue.
        self.queue.sort_by_key(|r| r.link == link);
        for repair in self.queue.iter_mut().filter(|r| r.link == link) {
            repair.start_over();
        }
    }

    /// Removes a repair that is over. One that went unanswered is retried a few times first.
    pub(super) fn pop_ended(&mut self, now: Monotonic, stats: &mut NodeStats) -> Option<Repair> {
        loop {
            let index = self.queue.iter().position(|r| r.is_over(now))?;
            stats.repairs_timed_out += u64::from(!self.queue[index].answered);
            if !self.queue[index].schedule_retry(now) {
                // Whole repairs run from one peer at a time, in order of arrival. `swap_remove`
                // would let the last overtake the others. spec: dis-8
                return Some(match self.queue[index].origin {
                    ALL => self.queue.remove(index),
                    _ => self.queue.swap_remove(index),
                });
            }
        }
    }

    fn active(&self) -> impl Iterator<Item = &Repair> {
        self.queue.iter().filter(|r| r.active)
    }

    /// Positions of the repairs that could start. Rows of origins other than the peer itself come
    /// from one peer at a time; `peer_on` returns the origin at the other end of a link.
    fn startable<'a>(
        &'a self,
        active_max: usize,
        peer_on: &'a impl Fn(usize) -> Option<Origin>,
    ) -> impl Iterator<Item = usize> + 'a {
        // The link, if any, from which rows of other origins are being fetched already.
        let source = self
            .active()
            .find(|r| peer_on(r.link) != Some(r.origin))
            .map(|r| r.link);
        let candidates = if self.active().count() < active_max {
            self.queue.len()
        } else {
            0
        };
        (0..candidates).filter(move |index| {
            let r = &self.queue[*index];
            !r.active
                && (peer_on(r.link) == Some(r.origin) || source.is_none_or(|link| link == r.link))
        })
    }

    /// Starts repairs until `active_max` are running; returns how many it started.
    pub(super) fn start(
        &mut self,
        active_max: usize,
        now: Monotonic,
        peer_on: impl Fn(usize) -> Option<Origin>,
    ) -> u64 {
        let mut started = 0;
        loop {
            let Some(index) = self
                .startable(active_max, &peer_on)
                .find(|index| now >= self.queue[*index].retry_at)
            else {
                return started;
            };
            self.queue[index].active = true;
            started += 1;
        }
    }

    /// When a running repair next ends or has a request, or a waiting one can start.
    pub(super) fn deadline(
        &self,
        active_max: usize,
        now: Monotonic,
        peer_on: impl Fn(usize) -> Option<Origin>,
    ) -> Option<Monotonic> {
        // A request that is already due waits only for its link to send, and the link has a
        // deadline of its own for that.
        let running = self
            .active()
            .filter(|r| !r.has_request(now))
            .map(Repair::due_at);
        let waiting = self
            .startable(active_max, &peer_on)
            .map(|index| self.queue[index].retry_at);
        running.chain(waiting).min()
    }

    pub(super) fn links_with_requests(&self, now: Monotonic) -> impl Iterator<Item = usize> + '_ {
        self.queue
            .iter()
            .filter(move |r| r.has_request(now))
            .map(|r| r.link)
    }

    pub(crate) fn has_request(&self, link: usize, now: Monotonic) -> bool {
        self.links_with_requests(now).any(|other| other == link)
    }

    /// The next request on a link: its repair, first partition and number of partitions.
    pub(super) fn next_request(
        &mut self,
        link: usize,
        rtt_ns: u64,
        now: Monotonic,
    ) -> Option<(&Repair, u32, u32)> {
        let r = self
            .queue
            .iter_mut()
            .find(|r| r.link == link && r.has_request(now))?;
        let first = r.next;
        let parts = SUMS_PER_REQUEST.min(r.parts() - r.next);
        r.next += parts;
        // 0 would mean that nothing has been asked.
        r.asked_at = now.max(Monotonic::from_nanos(1));
        // The first row gets a long wait, since the peer must compute its sums. Later rows follow
        // closely.
        r.quiet_at = now + (8 * rtt_ns).clamp(200 * MS, FIRST_ROW_NS);
        Some((r, first, parts))
    }

    /// Records reply rows, of which `raised` were new.
    pub(super) fn on_rows(
        &mut self,
        link: usize,
        subject: Subject,
        raised: u64,
        rtt_ns: u64,
        now: Monotonic,
    ) {
        for r in &mut self.queue {
            if r.active && r.link == link && r.is_of(subject) {
                r.answered = true;
                r.raised += raised;
                // The reply counts as ended after four round trips without a row.
                r.quiet_at = now + (4 * rtt_ns).max(20 * MS);
            }
        }
    }

    /// Whether it is time to ask another peer for the digests of all origins.
    ///
    /// A member that has been away learns of the origins that departed meanwhile only by asking. It
    /// asks the first peer at once, and up to two more a second apart.
    pub(super) fn wants_full_list(&self, now: Monotonic) -> bool {
        self.lists_asked == 0
            || (self.lists_asked < PEERS_ASKED && now >= self.list_asked_at + SECOND)
    }

    pub(super) fn asked_for_full_list(&mut self, now: Monotonic) {
        self.lists_asked += 1;
        self.list_asked_at = now;
    }

    /// Starts asking again, as after a time without peers.
    pub(crate) fn restart_full_lists(&mut self) {
        self.lists_asked = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic::from_nanos(1);
    const ANNOUNCED: Summary = Summary { rows: 10, hash: 0 };

    fn subject(node: u64) -> Subject {
        Subject {
            limiter: 0,
            epoch: 0,
            origin: origin(node),
        }
    }

    fn origin(node: u64) -> Origin {
        Origin {
            node,
            incarnation: 1,
        }
    }

    fn peer_on(link: usize) -> Option<Origin> {
        Some(origin(link as u64))
    }

    #[test]
    fn third_origins_are_repaired_from_one_peer_at_a_time() {
        let mut repairs = Repairs::default();
        for (link, node) in [(1, 8), (2, 9), (3, 3)] {
            repairs.push(link, subject(node), ANNOUNCED, 0);
        }
        assert_eq!(repairs.start(0, NOW, peer_on), 0);
        assert_eq!(repairs.start(4, NOW, peer_on), 2);
        assert!(repairs.links_with_requests(NOW).eq([1, 3]));
        repairs.cancel_link(1);
        assert_eq!(repairs.start(4, NOW, peer_on), 1);
        assert!(repairs.has_request(2, NOW));
    }

    #[test]
    fn an_unanswered_repair_is_asked_for_six_times_and_then_ends() {
        let mut repairs = Repairs::default();
        let mut stats = NodeStats::default();
        let mut requests = 0;
        repairs.push(1, subject(1), ANNOUNCED, 0);
        let mut now = NOW;
        while repairs.pop_ended(now, &mut stats).is_none() {
            repairs.start(4, now, peer_on);
            requests += u64::from(repairs.next_request(1, MS, now).is_some());
            now = repairs.deadline(4, now, peer_on).unwrap();
        }
        assert_eq!((requests, stats.repairs_timed_out), (6, 6));
        assert!(!repairs.uses(1));
    }

    #[test]
    fn a_repair_splits_into_about_64_rows() {
        let o = Origin {
            node: 1,
            incarnation: 1,
        };
        for (rows, bits) in [(0, 0), (1, 0), (64, 0), (65, 1), (129, 2), (10_000_000, 18)] {
            assert_eq!(
                Repair::new(0, 0, 0, o, rows).parts_log2,
                bits,
                "{rows} rows"
            );
        }
        assert_eq!(Repair::new(0, 0, 0, o, u32::MAX).parts_log2, 20);
    }
}

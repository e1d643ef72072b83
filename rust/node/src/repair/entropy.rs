//! Anti-entropy for forwarding: random pairs of members compare their counts and repair the
//! differences.
//!
//! Forwarding misses a few members with each update, and a member gets the rows of one origin from
//! many peers, so the members compare whole digests. Twice a second, a member sends its next 16 to
//! a random peer. On a mismatch, the peer queues a repair and replies once with its own digest, so
//! both sides converge. spec: dis-6
//!
//! Digests of busy epoch groups rarely match, so repairs are throttled. An epoch group is repaired
//! at most every 0.5 s, or every 1 s if the last repair raised nothing and nothing has changed
//! locally. After 16 such fruitless repairs, peers with fewer rows are skipped. Repair pauses while
//! the store is full. Repairs start in order of arrival, and a repair from a peer with fewer rows
//! is not retried. A starting member requests all whole digests from three peers in turn.
// defines: dis-8

use gabion_rule::RuleIdx;
use gabion_wire::{Digest, DigestRequest, Scope, WholeDigest};

use crate::context::Context;
use crate::forwarding::{Forwarding, Update};
use crate::limits::MAX_JOBS_PER_LINK;
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::repair::state::{ALL, Job, REPAIR_BATCH_ROWS, WholeList};
use crate::repair::{Repairer, Subject, Summary};
use crate::store::origins::NO_ORIGIN;

/// Most whole digests in one exchange, and in one frame. spec: dis-6
const PER_EXCHANGE: usize = 16;
/// The maximum encoded size of a whole digest, with the header of its section.
const WHOLE_BYTES: usize = 3 + 1 + 1 + 8 + 7 + 5 + 8;
/// No further reply is encoded while a link has this many packets queued.
const ANSWER_QUEUE: usize = 32;
/// Most reply digests queued on one link.
const ANSWERS_MAX: usize = 32;
/// The most times that the half-second repair interval doubles.
const DOUBLINGS: u8 = 1;
/// Consecutive fruitless repairs after which peers that hold fewer rows are skipped.
const FRUITLESS_MAX: u8 = 16;

impl Repairer {
    /// If an exchange is due, queues whole digests for a random peer and returns its link.
    /// spec: dis-6
    pub(crate) fn entropy_round(
        &mut self,
        rng: &mut dyn FnMut() -> u64,
        forwarding: &mut Forwarding,
        membership: &Membership,
        cx: &Context,
    ) -> Option<usize> {
        if !forwarding.take_entropy_turn(cx) || cx.cells.group_count() == 0 {
            return None;
        }
        let link_id = Forwarding::choose_one(rng, membership)?;
        // A list that is still being sent to this peer continues instead.
        self.sessions[link_id].whole.get_or_insert(WholeList {
            after: self.walk,
            left: PER_EXCHANGE,
        });
        Some(link_id)
    }

    /// Takes the whole digests that fit in a frame, replies first.
    pub(crate) fn plan_wholes(
        &mut self,
        link_id: usize,
        free_bytes: &mut usize,
        cx: &mut Context,
    ) -> Vec<WholeDigest> {
        let session = &mut self.sessions[link_id];
        let mut out = Vec::new();
        while *free_bytes >= WHOLE_BYTES && out.len() < PER_EXCHANGE {
            let Some((limiter, epoch)) = session.answers.pop_front() else {
                break;
            };
            if let Some(digest) = Self::whole_digest(limiter, epoch, cx) {
                *free_bytes -= WHOLE_BYTES;
                out.push(WholeDigest {
                    answer: true,
                    digest,
                });
            }
        }
        while *free_bytes >= WHOLE_BYTES && out.len() < PER_EXCHANGE {
            let Some(mut list) = session.whole.take().filter(|list| list.left > 0) else {
                break;
            };
            let next = cx.cells.group_after(list.after);
            list.after = next.map(|(_, group)| (group.limiter, group.epoch));
            // A list of all epoch groups, which a starting peer has requested, is not an exchange.
            if list.left <= PER_EXCHANGE {
                self.walk = list.after; // the next exchange continues there
            }
            let Some((limiter, epoch)) = list.after else {
                break;
            };
            if let Some(digest) = Self::whole_digest(limiter, epoch, cx) {
                list.left -= 1;
                *free_bytes -= WHOLE_BYTES;
                out.push(WholeDigest {
                    answer: false,
                    digest,
                });
            }
            session.whole = Some(list);
        }
        cx.stats.digests_out += out.len() as u64;
        out
    }

    /// This member's whole digest of an epoch group. `None` if the epoch group has no rows, or if
    /// its epoch ends too soon for a repair to help.
    fn whole_digest(limiter: RuleIdx, epoch: u64, cx: &Context) -> Option<Digest> {
        if !cx.is_lasting(limiter, epoch) {
            return None;
        }
        let group = cx.cells.group_at(limiter, epoch)?;
        let (rows, hash) = cx.cells.whole_of(group, cx.me);
        let limiter = cx.limiters.wire_name(limiter, epoch)?;
        let scope = Scope {
            limiter,
            epoch,
            origin: None,
        };
        (rows > 0).then_some(Digest { scope, rows, hash })
    }

    /// The row count and hash of all origins' counts in an epoch group.
    pub(super) fn held_whole(group: u32, cx: &Context) -> Summary {
        let (rows, hash) = cx.cells.whole_of(group, cx.me);
        Summary { rows, hash }
    }

    /// Compares a peer's whole digest. A mismatch queues a reply and a repair.
    pub(crate) fn on_whole_digest(
        &mut self,
        link_id: usize,
        whole: &WholeDigest,
        cx: &mut Context,
    ) {
        cx.stats.digests_in += 1;
        let Digest { scope, rows, hash } = whole.digest;
        // `None` for an unknown limiter, or an epoch that is too old or too far ahead.
        let Some(limiter) = cx.accept_scope(scope.limiter, scope.epoch, 0) else {
            return;
        };
        if !cx.is_lasting(limiter, scope.epoch) {
            return;
        }
        // The epoch group is created if need be, since this member may have missed the entire
        // epoch.
        let Ok(group) = cx.cells.group_or_new(limiter, scope.epoch) else {
            return;
        };
        let held = Self::held_whole(group, cx);
        let announced = Summary { rows, hash };
        let name = (limiter, scope.epoch);
        if held == announced {
            cx.stats.digests_matched += 1;
            self.waits.remove(&name);
            return;
        }
        cx.stats.digests_mismatched += 1;

        let answers = &mut self.sessions[link_id].answers;
        // A reply is never answered, or two members that differ would exchange digests for ever.
        if !whole.answer && held.rows > 0 && answers.len() < ANSWERS_MAX && !answers.contains(&name)
        {
            answers.push_back(name);
        }
        if rows > 0 {
            let subject = Subject::whole(limiter, scope.epoch);
            self.want_whole(link_id, group, subject, held, announced, cx);
        }
    }

    /// Queues a repair of all origins, unless it is backed off or would be futile. `held` and
    /// `announced` are this member's and the peer's digest.
    fn want_whole(
        &mut self,
        link_id: usize,
        group: u32,
        subject: Subject,
        held: Summary,
        announced: Summary,
        cx: &mut Context,
    ) {
        let now = cx.now.mono;
        let queued = self.repairs.contains(subject);
        // A saturated epoch group has lost counts to a full store, and would lose them again.
        let full = self.repairs.is_full() || cx.cells.is_saturated(group);
        let wait = self
            .waits
            .entry((subject.limiter, subject.epoch))
            .or_default();
        // If this member's digest is the same as at the last repair, that repair brought nothing.
        let fruitless = if wait.held == held {
            wait.fruitless.saturating_add(1)
        } else {
            0
        };
        let futile = fruitless > FRUITLESS_MAX && announced.rows < held.rows;
        if now < wait.next_at || queued || full || futile {
            cx.stats.repairs_backed_off += 1;
            return;
        }
        wait.fruitless = fruitless;
        wait.held = held;
        // With the default of 2 s, the wait is 0.5 s, or 1 s after a fruitless repair.
        let base = cx.t.repair_backoff_ns / 4;
        wait.next_at = now + (base << fruitless.min(DOUBLINGS));
        self.repairs.push(link_id, subject, announced, held.rows);
    }

    /// Queues a peer's request for the rows of all origins. A request for an epoch group that is
    /// not held, or beyond the link's limit on jobs, gets no reply.
    pub(crate) fn on_whole_request(
        &mut self,
        link_id: usize,
        request: &DigestRequest<'_>,
        cx: &mut Context,
    ) {
        cx.stats.requests_in += 1;
        let scope = request.scope;
        let Some(limiter) = cx.accept_scope(scope.limiter, scope.epoch, 0) else {
            return;
        };
        let kept = cx.cells.group_at(limiter, scope.epoch).is_some();
        let session = &mut self.sessions[link_id];
        if !kept || session.jobs.len() >= MAX_JOBS_PER_LINK {
            cx.stats.requests_refused += 1;
            return;
        }
        session
            .jobs
            .push_back(Job::new(limiter, Some(ALL), request));
    }

    /// Turns the request at the head of a link's jobs into packets, a few frames' worth at a time.
    ///
    /// It stops at a job for a single origin, which `plan_jobs` serves. Each row takes a token from
    /// the link's rate limit for repairs.
    pub(crate) fn feed_whole_jobs(
        &mut self,
        link: &Link,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) {
        let session = &mut self.sessions[link.id()];
        while session.jobs.front().is_some_and(Job::is_whole)
            && forwarding.queued_packets(link.id()) < ANSWER_QUEUE
        {
            let tokens = session.repair_tokens(cx.now.mono, cx.t.repair_rows_per_second);
            if tokens == 0 {
                return;
            }
            let Some(mut job) = session.jobs.pop_front() else {
                return;
            };
            let (packets, rows, done) = Self::whole_packets(&mut job, forwarding, cx);
            session.spend_tokens(rows);
            cx.stats.rows_repaired += rows;
            forwarding.queue_packets(link.id(), packets);
            if done {
                continue;
            }
            session.jobs.push_front(job);
            // The tokens that are left would not cover another batch.
            if tokens < rows + REPAIR_BATCH_ROWS {
                return;
            }
        }
    }

    /// Encodes a job's next cells. Returns the packet numbers, the row count, and whether it is
    /// done.
    fn whole_packets(
        job: &mut Job,
        forwarding: &mut Forwarding,
        cx: &mut Context,
    ) -> (std::ops::Range<u64>, u64, bool) {
        let mut updates = Vec::new();
        let mut counts = Vec::new();
        while (updates.len() as u64) < REPAIR_BATCH_ROWS {
            let Some((group, cell)) = Self::whole_next(job, cx) else {
                break;
            };
            // `emitted` is this member's own published count, and `NO_ORIGIN` stands for it.
            if cx.cells.cell(cell).emitted > 0 {
                updates.push(Update {
                    group,
                    cell,
                    origin: NO_ORIGIN,
                });
            }
            cx.cells.counts_of(cell, &mut counts);
            for &(origin, _) in &counts {
                updates.push(Update {
                    group,
                    cell,
                    origin,
                });
            }
        }
        let done = (updates.len() as u64) < REPAIR_BATCH_ROWS;
        let rows = updates.len() as u64;
        (forwarding.packets_of(&updates, cx), rows, done)
    }

    /// The epoch group and id of the next cell to send for a job; `None` when the job is done. The
    /// first call finds the partitions that differ, whose cells are then listed one partition at a
    /// time.
    fn whole_next(job: &mut Job, cx: &Context) -> Option<(u32, u32)> {
        let group = cx.cells.group_at(job.limiter, job.epoch)?;
        if job.differ.is_none() {
            let mine = cx
                .cells
                .whole_sums(group, cx.me, job.parts_log2, job.first, job.sums.len());
            job.differ = Some(job.differing(mine));
        }
        loop {
            if let Some(id) = job.ids.pop() {
                return Some((group, id));
            }
            let part = job.differ.as_mut()?.pop()?;
            job.ids = cx.cells.whole_ids(group, job.parts_log2, part);
        }
    }

    /// Whether rows of this limiter and epoch on the link may be the reply to a whole request.
    pub(crate) fn is_answer(&self, link_id: usize, limiter: u16, epoch: u64) -> bool {
        self.repairs.awaits(link_id, Subject::whole(limiter, epoch))
    }

    /// Credits forwarded rows to the whole repair that is waiting for them, if any. `raised` is how
    /// many of them raised a count.
    pub(crate) fn whole_progressed(
        &mut self,
        link_id: usize,
        limiter: u16,
        epoch: u64,
        raised: u64,
        membership: &Membership,
        cx: &Context,
    ) {
        self.repair_progressed(
            link_id,
            Subject::whole(limiter, epoch),
            raised,
            membership,
            cx,
        );
    }

    /// Drops the backoff state of expired epochs.
    ///
    /// A rolling change of rules must leak nothing. So a row for an unknown rule is counted
    /// (`drop_unknown_limiter`) and neither stored nor forwarded, all state for a rule expires with
    /// the rule's epochs, and origins without rows are recycled.
    // defines: dis-13
    pub(crate) fn expire_whole_backoffs(&mut self, cx: &Context) {
        self.waits
            .retain(|&(limiter, epoch), _| cx.cells.group_at(limiter, epoch).is_some());
    }
}

//! Digest repair: finds and fetches the rows that ordinary replication has missed, through a
//! partition, a full store, or the death of their origin. spec: rep-7, rep-8
//!
//! A member whose digest differs from a peer's splits the keys into partitions of about 64 rows,
//! and sends its sum of row hashes for each. The peer queues that request as a *job*, and replies
//! with the rows of the partitions that differ, within a rate limit per link. If one row of 10,000
//! is missing, the request has 256 sums and the reply about 40 rows.
//!
//! A repair ends when the digest matches, or when the peer has none of the rows and replies "not
//! kept". Some differences last, as when a store is full, so the retries depend on the outcome.
//! They start over whenever the peer reconnects.
//!
//! | Outcome | Retry |
//! |---|---|
//! | The reply raised counts | After 0.5 s |
//! | The reply changed nothing | After 2 s, doubling to 128 s |
//! | No reply | Five times after 50 ms, doubling; then within 4 s |
//! | The peer's nonce changed | Unanswered requests are resent |
//! | The epoch group has lost counts to a full store | When there is space |
//! | The peer holds fewer rows | Six attempts, then only when its digest changes |
// defines: rep-9

mod digest;
mod entropy;
mod queue;
mod session;
mod state;

use std::collections::BTreeMap;

use gabion_rule::{Monotonic, RuleIdx};
use gabion_wire::{DigestRequest, NotKept, Origin, Scope};

use crate::context::Context;
use crate::frame::Request;
use crate::limits::MAX_JOBS_PER_LINK;
use crate::membership::Membership;
use crate::membership::link::Link;
use crate::repair::queue::{Repair, Repairs};
use crate::repair::state::{ALL, Announcer, Job, Session, WholeBackoff};
use crate::replication::Replication;
use crate::store::low_half;

/// What a repair is for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject {
    pub(crate) limiter: RuleIdx,
    pub(crate) epoch: u64,
    pub(crate) origin: Origin,
}

impl Subject {
    /// All origins of an epoch group.
    fn whole(limiter: RuleIdx, epoch: u64) -> Subject {
        Subject {
            limiter,
            epoch,
            origin: ALL,
        }
    }
}

/// A digest without its scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    rows: u32,
    hash: u64,
}

/// Both sides of repair: the repairs that this member runs, and the requests that it serves.
#[derive(Default)]
pub(crate) struct Repairer {
    repairs: Repairs,
    /// Picks the digests to announce for origins that no longer run.
    announcer: Announcer,
    /// Indexed by link.
    sessions: Vec<Session>,
    /// The limiter and epoch after which the next exchange of whole digests starts.
    walk: Option<(u16, u64)>,
    /// The backoff of whole repairs, by limiter and epoch.
    waits: BTreeMap<(u16, u64), WholeBackoff>,
}

impl Repairer {
    /// Starts, ends and gives up repairs. Returns the links that have a request to send.
    pub(crate) fn repairs_on_time(
        &mut self,
        replication: &Replication,
        membership: &Membership,
        cx: &mut Context,
    ) -> Vec<usize> {
        let now = cx.now.mono;
        while let Some(ended) = self.repairs.pop_ended(now, &mut cx.stats) {
            Self::repair_ended(&ended, cx);
        }
        let due = self.repairs.links_with_requests(now).collect();
        let started =
            self.repairs
                .start(Self::active_repairs_max(replication, cx), now, |link_id| {
                    membership.links().get(link_id)?.origin()
                });
        cx.stats.repairs_started += started;
        if started > 0 {
            // The links of the new repairs have requests to send.
            cx.due.invalidate();
        }
        due
    }

    /// How many repairs may run. None run during a snapshot, since it delivers the same rows.
    fn active_repairs_max(replication: &Replication, cx: &Context) -> usize {
        if replication.is_catching_up() {
            0
        } else {
            cx.t.active_repairs
        }
    }

    /// After a snapshot, drops the queued repairs that it has made unnecessary. spec: rep-15
    pub(crate) fn drop_matching_repairs(&mut self, cx: &mut Context) {
        self.repairs.retain(|r| {
            cx.cells.group_at(r.limiter, r.epoch).is_some_and(|group| {
                let matches = match r.origin {
                    // `ALL` stands in for the origin in a whole repair.
                    ALL => Self::held_whole(group, cx) == r.announced,
                    origin => Self::held_digest(group, origin, cx) == Some(r.announced),
                };
                // A saturated epoch group has lost counts to a full store, and would lose them
                // again.
                !matches && !cx.cells.is_saturated(group)
            })
        });
        cx.due.invalidate();
    }

    /// Shortens the backoff after a repair that raised counts or got no reply. Only a repair that
    /// was answered and changed nothing keeps backing off.
    fn repair_ended(r: &Repair, cx: &mut Context) {
        // Whole repairs have a backoff of their own, in `waits`. spec: dis-8
        if r.origin == ALL {
            return;
        }
        let now = cx.now.mono;
        // The long wait was set when the repair was queued, so `None` just leaves it in place.
        let Some(wait) = r.retry_ns(cx.t.repair_backoff_ns) else {
            return;
        };
        let Some(group) = cx.cells.group_at(r.limiter, r.epoch) else {
            return;
        };
        if let Some(backoff) = Self::backoff(group, r.origin, cx) {
            // Later waits also start again near the base.
            backoff.doublings = backoff.doublings.min(1);
            backoff.next_at = backoff.next_at.min(now + wait);
        }
    }

    /// When `repairs_on_time` next has something to do.
    pub(crate) fn repairs_deadline(
        &self,
        replication: &Replication,
        membership: &Membership,
        cx: &Context,
    ) -> Option<Monotonic> {
        self.repairs.deadline(
            Self::active_repairs_max(replication, cx),
            cx.now.mono,
            |link_id| membership.links().get(link_id)?.origin(),
        )
    }

    /// The next request for a link, with this member's sums for `n` partitions from `first` on.
    fn next_request(&mut self, link: &Link, cx: &mut Context) -> Option<Request> {
        let now = cx.now.mono;
        let peer = link.origin();
        let (r, first, n) = self
            .repairs
            .next_request(link.id(), link.tx().srtt_ns, now)?;
        let Repair {
            limiter,
            epoch,
            origin,
            parts_log2: bits,
            ..
        } = *r;
        // A member can also fetch its own counts, which a peer may still hold. The store names
        // remote origins by an index, and this member by `None`.
        let own = origin == cx.me;
        let idx = cx.cells.origins().find(origin);
        let whole = origin == ALL;
        let sums = match cx.cells.group_at(limiter, epoch) {
            Some(group) if whole => cx.cells.whole_sums(group, cx.me, bits, first, n as usize),
            Some(group) if own || idx.is_some() => {
                let which = if own { None } else { idx };
                cx.cells
                    .partition_sums(group, which, bits, first, n as usize)
            }
            // This member holds nothing, so every partition that has rows at the peer will differ.
            _ => vec![0; n as usize],
        };
        // Limiter indexes differ between members, so a frame has the limiter's shared id.
        let short = cx.limiters.wire_name(limiter, epoch)?;
        // A request that names no origin is about the peer's own counts.
        let named = (!whole && (peer != Some(origin) || own)).then_some(origin);
        cx.stats.requests_out += 1;
        Some(Request {
            whole,
            scope: Scope {
                limiter: short,
                epoch,
                origin: named,
            },
            parts_log2: bits,
            first,
            // Only 32 bits of each sum are sent.
            sums: sums.into_iter().map(low_half).collect(),
        })
    }

    /// Credits rows that arrived to the repair that is waiting for them, if any. `raised` is how
    /// many of them raised a count. The link's round-trip time (`srtt`) sets how long the repair
    /// waits for more.
    pub(crate) fn repair_progressed(
        &mut self,
        link_id: usize,
        subject: Subject,
        raised: u64,
        membership: &Membership,
        cx: &Context,
    ) {
        let now = cx.now.mono;
        let srtt = membership
            .links()
            .get(link_id)
            .map_or(0, |l| l.tx().srtt_ns);
        self.repairs.on_rows(link_id, subject, raised, srtt, now);
    }

    /// Queues a peer's repair request as a job, or a "not kept" reply if the rows are not held.
    pub(crate) fn on_request(
        &mut self,
        link_id: usize,
        request: &DigestRequest<'_>,
        membership: &Membership,
        cx: &mut Context,
    ) {
        cx.stats.requests_in += 1;
        let scope = request.scope;
        // `None` for an unknown limiter, or an epoch that is too old or too far ahead.
        let limiter = cx.accept_scope(scope.limiter, scope.epoch, 0);
        let own = scope.origin.is_none_or(|o| o == cx.me);
        let origin = if own { None } else { scope.origin };
        let kept = limiter
            .and_then(|l| cx.cells.group_at(l, scope.epoch))
            .is_some_and(|group| {
                let idx = origin.and_then(|o| cx.cells.origins().find(o));
                (own || idx.is_some()) && Self::digest_of(group, idx, cx).is_some()
            });
        if membership.links().get(link_id).is_none() {
            return;
        }
        let session = &mut self.sessions[link_id];
        if !kept {
            if session.not_kept.len() < MAX_JOBS_PER_LINK {
                session.not_kept.push_back(NotKept {
                    scope,
                    // The wire format has this hint, but `on_not_kept` does not read it.
                    backoff_ms: 60_000,
                });
            }
            return;
        }
        if session.jobs.len() >= MAX_JOBS_PER_LINK {
            // The peer repeats a request that gets no reply.
            cx.stats.requests_refused += 1;
            return;
        }
        session
            .jobs
            .push_back(Job::new(limiter.unwrap_or(0), origin, request));
    }

    /// The next (epoch group, cell id, origin) to send for a job; `None` when the job is done.
    ///
    /// The first call finds the partitions that differ. Their cells are then listed one partition
    /// at a time, so that a large reply needs little memory.
    fn job_next(job: &mut Job, cx: &Context) -> Option<(u32, u32, Option<u16>)> {
        let group = cx.cells.group_at(job.limiter, job.epoch)?;
        let origin = match job.origin {
            None => None,
            Some(name) => Some(cx.cells.origins().find(name)?),
        };
        if job.differ.is_none() {
            let n = job.sums.len();
            let mine = cx
                .cells
                .partition_sums(group, origin, job.parts_log2, job.first, n);
            let mut parts = job.differing(mine);
            parts.reverse();
            // They are popped from the end, and so go out in ascending order.
            job.differ = Some(parts);
        }
        loop {
            while let Some(id) = job.ids.pop() {
                // An evicted cell's id may belong to another rule or epoch by now.
                if cx.cells.group_of(id) == Some(group) {
                    return Some((group, id, origin));
                }
            }
            let part = job.differ.as_mut()?.pop()?;
            job.ids = cx.cells.partition_ids(group, origin, job.parts_log2, part);
        }
    }

    /// Cancels a repair for which the peer holds no rows.
    pub(crate) fn on_not_kept(
        &mut self,
        link_id: usize,
        not_kept: &NotKept,
        membership: &Membership,
        cx: &mut Context,
    ) {
        cx.stats.not_kept_in += 1;
        cx.due.invalidate();
        let Some(limiter) = cx.limiters.named(not_kept.scope.limiter) else {
            return;
        };
        let me = cx.me;
        let peer = membership.links().get(link_id).and_then(|l| l.origin());
        let epoch = not_kept.scope.epoch;
        let origin = not_kept.scope.origin.or(peer).unwrap_or(me);
        self.repairs.cancel(
            link_id,
            Subject {
                limiter,
                epoch,
                origin,
            },
        );
    }

    /// Requests all digests from every peer. After a clock step, rows that were rejected as too old
    /// or too new may count.
    pub(crate) fn request_all_digests(membership: &mut Membership, cx: &mut Context) {
        cx.due.invalidate();
        for link_id in 0..membership.links().len() {
            if let Some(link) = membership.link_mut(link_id).filter(|l| l.is_up()) {
                link.ask_for_digests();
            }
        }
    }

    /// After a start or a time without peers, requests all digests from a few peers in turn. That
    /// finds the counts of origins that departed meanwhile. spec: rep-8
    pub(crate) fn request_full_list(&mut self, membership: &mut Membership, cx: &mut Context) {
        let now = cx.now.mono;
        if !self.repairs.wants_full_list(now) {
            return;
        }
        // Peers are asked in order of node id, since the lowest holder serves departed origins.
        let next = membership
            .links()
            .iter()
            .filter(|l| l.is_up() && !self.sessions[l.id()].asked)
            .min_by_key(|l| l.origin().map(|o| o.node));
        // Each peer is asked once, and the queue limits how many are asked and how soon.
        if let Some(link) = next.map(Link::id).and_then(|id| membership.link_mut(id)) {
            self.sessions[link.id()].asked = true;
            cx.due.invalidate();
            link.ask_for_digests();
            self.repairs.asked_for_full_list(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_wire::Digest;

    use crate::testing::connected;

    #[test]
    fn a_digest_that_differs_is_repaired_until_its_link_goes_down() {
        let (mut membership, mut cx) = connected(1);
        let mut repair = Repairer::default();
        let scope = Scope {
            limiter: 1,
            epoch: 0,
            origin: None,
        };
        while let Some((link_id, event)) = membership.poll_event() {
            repair.on_link_event(link_id, &event, false, &mut cx);
        }
        for rows in [0, 3] {
            repair.on_digest(
                0,
                &Digest {
                    scope,
                    rows,
                    hash: 0,
                },
                &membership,
                &mut cx,
            );
            assert_eq!(repair.is_idle(), rows == 0);
        }
        membership.link_down(0, &mut cx);
        let (link_id, event) = membership.poll_event().unwrap();
        repair.on_link_event(link_id, &event, false, &mut cx);
        assert!(repair.is_done_with(0));
    }
}

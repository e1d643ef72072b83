//! Adds repair traffic to a link's frames, and resets a link's repair state when the link changes.

use gabion_rule::Monotonic;
use gabion_wire::LimitEntry;

use crate::api::LimiterSpec;
use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::frame::{
    DIGEST_BYTES, LIMIT_BYTES, LIST_DIGESTS, LIST_LIMITS, NOT_KEPT_BYTES, Plan, REQUEST_BYTES,
};
use crate::limits::MAX_LIMITERS;
use crate::membership::link::Link;
use crate::membership::{LinkEvent, Membership, set_for_link};
use crate::renumbering::Renumbering;
use crate::repair::Repairer;
use crate::repair::state::{List, REPAIR_BATCH_ROWS, Session, WholeList};

impl Repairer {
    /// Keeps a link's repair state in step with the link.
    pub(crate) fn on_link_event(
        &mut self,
        link_id: usize,
        event: &LinkEvent,
        forwards: bool,
        cx: &mut Context,
    ) {
        let now = cx.now.mono;
        if let LinkEvent::Added | LinkEvent::Removed = event {
            set_for_link(
                &mut self.sessions,
                link_id,
                Session {
                    refilled_at: now,
                    ..Session::default()
                },
            );
        }
        let session = &mut self.sessions[link_id];
        match *event {
            // `Proven` means that a new process or session has completed the handshake. What was
            // under way with its predecessor no longer applies.
            LinkEvent::Removed | LinkEvent::Proven { .. } => {
                session.jobs.clear();
                session.not_kept.clear();
                self.repairs.cancel_link(link_id);
            }
            // The peer has repeated the handshake with another nonce. It may be the same process,
            // which does not list its digests again. Its repairs therefore start over, and are not
            // cancelled.
            LinkEvent::Restarted => self.repairs.restart_link(link_id),
            // This member has begun to pass on the rows of an origin that cannot reach the peer.
            // The peer needs that origin's digests too.
            LinkEvent::RelaysMore => session.list = Some(List::default()),
            LinkEvent::Up(origin) => {
                session.list = Some(List::default());
                // Replies may have been lost while the link was down, so repairs need not wait.
                Self::forget_backoff(origin, cx);
            }
            LinkEvent::Down {
                restarts, was_last, ..
            } => {
                session.list = None;
                session.whole = None;
                session.jobs.clear();
                session.answers.clear();
                // With `restarts`, the link comes straight back up and its repairs go on.
                if !restarts {
                    self.repairs.cancel_link(link_id);
                }
                // No other link is up.
                if was_last {
                    self.restart_full_lists();
                }
            }
            // A full list is costly, so a peer gets one per keepalive interval on average. It may
            // get two in a row, because a member that joins with a wrong clock rejects the first
            // list, and asks again after its step 50 ms later. spec: time-5
            LinkEvent::WantsDigests if session.lists_paced_at <= now + cx.t.idle_heartbeat_ns => {
                session.lists_paced_at = session.lists_paced_at.max(now) + cx.t.idle_heartbeat_ns;
                self.list_all(link_id, forwards);
            }
            _ => {}
        }
    }

    /// Asks for all digests again after a time without peers. Nobody lists the origins that
    /// departed meanwhile unless asked.
    pub(crate) fn restart_full_lists(&mut self) {
        self.repairs.restart_full_lists();
        for session in &mut self.sessions {
            session.asked = false;
        }
    }

    /// Starts a link's list from the beginning, even if one is under way. A list that included
    /// departed origins (`foreign`) still does.
    pub(crate) fn list_again(&mut self, link_id: usize) {
        let list = &mut self.sessions[link_id].list;
        *list = Some(List {
            foreign: list.is_some_and(|list| list.foreign),
            ..List::default()
        });
    }

    /// Starts a list with the digests of all origins.
    pub(crate) fn list_all(&mut self, link_id: usize, forwards: bool) {
        let session = &mut self.sessions[link_id];
        session.list = Some(List {
            foreign: true,
            ..List::default()
        });
        if forwards {
            session.whole = Some(WholeList::EVERYTHING);
        }
    }

    /// Follows a reload, which may have changed the limiters' indexes. Lists that are under way go
    /// by the old order, so they start again.
    pub(crate) fn renumber(&mut self, renumbering: &Renumbering) {
        self.repairs.renumber(renumbering);
        renumbering.map(&mut self.waits, |(limiter, _)| limiter);
        for link_id in 0..self.sessions.len() {
            let session = &mut self.sessions[link_id];
            session
                .jobs
                .retain_mut(|job| renumbering.apply(&mut job.limiter));
            session
                .answers
                .retain_mut(|(limiter, _)| renumbering.apply(limiter));
            if let Some(list) = &mut session.whole {
                list.after = None;
            }
            if session.list.is_some() {
                self.list_again(link_id);
            }
        }
    }

    /// Schedules a digest list for a peer that may lack rows. A list that is under way continues.
    pub(crate) fn relist(&mut self, link_id: usize) {
        self.sessions[link_id]
            .list
            .get_or_insert_with(List::default);
    }

    pub(crate) fn has_list(&self, link_id: usize) -> bool {
        self.sessions[link_id].list.is_some()
    }

    /// Whether whole digests wait to be sent on a link, as a list or as replies.
    pub(crate) fn has_wholes(&self, link_id: usize) -> bool {
        self.sessions[link_id].whole.is_some() || !self.sessions[link_id].answers.is_empty()
    }

    /// Whether this member has no repair of its own, running or waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.repairs.is_empty()
    }

    /// Whether a link has no repair, list or job left.
    pub(crate) fn is_done_with(&self, link_id: usize) -> bool {
        !self.repairs.uses(link_id)
            && !self.has_list(link_id)
            && self.sessions[link_id].jobs.is_empty()
    }

    /// When a request or reply is next ready on a link.
    pub(crate) fn next_frame_at(&self, link_id: usize, cx: &Context) -> Monotonic {
        let session = &self.sessions[link_id];
        if self.repairs.has_request(link_id, cx.now.mono) || !session.not_kept.is_empty() {
            cx.now.mono
        } else if session.jobs.is_empty() {
            Monotonic::MAX
        } else {
            session.tokens_at(cx.t.repair_rows_per_second, REPAIR_BATCH_ROWS)
        }
    }

    /// Adds one own digest and one of a departed origin to a keepalive. The own digest could not
    /// match unless the link is `drained`, with all published rows sent. spec: link-11
    pub(crate) fn plan_digests(
        &mut self,
        link_id: usize,
        drained: bool,
        plan: &mut Plan,
        cx: &Context,
    ) {
        if drained && plan.take(DIGEST_BYTES) {
            plan.digests
                .extend(Self::rotate_digest(&mut self.sessions[link_id], cx));
        }
        // A departed origin no longer runs, so the members that hold its counts announce them.
        if let Some(foreign) = self.announcer.digest
            && plan.take(DIGEST_BYTES)
        {
            plan.digests.push(foreign);
        }
    }

    /// Adds the "not kept" replies, which say that the requested rows are not held here, and this
    /// member's next repair request.
    pub(crate) fn plan_answers(&mut self, link: &Link, plan: &mut Plan, cx: &mut Context) {
        let link_id = link.id();
        let session = &mut self.sessions[link_id];
        while !session.not_kept.is_empty() && plan.take(NOT_KEPT_BYTES) {
            plan.not_kept.extend(session.not_kept.pop_front());
            cx.stats.not_kept_out += 1;
        }
        if self.repairs.has_request(link_id, cx.now.mono) && plan.take(REQUEST_BYTES) {
            plan.request = self.next_request(link, cx);
        }
    }

    /// Adds the rows that the peer has requested, until the frame is full or the rate limit is
    /// reached.
    pub(crate) fn plan_jobs(&mut self, link_id: usize, plan: &mut Plan, cx: &Context) {
        let session = &mut self.sessions[link_id];
        let tokens = session.repair_tokens(cx.now.mono, cx.t.repair_rows_per_second);
        // Waiting for a frame's worth of tokens avoids many nearly empty frames.
        if tokens < REPAIR_BATCH_ROWS {
            return;
        }
        while let Some(mut job) = session.jobs.pop_front() {
            if job.is_whole() {
                session.jobs.push_front(job); // served by `feed_whole_jobs`
                break;
            }
            while let Some((group, id, origin)) = Self::job_next(&mut job, cx) {
                // For this member's own row, that is the published count, which its digest covers.
                let count = cx.cells.announced(id, origin);
                if count == 0 {
                    continue;
                }
                if plan.repaired >= tokens || !plan.row(group, origin, id, count) {
                    // The next frame continues with this row.
                    job.ids.push(id);
                    session.jobs.push_front(job);
                    session.spend_tokens(plan.repaired);
                    return;
                }
                plan.repaired += 1;
            }
        }
        session.spend_tokens(plan.repaired);
    }

    /// Adds the next part of a link's list: limit entries (the digests of the limiters' settings)
    /// first, then the digests of counts. spec: rep-8
    pub(crate) fn plan_list(
        &mut self,
        link: &Link,
        plan: &mut Plan,
        forwarding: &Forwarding,
        membership: &Membership,
        cx: &Context,
    ) {
        let session = &mut self.sessions[link.id()];
        let Some(list) = session.list.as_mut() else {
            return;
        };
        let from = list.limits.min(MAX_LIMITERS);
        for (index, spec) in cx.limiters.iter().enumerate().skip(from) {
            // A local limiter, or a removed one whose counts are kept, has no settings to compare.
            if spec.digest != LimiterSpec::UNLISTED {
                // The 3 bytes allow for the header of a section.
                if plan.limits.len() == LIST_LIMITS || !plan.take(LIMIT_BYTES + 3) {
                    return;
                }
                plan.limits.push(LimitEntry {
                    limiter: cx.limiters.listed_name(index),
                    digest: spec.digest,
                });
            }
            list.limits += 1;
        }
        // With forwarding, whole digests replace the rest of the list. spec: dis-10
        if forwarding.is_active() {
            session.list = None;
            return;
        }
        let most = LIST_DIGESTS.min(plan.free_bytes / DIGEST_BYTES);
        if most == 0 {
            return;
        }
        Self::list_digests(session, link, most, &mut plan.digests, membership, cx);
        plan.free_bytes -= plan.digests.len() * DIGEST_BYTES;
        // If a frame with this flag is lost, the peer gets a new list.
        plan.listed = !plan.digests.is_empty();
        if !plan.listed || !plan.limits.is_empty() {
            return;
        }
        // Digests alone request no ack, so add a limit entry to have the frame's loss detected.
        if let Some(spec) = cx.limiters.first()
            && plan.take(LIMIT_BYTES + 3)
        {
            plan.limits.push(LimitEntry {
                limiter: cx.limiters.listed_name(0),
                digest: spec.digest,
            });
        }
    }
}

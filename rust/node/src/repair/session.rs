//! Adds repair traffic to a link's frames: digest lists, keepalive digests, requests, and
//! rate-limited replies. Also resets a link's repair state when the link changes.

use std::collections::VecDeque;

use gabion_wire::{LimitEntry, NotKept, Origin};

use crate::api::LimiterSpec;
use crate::context::Context;
use crate::forwarding::Forwarding;
use crate::frame::{
    Plan, DIGEST_BYTES, LIMIT_BYTES, LIST_DIGESTS, LIST_LIMITS, NOT_KEPT_BYTES, REQUEST_BYTES,
};
use crate::limits::MAX_LIMITERS;
use crate::membership::link::Link;
use crate::membership::{set_for_link, LinkEvent, Membership};
use crate::repair::entropy::WholeList;
use crate::repair::Repairer;

/// Repair rows wait until the rate limit allows this many, about one frame.
pub(crate) const REPAIR_BATCH_ROWS: u64 = 64;

/// A peer's repair request that is being answered.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) limiter: u16,
    pub(super) epoch: u64,
    /// `None` = this member's own counts.
    pub(super) origin: Option<Origin>,
    pub(super) parts_log2: u8,
    pub(super) first: u32,
    /// The peer's sums, from partition `first` on.
    pub(super) sums: Vec<u32>,
    /// The differing partitions still to send; `None` until they have been computed.
    pub(super) differ: Option<Vec<u32>>,
    /// Cells of the partition being sent.
    pub(super) ids: Vec<u32>,
}

/// The progress of a digest list.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct List {
    pub(super) after: Option<(u16, u64)>,
    /// On the shelf after `after`: origins already listed, the own one included.
    pub(super) origins: usize,
    /// Whether to include departed origins.
    pub(super) foreign: bool,
    pub(super) limits: usize,
}

/// The repair state of one link.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// Whole digests to be sent.
    pub(super) whole: Option<WholeList>,
    /// Whole digests owed as answers: (limiter, epoch).
    pub(super) answers: VecDeque<(u16, u64)>,
    pub(super) asked: bool,
    pub(super) last_list_ns: u64,
    pub(super) list: Option<List>,
    pub(super) jobs: VecDeque<Job>,
    tokens: u64,
    tokens_ns: u64,
    pub(super) rotate: Option<(u16, u64)>,
    /// Queued "not kept" replies.
    pub(super) not_kept: VecDeque<NotKept>,
}

impl Session {
    /// Refills the token bucket for repair rows, and returns its level.
    pub(super) fn repair_tokens(&mut self, now_ns: u64, per_second: u64) -> u64 {
        let per_second = per_second.max(1);
        let gained = u128::from(now_ns.saturating_sub(self.tokens_ns)) * u128::from(per_second);
        let whole = u64::try_from(gained / 1_000_000_000).unwrap_or(u64::MAX);
        if whole > 0 {
            self.tokens = (self.tokens.saturating_add(whole)).min(per_second / 20 + 256);
            self.tokens_ns = now_ns;
        }
        self.tokens
    }

    pub(super) fn spend_tokens(&mut self, rows: u64) {
        self.tokens = self.tokens.saturating_sub(rows);
    }

    /// When the bucket will allow `rows` rows.
    pub(super) fn tokens_at_ns(&self, per_second: u64, rows: u64) -> u64 {
        let lacking = rows.saturating_sub(self.tokens);
        self.tokens_ns + (lacking * 1_000_000_000).div_ceil(per_second.max(1))
    }
}

impl Repairer {
    pub(crate) fn on_link_event(
        &mut self,
        at: usize,
        event: &LinkEvent,
        forwards: bool,
        cx: &mut Context,
    ) {
        let now = cx.now.mono_ns;
        if let LinkEvent::Added | LinkEvent::Removed = event {
            set_for_link(
                &mut self.sessions,
                at,
                Session {
                    tokens_ns: now,
                    ..Session::default()
                },
            );
        }
        let session = &mut self.sessions[at];
        match *event {
            LinkEvent::Removed | LinkEvent::Proven { .. } => {
                session.jobs.clear();
                session.not_kept.clear();
                self.repairs.cancel_link(at);
            }
            // It may be the same process with another nonce, which does not list its digests again.
            LinkEvent::Restarted => self.repairs.restart_link(at),
            LinkEvent::RelaysMore => session.list = Some(List::default()),
            LinkEvent::Up(origin) => {
                session.list = Some(List::default());
                Self::forget_backoff(origin, cx);
            }
            LinkEvent::Down {
                restarts, was_last, ..
            } => {
                (session.list, session.whole) = (None, None);
                session.jobs.clear();
                session.answers.clear();
                if !restarts {
                    self.repairs.cancel_link(at);
                }
                if was_last {
                    self.restart_full_lists();
                }
            }
            LinkEvent::WantsDigests
                if session.last_list_ns == 0
                    || now >= session.last_list_ns + cx.t.idle_heartbeat_ns =>
            {
                session.last_list_ns = now.max(1);
                session.list = Some(List {
                    foreign: true,
                    ..List::default()
                });
                if forwards {
                    session.whole = Some(WholeList::EVERYTHING);
                }
            }
            _ => {}
        }
    }

    /// Asks for all digests again after a time without peers. Nobody lists the origins that
    /// departed meanwhile unless asked.
    pub(crate) fn restart_full_lists(&mut self) {
        self.repairs.restart_full_lists();
        self.sessions
            .iter_mut()
            .for_each(|session| session.asked = false);
    }

    /// Schedules a digest list for a peer that may lack rows.
    pub(crate) fn relist(&mut self, at: usize) {
        self.sessions[at].list.get_or_insert_with(List::default);
    }

    pub(crate) fn has_list(&self, at: usize) -> bool {
        self.sessions[at].list.is_some()
    }

    pub(crate) fn has_wholes(&self, at: usize) -> bool {
        self.sessions[at].whole.is_some() || !self.sessions[at].answers.is_empty()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.repairs.is_empty()
    }

    pub(crate) fn is_done_with(&self, at: usize) -> bool {
        !self.repairs.uses(at) && !self.has_list(at) && self.sessions[at].jobs.is_empty()
    }

    /// When a request or reply is next ready on a link.
    pub(crate) fn next_frame_ns(&self, at: usize, cx: &Context) -> u64 {
        let session = &self.sessions[at];
        if self.repairs.has_request(at, cx.now.mono_ns) || !session.not_kept.is_empty() {
            cx.now.mono_ns
        } else if session.jobs.is_empty() {
            u64::MAX
        } else {
            session.tokens_at_ns(cx.t.repair_rows_per_second, REPAIR_BATCH_ROWS)
        }
    }

    /// Adds one own digest and one of a departed origin to a keepalive. spec: link-11
    pub(crate) fn plan_digests(&mut self, at: usize, drained: bool, plan: &mut Plan, cx: &Context) {
        if drained && plan.take(DIGEST_BYTES) {
            plan.digests
                .extend(Self::rotate_digest(&mut self.sessions[at], cx));
        }
        let foreign = self.announcer.digest().filter(|_| plan.take(DIGEST_BYTES));
        plan.digests.extend(foreign);
    }

    pub(crate) fn plan_answers(&mut self, link: &Link, plan: &mut Plan, cx: &mut Context) {
        let at = link.id();
        let session = &mut self.sessions[at];
        while !session.not_kept.is_empty() && plan.take(NOT_KEPT_BYTES) {
            plan.not_kept.extend(session.not_kept.pop_front());
            cx.stats.not_kept_out += 1;
        }
        if self.repairs.has_request(at, cx.now.mono_ns) && plan.take(REQUEST_BYTES) {
            plan.request = self.next_request(at, link, cx);
        }
    }

    pub(crate) fn plan_jobs(&mut self, at: usize, plan: &mut Plan, cx: &Context) {
        let session = &mut self.sessions[at];
        let tokens = session.repair_tokens(cx.now.mono_ns, cx.t.repair_rows_per_second);
        if tokens < REPAIR_BATCH_ROWS {
            return;
        }
        while let Some(mut job) = session.jobs.pop_front() {
            if job.is_whole() {
                session.jobs.push_front(job); // served by `feed_whole_jobs`
                break;
            }
            while let Some((shelf, id, origin)) = Self::job_next(&mut job, cx) {
                let count = cx.cells.announced(id, origin);
                if count == 0 {
                    continue;
                }
                if plan.repaired >= tokens || !plan.row(shelf, origin, id, count) {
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

    /// Adds the next part of a link's list: limit entries first, then digests. spec: rep-8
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
        for spec in cx.limiters.iter().skip(from) {
            if spec.digest != LimiterSpec::UNLISTED {
                if plan.limits.len() == LIST_LIMITS || !plan.take(LIMIT_BYTES + 3) {
                    return;
                }
                plan.limits.push(LimitEntry {
                    limiter: spec.short,
                    digest: spec.digest,
                });
            }
            list.limits += 1;
        }
        if forwarding.is_active() {
            session.list = None; // spec: dis-10
            return;
        }
        let most = LIST_DIGESTS.min(plan.free_bytes / DIGEST_BYTES);
        if most == 0 {
            return;
        }
        Self::list_digests(session, link, most, &mut plan.digests, membership, cx);
        plan.free_bytes -= plan.digests.len() * DIGEST_BYTES;
        plan.listed = !plan.digests.is_empty();
        // Digests alone request no ack, so add a limit entry to have the frame's loss detected.
        if let (true, Some(spec)) = (plan.limits.is_empty() && plan.listed, cx.limiters.first()) {
            if plan.take(LIMIT_BYTES + 3) {
                plan.limits.push(LimitEntry {
                    limiter: spec.short,
                    digest: spec.digest,
                });
            }
        }
    }
}

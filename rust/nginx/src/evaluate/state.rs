//! The evaluations of one client request, across phases, redirects and subrequests.

use std::cell::Cell;
use std::cmp::Reverse;

use gabion::admit::headers::{Families, RuleText, Shown};
use gabion::pipeline::internal::lifecycle::{QueueOutcome, Queued};

use super::{Evaluation, Trial};
use crate::answer::Status;

/// A group of limits that is decided together. Each limit counts a request at most once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Rules,
    LimitReq,
    RulesAfterAccess,
    LimitReqAfterAccess,
    /// Runs once, before or after access. Only its rejections are kept as evaluations.
    LimitConn,
}

impl Stage {
    pub(crate) const ALL: [Stage; 5] = [
        Stage::Rules,
        Stage::LimitReq,
        Stage::RulesAfterAccess,
        Stage::LimitReqAfterAccess,
        Stage::LimitConn,
    ];

    /// The stages that are done once this one has counted. A deferred stage includes its early
    /// one, since the target of a redirect may apply the same limits without deferring them.
    fn completes(self) -> u8 {
        1 << self as u8 | 1 << (self as u8 % 2)
    }

    pub(super) fn covers(self, other: Stage) -> bool {
        self.completes() & 1 << other as u8 != 0
    }
}

const REJECTED: u8 = 1 << 7;

/// Status words, from least to most severe.
const WORDS: [&str; 7] = [
    "EXEMPTED",
    "BYPASSED",
    "PASSED",
    "DELAYED_DRY_RUN",
    "DELAYED",
    "REJECTED_DRY_RUN",
    "REJECTED",
];

/// The inputs of a response's rate-limit headers.
#[derive(Clone, Copy)]
pub(crate) struct Sent<'r> {
    pub(crate) families: Families,
    pub(crate) rule: &'r RuleText,
    pub(crate) shown: Shown,
    pub(crate) limit: u64,
}

/// The module's per-request state. It lives in the request's pool.
#[derive(Default)]
pub(crate) struct State<'r> {
    pub(crate) admin_write: Cell<Option<crate::mailbox::Ticket>>,
    /// The number of its admin page that a thread is preparing, or 0.
    pub(crate) admin_read: Cell<u32>,
    latest: [Cell<Option<&'r Evaluation<'r>>>; Stage::ALL.len()],
    /// A bit for each stage that is not evaluated again.
    done: Cell<u8>,
    /// `$gabion_limit_conn_status`.
    pub(crate) connection: Cell<Option<Status>>,
    /// `$gabion_queue_time` in milliseconds, and whether the queue was that of a dry run.
    queued: Cell<Option<(u32, bool)>>,
    /// The response headers so far.
    pub(crate) in_headers: Cell<Option<Sent<'r>>>,
    /// Whether it has passed all checks, and was about to get the content of its location.
    pub(crate) has_reached_content: Cell<bool>,
    /// The last dry run of `gabion_limit_req`.
    pub(crate) trial: Cell<Option<&'r Trial<'r>>>,
}

impl<'r> State<'r> {
    pub(crate) fn latest(&self, stage: Stage) -> Option<&'r Evaluation<'r>> {
        self.latest[stage as usize].get()
    }

    pub(crate) fn is_done(&self, stage: Stage) -> bool {
        self.done.get() & 1 << stage as u8 != 0
    }

    pub(crate) fn is_rejected(&self) -> bool {
        self.done.get() & REJECTED != 0
    }

    #[inline]
    pub(crate) fn push(&self, stage: Stage, evaluation: &'r Evaluation<'r>) {
        self.latest[stage as usize].set(Some(evaluation));
        if evaluation.answer.status == Status::Rejected {
            // As in nginx, `limit_req` still applies to the error page of `limit_conn`.
            self.done.set(match stage {
                Stage::LimitConn => {
                    self.done.get() | REJECTED | Stage::RulesAfterAccess.completes()
                }
                _ => u8::MAX,
            });
        } else if evaluation.is_final {
            self.done.set(self.done.get() | stage.completes());
        }
    }

    pub(crate) fn note_queued(&self, queued: Queued) {
        let waited_ms = u32::try_from(queued.waited_ns / 1_000_000).unwrap_or(u32::MAX);
        let (before_ms, was_dry_run) = self.queued.get().unwrap_or((0, true));
        let is_dry_run = was_dry_run && queued.outcome == QueueOutcome::WouldWait;
        (self.queued).set(Some((before_ms.saturating_add(waited_ms), is_dry_run)));
    }

    /// The time that it has waited in queues.
    pub(crate) fn queue_ms(&self) -> Option<u32> {
        Some(self.queued.get()?.0)
    }

    /// `$gabion_status`.
    pub(crate) fn status(&self) -> Option<&'static str> {
        let word = self.report(&Stage::ALL).map(|(word, _)| word);
        let delayed = self.queued.get().map(|(_, is_dry_run)| match is_dry_run {
            true => "DELAYED_DRY_RUN",
            false => "DELAYED",
        });
        let all = word
            .into_iter()
            .chain(delayed)
            .chain(self.connection.get().map(Status::word));
        all.max_by_key(|word| WORDS.iter().position(|known| known == word))
    }

    /// The most severe status among `stages`, with its rule and figures.
    pub(crate) fn report(&self, stages: &[Stage]) -> Option<(&'static str, Option<(u16, Shown)>)> {
        let reports = stages
            .iter()
            .filter_map(|stage| self.latest(*stage))
            .flat_map(Evaluation::reported)
            .map(|Evaluation { answer, delay, .. }| {
                let word = match (answer.status, delay) {
                    (Status::Passed, Some(delay)) if delay.is_enforced => "DELAYED",
                    (Status::Passed, Some(_)) => "DELAYED_DRY_RUN",
                    (status, _) => status.word(),
                };
                (word, answer.shown)
            });
        reports.max_by_key(|(word, shown)| {
            let severity = WORDS.iter().position(|known| known == word);
            (severity, shown.map(|(_, shown)| Reverse(shown.remaining())))
        })
    }
}

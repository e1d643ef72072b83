//! The evaluations of one client request, across phases, redirects and subrequests. nginx may run a
//! request's phases many times, and no limit may count the request twice.

use std::cell::Cell;
use std::cmp::Reverse;

use gabion_admit::headers::{Families, RuleText, Shown};
use gabion_pipeline::lifecycle::{QueueOutcome, Queued};

use super::{Access, Evaluation, Refundable, Trial};
use crate::request::answer::Status;

/// A group of limits that is decided together. Each limit counts a request at most once.
///
/// `Rules` is `gabion_limit` and `gabion_domain`, and `LimitReq` is `gabion_limit_req`. Each has a
/// second, *deferred* stage for the limits that `gabion_after_access` moves behind the access
/// checks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Rules,
    LimitReq,
    RulesAfterAccess,
    LimitReqAfterAccess,
    /// `gabion_limit_conn`. It runs once, before or after the access checks. Only its rejections
    /// are kept as evaluations.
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

    /// Its bit in a set of stages.
    const fn bit(self) -> u8 {
        1 << self as u8
    }

    /// The stages that are done once this one has counted. A deferred stage includes its early
    /// one, since the target of a redirect may apply the same limits without deferring them.
    #[inline]
    fn completes(self) -> u8 {
        match self {
            Stage::Rules => Stage::Rules.bit(),
            Stage::LimitReq => Stage::LimitReq.bit(),
            Stage::RulesAfterAccess => Stage::RulesAfterAccess.bit() | Stage::Rules.bit(),
            Stage::LimitReqAfterAccess => Stage::LimitReqAfterAccess.bit() | Stage::LimitReq.bit(),
            // Its evaluations are never final, and `push` has its own case for its rejections.
            Stage::LimitConn => Stage::LimitConn.bit() | Stage::Rules.bit(),
        }
    }

    /// Whether `other` is done once this stage has counted.
    pub(super) fn covers(self, other: Stage) -> bool {
        self.completes() & other.bit() != 0
    }
}

/// The bit beside those of the stages that marks a rejected request.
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

fn severity(word: &str) -> Option<usize> {
    WORDS.iter().position(|known| *known == word)
}

/// What the variables show of an evaluation.
pub(crate) struct Report {
    /// One of the status words.
    pub(crate) word: &'static str,
    /// The rule, and its figures.
    pub(crate) shown: Option<(u16, Shown)>,
}

impl Report {
    fn of(evaluation: &Evaluation<'_>) -> Report {
        let word = match (evaluation.answer.status, evaluation.delay) {
            (Status::Passed, Some(delay)) if delay.is_enforced => "DELAYED",
            (Status::Passed, Some(_)) => "DELAYED_DRY_RUN",
            (status, _) => status.word(),
        };
        Report {
            word,
            shown: evaluation.answer.shown,
        }
    }
}

/// A request's time in all its queues.
#[derive(Clone, Copy)]
struct QueueTime {
    ms: u32,
    /// Whether every one of those queues was only a dry run.
    is_dry_run: bool,
}

/// The inputs of a response's rate-limit headers.
#[derive(Clone, Copy)]
pub(crate) struct Sent<'r> {
    /// Which sets of headers are sent.
    pub(crate) families: Families,
    /// The parts of the headers that are the same in every response.
    pub(crate) rule: &'r RuleText,
    /// The figures of this request.
    pub(crate) shown: Shown,
    /// The limit in full, since `shown` has only 32 bits of it.
    pub(crate) limit: u64,
}

/// The module's per-request state. It lives in the request's pool.
#[derive(Default)]
pub(crate) struct State<'r> {
    /// The admin command whose answer this request waits for.
    pub(crate) admin_write: Cell<Option<crate::leader::mailbox::Ticket>>,
    /// The number of its admin page that a thread is preparing, or 0.
    pub(crate) admin_read: Cell<u32>,
    /// The latest evaluation of each stage. It links to the evaluations in earlier locations.
    latest: [Cell<Option<&'r Evaluation<'r>>>; Stage::ALL.len()],
    /// A bit for each stage that is not evaluated again, and `REJECTED`.
    done: Cell<u8>,
    /// `$gabion_limit_conn_status`.
    pub(crate) connection: Cell<Option<Status>>,
    /// `$gabion_queue_time`.
    queued: Cell<Option<QueueTime>>,
    /// The limit that the response's rate-limit headers describe so far.
    pub(crate) in_headers: Cell<Option<Sent<'r>>>,
    /// Whether it has passed all checks, and was about to get the content of its location.
    pub(crate) has_reached_content: Cell<bool>,
    /// Whether it went to an error page before any upstream had received it. Its cost is then
    /// settled as that of a request that was never served.
    pub(crate) has_failed_unserved: Cell<bool>,
    /// The quotas that it gets back if a limiter rejects it.
    pub(crate) refundable: Cell<Option<&'r Refundable<'r>>>,
    /// Whether an upstream or an access check has answered it, so that it keeps its charges.
    pub(crate) was_answered: Cell<bool>,
    pub(crate) access: Cell<Access>,
    /// The last dry run of `gabion_limit_req`. A later location that enforces the same zone judges
    /// that charge, rather than counting the request again.
    pub(crate) trial: Cell<Option<&'r Trial<'r>>>,
}

impl<'r> State<'r> {
    pub(crate) fn latest(&self, stage: Stage) -> Option<&'r Evaluation<'r>> {
        self.latest[stage as usize].get()
    }

    pub(crate) fn is_done(&self, stage: Stage) -> bool {
        self.done.get() & stage.bit() != 0
    }

    pub(crate) fn is_rejected(&self) -> bool {
        self.done.get() & REJECTED != 0
    }

    /// Whether a limit that follows its early rules has rejected it: a zone, or a deferred rule.
    pub(crate) fn is_rejected_after_rules(&self) -> bool {
        let stages = Stage::ALL
            .into_iter()
            .filter(|stage| *stage != Stage::Rules);
        let mut latest = stages.filter_map(|stage| self.latest(stage));
        latest.any(|evaluation| evaluation.answer.status == Status::Rejected)
    }

    /// Stores a stage's result. A rejection ends all stages, so that the error page is not limited
    /// too. An admission ends its stage only if it is *final*, that is, if the target of a redirect
    /// has nothing to add.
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

    /// Adds one wait in a queue to the request's total.
    pub(crate) fn note_queued(&self, queued: Queued) {
        let waited_ms = u32::try_from(queued.waited_ns / 1_000_000).unwrap_or(u32::MAX);
        let mut total = QueueTime {
            ms: waited_ms,
            is_dry_run: queued.outcome == QueueOutcome::WouldWait,
        };
        if let Some(before) = self.queued.get() {
            total.ms = total.ms.saturating_add(before.ms);
            total.is_dry_run &= before.is_dry_run;
        }
        self.queued.set(Some(total));
    }

    /// The time that it has waited in queues.
    pub(crate) fn queue_ms(&self) -> Option<u32> {
        Some(self.queued.get()?.ms)
    }

    /// `$gabion_status`: the most severe of the evaluations, a wait in a queue, and the status of
    /// `gabion_limit_conn`.
    pub(crate) fn status(&self) -> Option<&'static str> {
        let decided = self.report(&Stage::ALL).map(|report| report.word);
        let delayed = match self.queued.get() {
            Some(queued) if queued.is_dry_run => Some("DELAYED_DRY_RUN"),
            Some(_) => Some("DELAYED"),
            None => None,
        };
        let connection = self.connection.get().map(Status::word);
        [decided, delayed, connection]
            .into_iter()
            .flatten()
            .max_by_key(|word| severity(word))
    }

    /// The evaluation of `stages` with the most severe status. Among equals, it is the one with the
    /// least quota left.
    pub(crate) fn report(&self, stages: &[Stage]) -> Option<Report> {
        stages
            .iter()
            .filter_map(|stage| self.latest(*stage))
            .flat_map(Evaluation::reported)
            .map(Report::of)
            .max_by_key(|report| {
                let remaining = report.shown.map(|(_, shown)| Reverse(shown.remaining()));
                (severity(report.word), remaining)
            })
    }
}

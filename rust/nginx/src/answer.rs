//! Turns the decision on a request into the `Answer` that nginx's variables and headers show.
//!
//! The library's pipeline decides each rule separately, and returns a summary of the results
//! (*findings*). The evaluator calls `Answer::new` to reduce that summary to one `Status` and one
//! rule whose figures are shown. A dry-run rule can appear in the `$gabion_*` variables, but never
//! in response headers, which describe only limits that are enforced.
//!
//! [`decide`] and [`charge_late`] are the API of release 0.1, on top of [`gabion_pipeline`]. The
//! module itself no longer calls them. They take a list of charges whose keys the caller has
//! already computed.

use arrayvec::ArrayVec;
use gabion_admit::headers::Shown;
use gabion_pipeline::{Batch, Check, Cost, Finding, Store, Summary};
use gabion_rule::{Applies, Counted, Dropped, Key, Mode};
use gabion_table::{Mem, Table};

use crate::limits::RULES_PER_REQUEST_MAX;
use crate::zone::{STATS, Stat};

/// The outcome of a request, as shown by `$gabion_status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Counted and admitted.
    Passed,
    /// Denied.
    Rejected,
    /// Admitted; a dry-run rule would have denied it.
    RejectedDryRun,
    /// No rule applied: conditions or empty keys skipped all of them.
    Exempted,
    /// Admitted without being counted (fail open).
    Bypassed,
}

impl Status {
    /// The status of an admitted request after one more rule's result. It is `Bypassed` only while
    /// no rule has counted the request.
    #[inline]
    pub(crate) fn after(self, finding: Finding<'_>) -> Status {
        match finding.charge.fail_open {
            Some(_) if self != Status::Passed => Status::Bypassed,
            _ => Status::Passed,
        }
    }

    /// The value of `$gabion_status`.
    pub fn word(self) -> &'static str {
        match self {
            Status::Passed => "PASSED",
            Status::Rejected => "REJECTED",
            Status::RejectedDryRun => "REJECTED_DRY_RUN",
            Status::Exempted => "EXEMPTED",
            Status::Bypassed => "BYPASSED",
        }
    }
}

/// A request to charge one rule.
#[derive(Clone, Copy, Debug)]
pub struct Ask {
    /// The caller's index of the rule.
    pub rule: u16,
    /// Index of its zone, which is a piece of shared memory with one table of counters.
    pub zone: u16,
    /// Index in the zone's table.
    pub index: u16,
    /// The counter.
    pub key: Key,
    /// The rule's mode.
    pub mode: Mode,
    /// The limit of the request's tier (its class of client, such as a paid plan), or `None` for
    /// the rule's own limit.
    pub limit: Option<u32>,
    /// Whether to charge now, only read, or charge after the response.
    pub counted: Counted,
}

impl Ask {
    fn check(&self) -> Check {
        let Ask {
            rule,
            key,
            limit,
            counted,
            ..
        } = *self;
        let applies = Applies {
            rule,
            key,
            limit,
            counted,
        };
        Check::new(applies, (self.zone, self.index), self.mode, Cost::ONE)
    }
}

/// The statistic that counts a skipped rule; `None` if this reason is not counted.
pub fn stat_of(why: Dropped) -> Option<Stat> {
    match why {
        Dropped::Flag => Some(Stat::FlagOff),
        Dropped::ExceptIf => Some(Stat::Exempted),
        Dropped::Absent => Some(Stat::EmptyKey),
        Dropped::Unreadable => Some(Stat::PredicateFailed),
        Dropped::Replaced(_) => Some(Stat::Replaced),
        Dropped::AfterLast(_) => Some(Stat::AfterLast),
        Dropped::TooMany => Some(Stat::Skipped),
        _ => None,
    }
}

/// The charges of one request.
pub type Asks = ArrayVec<Ask, RULES_PER_REQUEST_MAX>;

/// The decision on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The outcome.
    pub status: Status,
    /// The rule that the `$gabion_*` variables describe, and its *reading*: the limit, the
    /// remaining quota and the time of the reset.
    pub shown: Option<(u16, Shown)>,
    /// Whether response headers describe that rule too, which requires it to be enforced.
    pub in_headers: bool,
}

/// The rule that response headers describe, and its reading. A dry-run rule is never that rule.
pub(crate) type InHeaders = Option<(u16, Shown)>;

impl Answer {
    /// The answer for a request that is admitted with no figures to show.
    #[cfg(feature = "ngx-module")]
    pub(crate) const PASSED: Answer = Answer {
        status: Status::Passed,
        shown: None,
        in_headers: false,
    };

    /// The answer of a location's only rule, which has admitted the request.
    #[cfg(feature = "ngx-module")]
    #[inline(always)]
    pub(crate) fn admitted(rule: u16, shown: Shown) -> Answer {
        Answer {
            status: Status::Passed,
            shown: Some((rule, shown)),
            in_headers: true,
        }
    }

    /// Converts the pipeline's summary. `admitted` is the status unless a rule is over its limit.
    ///
    /// The second result is the enforced rule for the headers. It is separate because the variables
    /// show the dry-run rule instead, if that would have denied the request.
    #[inline(always)]
    pub(crate) fn new(admitted: Status, summary: &Summary<'_>) -> (Answer, InHeaders) {
        let status = if summary.denied {
            Status::Rejected
        } else if summary.would_deny.is_some() {
            Status::RejectedDryRun
        } else {
            admitted
        };
        let answer = Answer {
            status,
            shown: summary.reported().map(show),
            in_headers: summary.enforced.is_some() && status != Status::RejectedDryRun,
        };
        (answer, summary.enforced.map(show))
    }
}

#[inline(always)]
fn show(finding: Finding<'_>) -> (u16, Shown) {
    (finding.check.rule, finding.shown())
}

/// Gives the pipeline the tables that a caller of `decide` looks up by zone index.
struct Tables<'z, 't, M: Mem>(&'z dyn Fn(u16) -> Option<&'t Table<M>>);

impl<M: Mem> Store for Tables<'_, '_, M> {
    type Mem = M;

    fn counters(&self, zone: u16) -> Option<&Table<M>> {
        self.0(zone)
    }
}

/// Decides a request. `table` looks up a zone's table. `note` receives each rule's outcome, or only
/// that of the rejecting rule if there is one.
pub fn decide<'t, M: Mem + 't>(
    asks: &Asks,
    now_ns: u64,
    table: &dyn Fn(u16) -> Option<&'t Table<M>>,
    note: &mut dyn FnMut(&Ask, Stat),
) -> Answer {
    let mut batch = Batch::default();
    let mut status = Status::Exempted;
    batch.checks.extend(asks.iter().map(Ask::check));
    let summary = batch.decide(&Tables(table), now_ns, |finding, _| {
        status = status.after(finding)
    });
    let (answer, enforced) = Answer::new(status, &summary);
    for (ask, finding) in asks.iter().zip(batch.findings()) {
        if answer.status != Status::Rejected || enforced.is_some_and(|(rule, _)| rule == ask.rule) {
            // `STATS` is in the order of the pipeline's counters, so one indexes the other.
            let (stat, _) = STATS[finding.counter() as usize];
            note(ask, stat);
        }
    }
    answer
}

/// Charges deferred rules once the response is known. Never denies, and counts past the limit.
pub fn charge_late<'t, M: Mem + 't>(
    asks: &[Ask],
    now_ns: u64,
    table: &dyn Fn(u16) -> Option<&'t Table<M>>,
    note: &mut dyn FnMut(&Ask, Stat),
) {
    for ask in asks.iter().filter(|ask| ask.mode.counts()) {
        let late = Asks::from_iter([Ask {
            counted: Counted::Late,
            ..*ask
        }]);
        decide(&late, now_ns, table, &mut |_, stat| note(ask, stat));
    }
}

#[cfg(test)]
mod tests;

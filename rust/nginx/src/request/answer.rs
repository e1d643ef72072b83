//! Turns the decision on a request into the `Answer` that nginx's variables and headers show.
//!
//! A dry-run rule can appear in the `$gabion_*` variables, but never in response headers, which
//! describe only limits that are enforced.

use gabion_admit::headers::Shown;
use gabion_pipeline::{Finding, Summary};

/// The outcome of a request, as shown by `$gabion_status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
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
    pub(crate) fn word(self) -> &'static str {
        match self {
            Status::Passed => "PASSED",
            Status::Rejected => "REJECTED",
            Status::RejectedDryRun => "REJECTED_DRY_RUN",
            Status::Exempted => "EXEMPTED",
            Status::Bypassed => "BYPASSED",
        }
    }
}

/// The decision on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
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

#[cfg(test)]
mod tests;

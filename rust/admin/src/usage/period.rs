//! The period that a page of usage is about.
//!
//! A fixed or calendar window of 2 s or more has periods, such as days or months. The table keeps
//! the counts of the previous period until the current one ends, so that they can be invoiced.
//! Other rules have only their current usage. spec: use-1

use std::ops::Range;

use gabion_admit::period::{self, DAY_NS};
use gabion_pipeline::Entry;
use gabion_rule::{ClusterTime, Key};
use jiff::Timestamp;

use crate::instance::{Instance, Limit};
use crate::keys::periods::KeyPeriod;
use crate::service::Response;
use crate::service::query::Query;

pub(super) const SECOND_NS: u64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Period {
    /// What counts against the limit now. Every rule has this.
    Current,
    /// The last period that has ended.
    Previous,
}

impl Period {
    pub(crate) fn parse(query: &Query) -> Result<Period, Response> {
        match query.one("period")? {
            None | Some("current") => Ok(Period::Current),
            Some("previous") => Ok(Period::Previous),
            Some(_) => Err(query.error("period is current or previous")),
        }
    }

    /// A key's periods: at most one, unless a change of its date has ended several.
    pub(crate) fn of_key(
        self,
        instance: &dyn Instance,
        limit: &Limit<'_>,
        key: Key,
        given: &[Entry<'_>],
        now: ClusterTime,
    ) -> Vec<KeyPeriod> {
        match self {
            Period::Current => Vec::from_iter(limit.running(instance, key, given, now)),
            Period::Previous => limit.finished(instance, key, given, now),
        }
    }

    /// When it starts and ends under a rule; `None` if the rule has no periods. Under a calendar,
    /// this is a span of whole days around the periods of all customers.
    pub(super) fn span(self, limit: &Limit<'_>, now: ClusterTime) -> Option<Range<ClusterTime>> {
        if let Some(calendar) = limit.rule.and_then(|rule| rule.calendar.as_ref()) {
            let periods = if self == Period::Current { 1 } else { 2 };
            let days = periods * u64::from(calendar.anchor.unit.days_max()) + 1;
            let today = now.saturating_sub(now.as_nanos() % DAY_NS);
            return Some(today.saturating_sub(days * DAY_NS)..today + DAY_NS);
        }
        let periods = limit.periods()?;
        let number = match self {
            Period::Current => periods.at(now),
            Period::Previous => periods.at(now).checked_sub(1)?,
        };
        Some(periods.span(number))
    }

    /// Whether a rule has usage for it.
    pub(super) fn applies_to(self, limit: &Limit<'_>, now: ClusterTime) -> bool {
        self == Period::Current || self.span(limit, now).is_some()
    }

    /// The time of the earliest hit that a rule's usage can include.
    pub(super) fn since(self, limit: &Limit<'_>, now: ClusterTime) -> ClusterTime {
        if let Some(span) = self.span(limit, now) {
            return span.start;
        }
        // Without periods, usage reaches back by the rule's own length. A plan is a rule's
        // algorithm.
        let plan = limit.state.table.and_then(|(table, at)| table.plan(at));
        now.saturating_sub(plan.map_or(0, period::length_ns))
    }
}

/// The answer for rules of which none has a previous period.
pub(super) fn none_before(rule: &str) -> Response {
    let error = format!(
        "rule {rule} has no previous period; only a fixed or calendar window of 2 s or more has one"
    );
    Response::error(400, error)
}

/// The start of a second since 1970.
pub(super) fn start_of_second(unix_s: u64) -> ClusterTime {
    ClusterTime::from_nanos(unix_s.saturating_mul(SECOND_NS))
}

/// A time in the form `2027-01-01T00:00:00Z`.
pub(crate) fn text_of(time: ClusterTime) -> Option<String> {
    let time = Timestamp::from_nanosecond(time.as_nanos().into()).ok()?;
    Some(time.to_string())
}

//! Windows that follow the calendar of a time zone, and that renew on each customer's own date.
//!
//! The table has one set of epochs for all keys of a rule. So each period of a customer is counted
//! under a key of its own, which has the period's first day in it, in a sliding window that
//! outlasts the period. The rule's `algorithm` is a fixed window of the nominal length, from which
//! its limits follow.
// spec: rule-39

mod anchor;
mod zone;

use std::fmt;

use jiff::Timestamp;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use crate::attributes::{AttributeRef, Found};
use crate::duration::shorten;
use crate::error::RuleError;
use crate::key::Key;
use crate::limits::CALENDAR_MONTH_NS;
use crate::request::Values;
use crate::rule::{Algorithm, Sliding};
use crate::table::{RuleIdx, RuleTable};
pub use anchor::{Anchor, Day};
use zone::Zone;

const DAY_NS: u64 = 86_400_000_000_000;
/// The buckets of the sliding window, each as long as the longest period. A count lasts for at
/// least three of them: its period, the rest of another after a change of date, and the period in
/// which it is invoiced.
const BUCKETS: u64 = 4;
/// Where a period's first day is in the second half of its key.
const DAY_SHIFT: u32 = 32;

/// The length of a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Unit {
    Day,
    Week,
    Month,
    Year,
}

impl Unit {
    /// The configuration keyword.
    pub fn word(self) -> &'static str {
        match self {
            Unit::Day => "day",
            Unit::Week => "week",
            Unit::Month => "month",
            Unit::Year => "year",
        }
    }

    /// The most days in a period.
    pub fn days_max(self) -> u16 {
        match self {
            Unit::Day => 1,
            Unit::Week => 7,
            Unit::Month => 31,
            Unit::Year => 366,
        }
    }

    /// The window by which a rate is multiplied to get the limit of every period.
    pub(crate) fn nominal_ns(self) -> u64 {
        match self {
            Unit::Day | Unit::Week => u64::from(self.days_max()) * DAY_NS,
            Unit::Month => CALENDAR_MONTH_NS,
            Unit::Year => 365 * DAY_NS,
        }
    }

    /// The window in which the periods are counted.
    pub(crate) fn counted(self, limit: u32) -> Algorithm {
        // The further hour is for a change of daylight saving time.
        let bucket_ns = u64::from(self.days_max()) * DAY_NS + DAY_NS / 24;
        Algorithm::window(limit, BUCKETS * bucket_ns, bucket_ns, Sliding::Live)
    }
}

/// `window`, written as a mapping.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CalendarConfig {
    /// The length of a period.
    pub calendar: Unit,
    /// A date on which a period starts, or the attribute that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub starts: Option<String>,
    /// The time zone, or the attribute that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// A rule's calendar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calendar {
    written: CalendarConfig,
    /// The periods of a request without usable attributes.
    pub anchor: Anchor,
    /// The attribute that has the date.
    pub starts_from: Option<String>,
    /// The attribute that has the time zone.
    pub zone_from: Option<String>,
}

fn bad_zone(text: &str) -> RuleError {
    RuleError::Malformed {
        setting: "window.zone",
        text: shorten(text),
        why: "no time zone has this name".to_owned(),
        hint: "a name like Europe/Berlin or UTC",
    }
}

fn bad_date(text: &str) -> RuleError {
    RuleError::Malformed {
        setting: "window.starts",
        text: shorten(text),
        why: "it is not a date".to_owned(),
        hint: "a date like 2027-01-31",
    }
}

/// Reads a date. A time, as billing systems export it, gives its date in the customer's zone.
fn parse_date(text: &str, zone: Zone) -> Option<Date> {
    const DATE_BYTES: usize = "2027-01-31".len();
    let text = text.trim();
    let time = match text.len() {
        ..DATE_BYTES => None,
        // A Unix time has as many digits from 2001 to 2286.
        DATE_BYTES => (text.parse().ok()).and_then(|unix_s| Timestamp::from_second(unix_s).ok()),
        _ => text.parse().ok(),
    };
    time.map(|time| zone.rules().to_datetime(time).date())
        .or_else(|| text.parse().ok())
}

impl Calendar {
    /// Tells constants from the names of attributes, which start with a letter in lower case and
    /// have no slash.
    pub(crate) fn new(written: &CalendarConfig) -> Result<Calendar, RuleError> {
        let is_name = |text: &str| text.starts_with(char::is_lowercase) && !text.contains('/');
        let mut calendar = Calendar {
            written: written.clone(),
            anchor: Anchor::new(written.calendar, written.starts.is_some()),
            starts_from: None,
            zone_from: None,
        };
        if let Some(text) = &written.zone {
            match Zone::named(text) {
                Some(zone) => calendar.anchor.zone = zone,
                None if is_name(text) => calendar.zone_from = Some(text.clone()),
                None => return Err(bad_zone(text)),
            }
        }
        if let Some(text) = &written.starts {
            match parse_date(text, calendar.anchor.zone) {
                Some(date) => calendar.anchor = calendar.anchor.renewing_on(date),
                None if is_name(text) => calendar.starts_from = Some(text.clone()),
                None => return Err(bad_date(text)),
            }
        }
        Ok(calendar)
    }

    /// As it was written.
    pub fn config(&self) -> &CalendarConfig {
        &self.written
    }

    /// The attributes that it reads.
    pub fn attributes(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.starts_from.iter().chain(&self.zone_from);
        names.map(String::as_bytes)
    }
}

impl fmt::Display for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "calendar({}", self.written.calendar.word())?;
        if let Some(starts) = &self.written.starts {
            write!(f, " starts={starts}")?;
        }
        if let Some(zone) = &self.written.zone {
            write!(f, " zone={zone}")?;
        }
        f.write_str(")")
    }
}

/// The periods of a request; `None` unless the rule has a calendar. A value that is missing or
/// invalid gives way to the rule's own, and `invalid` gets the reason for the latter.
pub fn of_request(
    table: &RuleTable,
    index: RuleIdx,
    values: &(impl Values + ?Sized),
    invalid: impl Fn(&RuleError),
) -> Option<Anchor> {
    let calendar = table.rule(index)?.calendar.as_deref()?;
    let bindings = table.step(index)?.bindings.as_ref()?;
    let read = |name: &Option<String>, at: AttributeRef| match values
        .value(name.as_ref()?.as_bytes(), at)
    {
        Found::Value(value) => Some(String::from_utf8_lossy(value)),
        Found::Absent | Found::Failed => None,
    };
    let mut anchor = calendar.anchor;
    if let Some(text) = read(&calendar.zone_from, bindings.zone) {
        match Zone::named(&text) {
            Some(zone) => anchor.zone = zone,
            None => invalid(&bad_zone(&text)),
        }
    }
    if let Some(text) = read(&calendar.starts_from, bindings.starts) {
        match parse_date(&text, anchor.zone) {
            Some(date) => anchor = anchor.renewing_on(date),
            None => invalid(&bad_date(&text)),
        }
    }
    Some(anchor)
}

/// These methods are only for the keys of a rule with a calendar.
impl Key {
    /// The key of the same customer's period that starts on this day.
    #[inline]
    pub fn on_day(self, day: Day) -> Key {
        Key::new(self.a, self.customer().b | u64::from(day) << DAY_SHIFT)
    }

    /// The key of the customer, which is the same in all periods.
    #[inline]
    pub fn customer(self) -> Key {
        Key::new(self.a, self.b & ((1 << DAY_SHIFT) - 1))
    }

    /// The first day of its period; 0 in the key of a customer.
    #[inline]
    pub fn day(self) -> Day {
        Day::try_from(self.b >> DAY_SHIFT).unwrap_or(0)
    }

    /// The key whose count says that the period which starts on `heir` continues this counter.
    pub fn continued_by(self, heir: Day) -> Key {
        let days = u64::from(heir) << 16 | u64::from(self.day());
        Key::new(self.a, self.customer().b ^ days)
    }
}

#[cfg(test)]
mod tests;

//! Validates `window=calendar_month`: it must be a fixed window, with a rate per month.

use crate::error::RuleError;
use crate::limits::{CALENDAR_MONTH_NS, IN_FLIGHT_NS};
use crate::override_unit::OverrideUnit;
use crate::rate::Rate;
use crate::rule::Sliding;

/// Refuses a calendar month that is not a fixed window.
// spec: rule-36
pub(super) fn check(window_ns: u64, bucket_ns: u64, sliding: Sliding) -> Result<(), RuleError> {
    let is_fixed = window_ns == bucket_ns && sliding == Sliding::Live;
    if is_fixed || ![window_ns, bucket_ns].contains(&CALENDAR_MONTH_NS) {
        return Ok(());
    }
    Err(RuleError::Conflict {
        first: "window",
        second: if window_ns == bucket_ns {
            "sliding"
        } else {
            "bucket"
        },
        why: "calendar_month is a fixed window; remove bucket and sliding",
    })
}

/// The duration by which `rate` is multiplied to get the limit: the window itself, or 30 days for a
/// calendar month, so that `1000r/mo` allows 1,000 hits in every month.
pub(crate) fn nominal_ns(rate: Rate, window_ns: u64) -> Result<u64, RuleError> {
    let month_ns = OverrideUnit::Month.window_ns();
    match window_ns {
        CALENDAR_MONTH_NS if rate.unit_ns() == month_ns => Ok(month_ns),
        CALENDAR_MONTH_NS => Err(RuleError::Conflict {
            first: "window",
            second: "rate",
            why: "months differ in length; write the rate per month, like 1000r/mo",
        }),
        IN_FLIGHT_NS => Ok(rate.per_ns),
        _ => Ok(window_ns),
    }
}

//! Calendar months in UTC, numbered from January 1970, as the epochs of a window.

use gabion_rule::ClusterTime;
use gabion_rule::limits::CALENDAR_MONTH_NS;

const DAY_NS: u64 = 86_400_000_000_000;
/// The days from 1 March of the year 0 to 1 January 1970.
const DAYS_TO_1970: u64 = 719_468;
/// The length of the longest month.
pub(crate) const LONGEST_NS: u64 = 31 * DAY_NS;

/// When a month starts.
pub(crate) fn start(month: u64) -> ClusterTime {
    // Years start in March here, which puts the leap day last.
    let from_march = month + 1970 * 12 - 2;
    let year = from_march / 12;
    let month = from_march % 12;
    let leap_days = year / 4 - year / 100 + year / 400;
    // From March, every five months have 153 days. This gives 0, 31, 61, 92, 122, 153, 184, ...
    let days_into_year = (153 * month + 2) / 5;
    let days = year * 365 + leap_days + days_into_year;
    ClusterTime::from_nanos((days - DAYS_TO_1970).saturating_mul(DAY_NS))
}

/// The month of `now`, and the offset into it. The window arithmetic assumes that all epochs
/// have one length, so offsets are shifted until every month ends at [`LONGEST_NS`]: a month of 30
/// days starts at an offset of one day.
#[cold]
pub(crate) fn split(now: ClusterTime) -> (u64, u64) {
    // `CALENDAR_MONTH_NS` is the mean length of a month, and month n starts within four days of n
    // times that length. So rounding gives either the current month or the next one.
    let nearest = now.as_nanos().saturating_add(CALENDAR_MONTH_NS / 2) / CALENDAR_MONTH_NS;
    let month = if now < start(nearest) {
        nearest - 1
    } else {
        nearest
    };
    // The rest is at least 1 ns, even where `start` saturates at the end of the clock's range.
    let rest_ns = start(month + 1).nanos_since(now).max(1);
    (month, LONGEST_NS - rest_ns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Plan, WindowPlan};
    use gabion_rule::Sliding;

    #[test]
    fn every_month_of_four_centuries_is_one_epoch() {
        let window = WindowPlan::new(5, CALENDAR_MONTH_NS, CALENDAR_MONTH_NS, Sliding::Live);
        let plan = Plan::Window(window);
        let mut start = ClusterTime::ZERO;
        for epoch in 0..4_800 {
            let year = 1970 + epoch / 12;
            let days = match epoch % 12 + 1 {
                2 => 28 + u64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
                4 | 6 | 9 | 11 => 30,
                _ => 31,
            };
            let end = start + days * DAY_NS;
            for now in [start, start + 15 * DAY_NS, end - 1] {
                let (found, into) = window.split(now);
                assert_eq!((found, plan.epoch_rest_ns(now)), (epoch, end - now));
                assert_eq!(window.reading(1, into).reset_ns, end - now);
                assert_eq!(window.wait_ns(&[5], into, 1), end - now);
                assert_eq!(window.unknown_ns(start + 1, now), Some(end - now));
                // Replication numbers epochs by division: this one is neither future nor expired.
                let replicated = now.as_nanos() / plan.epoch_ns();
                assert!(epoch <= replicated + 1);
                assert!(replicated < epoch + u64::from(plan.live_epochs()));
            }
            start = end;
        }
    }
}

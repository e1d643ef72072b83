//! Draws the date at which a run starts, mostly just before the end of some period.

use crate::operations::plan::Random;

const HOUR_S: u64 = 3_600;
const DAY_S: u64 = 24 * HOUR_S;
/// 1 January 2025.
const EARLIEST_S: u64 = 1_735_689_600;
const DAYS: usize = 15 * 365;
/// A period ends at most this long after the start, so that the run lasts beyond it.
const LEAD_MAX_S: usize = 30;
/// The epoch of the rule `slow`, whose eighths are its slots.
const EPOCH_MS: u64 = 1 << 27;

/// A time in seconds since 1970, and what is special about it.
pub(crate) fn draw(random: &mut Random) -> (u64, &'static str) {
    let day = random.below(DAYS) as u64;
    let any_s = EARLIEST_S + day * DAY_S + random.below(86_400) as u64;
    let lead_s = 1 + random.below(LEAD_MAX_S) as u64;
    let end_s = |period_ms: u64| (any_s * 1_000).next_multiple_of(period_ms) / 1_000;
    match random.below(8) {
        0 => (end_s(EPOCH_MS) - lead_s, "before an epoch ends"),
        1 => (end_s(EPOCH_MS) + any_s % (3 * HOUR_S), "early in an epoch"),
        2 => (end_s(EPOCH_MS / 8) - lead_s, "before a slot ends"),
        3 => (end_s(DAY_S * 1_000) - lead_s, "before midnight"),
        4 => (end_s(30 * DAY_S * 1_000) - lead_s, "before 30 days end"),
        5 => (month_end_s(any_s) - lead_s, "before a month ends"),
        6 => (end_s(365 * DAY_S * 1_000) - lead_s, "before 365 days end"),
        _ => (any_s, "at any time"),
    }
}

/// When the UTC month that contains a time ends. Right until February 2100.
pub(crate) fn month_end_s(unix_s: u64) -> u64 {
    let mut end_s = 0;
    for year in 1970.. {
        let february = if year % 4 == 0 { 29 } else { 28 };
        for days in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
            end_s += days * DAY_S;
            if end_s > unix_s {
                return end_s;
            }
        }
    }
    unreachable!("the years do not end")
}

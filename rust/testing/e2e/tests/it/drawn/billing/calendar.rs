//! A calendar that shares nothing with the product's: it walks from day to day, and knows the
//! daylight saving time of its zones by their laws. Days are counted from 1 January 1970.

use std::ops::Range;

use crate::drawn::scenario::DAY_S;

const HOUR_S: i64 = 3_600;

/// The length of a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::drawn) enum Unit {
    Day,
    Week,
    Month,
    Year,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::drawn) enum Zone {
    Utc,
    Berlin,
    NewYork,
    Kolkata,
}

#[derive(Clone, Copy)]
struct Date {
    year: u64,
    month: u64,
    day: u64,
    days_in_month: u64,
}

fn date(mut days: u64) -> Date {
    for year in 1970.. {
        let february = if year % 4 == 0 { 29 } else { 28 }; // right until 2100
        let lengths = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
        for (month, days_in_month) in (1..).zip(lengths) {
            if days < days_in_month {
                return Date {
                    year,
                    month,
                    day: days + 1,
                    days_in_month,
                };
            }
            days -= days_in_month;
        }
    }
    unreachable!()
}

pub(in crate::drawn) fn date_text(day: u64) -> String {
    let date = date(day);
    format!("{}-{:02}-{:02}", date.year, date.month, date.day)
}

pub(in crate::drawn) fn time_text(unix_s: u64) -> String {
    let day = unix_s / DAY_S;
    let hour = unix_s / 3_600 % 24;
    let minute = unix_s / 60 % 60;
    format!("{}T{hour:02}:{minute:02}:00Z", date_text(day))
}

/// Whether a day comes after the first Sunday from this day of this month on, in its own year.
fn is_after_sunday(day: u64, month: u64, earliest: u64) -> bool {
    let today = date(day);
    // Day 3 was a Sunday. A Sunday's own midnight comes before the change of the clocks.
    let last_sunday = date(day - 1 - (day + 3) % 7);
    last_sunday.year == today.year && (last_sunday.month, last_sunday.day) >= (month, earliest)
}

impl Zone {
    pub(in crate::drawn) fn name(self) -> &'static str {
        match self {
            Zone::Utc => "UTC",
            Zone::Berlin => "Europe/Berlin",
            Zone::NewYork => "America/New_York",
            Zone::Kolkata => "Asia/Kolkata",
        }
    }

    /// The Unix time at which a day begins.
    pub(in crate::drawn) fn midnight(self, day: u64) -> u64 {
        let summer = |(month, earliest), (end_month, end_earliest)| {
            let has_ended = is_after_sunday(day, end_month, end_earliest);
            i64::from(is_after_sunday(day, month, earliest) && !has_ended) * HOUR_S
        };
        let ahead_s = match self {
            Zone::Utc => 0,
            Zone::Berlin => HOUR_S + summer((3, 25), (10, 25)),
            Zone::NewYork => -5 * HOUR_S + summer((3, 8), (11, 1)),
            Zone::Kolkata => 11 * HOUR_S / 2,
        };
        (day * DAY_S).saturating_add_signed(-ahead_s)
    }

    pub(in crate::drawn) fn today(self, unix_s: u64) -> u64 {
        let mut days = (0..=unix_s / DAY_S + 1).rev();
        days.find(|day| self.midnight(*day) <= unix_s).unwrap()
    }
}

impl Unit {
    /// The period that has a day, for a customer who signed up on the day `since`.
    pub(in crate::drawn) fn period(self, since: u64, today: u64) -> Range<u64> {
        let first = date(since);
        let renews = |day: &u64| {
            let date = date(*day);
            let is_the_day = date.day == first.day.min(date.days_in_month);
            match self {
                Unit::Day => true,
                Unit::Week => day % 7 == since % 7,
                Unit::Month => is_the_day,
                Unit::Year => is_the_day && date.month == first.month,
            }
        };
        (0..=today).rev().find(renews).unwrap()..(today + 1..).find(renews).unwrap()
    }
}

#[test]
fn it_knows_the_changes_of_the_clocks() {
    let hours = |zone: Zone, day| (zone.midnight(day + 1) - zone.midnight(day)) / 3_600;
    for (zone, expected) in [
        (Zone::Berlin, ["2027-03-28 23", "2027-10-31 25"]),
        (Zone::NewYork, ["2027-03-14 23", "2027-11-07 25"]),
    ] {
        let odd = (20_800..21_200).filter(|day| hours(zone, *day) != 24);
        let odd = odd.map(|day| format!("{} {}", date_text(day), hours(zone, day)));
        assert_eq!(Vec::from_iter(odd), expected);
    }
}

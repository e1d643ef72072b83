//! The arithmetic of one customer's periods.

use std::ops::Range;

use jiff::civil::{Date, Time};
use jiff::{SignedDuration, Timestamp};

use super::Unit;
use super::zone::Zone;
use crate::ClusterTime;

/// A date, as the days since 1 January 1970. That lasts until 2149.
pub type Day = u16;

const FIRST: Date = Date::constant(1970, 1, 1);

fn date_of(day: Day) -> Date {
    FIRST.saturating_add(SignedDuration::from_hours(24 * i64::from(day)))
}

fn day_of(date: Date) -> Day {
    let days = FIRST.duration_until(date).as_hours() / 24;
    Day::try_from(days.max(0)).unwrap_or(Day::MAX)
}

/// Where a customer's periods start. Each starts at midnight in the customer's time zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The length of a period.
    pub unit: Unit,
    /// Whether the rule has `starts`, so that a customer may have had another date.
    pub can_change: bool,
    /// The month in which a year renews, from 1.
    month: i8,
    /// The day of the month, or the day of the week from Monday, both from 1.
    day: i8,
    pub(super) zone: Zone,
}

impl Anchor {
    /// Renews on Monday, on the 1st or on 1 January, in UTC.
    pub(super) fn new(unit: Unit, has_start: bool) -> Anchor {
        Anchor {
            unit,
            can_change: has_start && unit != Unit::Day,
            month: 1,
            day: 1,
            zone: Zone::UTC,
        }
    }

    pub(super) fn renewing_on(self, date: Date) -> Anchor {
        let day = match self.unit {
            Unit::Week => date.weekday().to_monday_one_offset(),
            _ => date.day(),
        };
        Anchor {
            month: date.month(),
            day,
            ..self
        }
    }

    /// The anchor of another period, of which only the first day is known. The last day of a short
    /// month may stand for the 31st, so that is assumed.
    pub fn starting_on(self, day: Day) -> Anchor {
        let date = date_of(day);
        let mut anchor = self.renewing_on(date);
        if self.unit == Unit::Month && date == date.last_of_month() {
            anchor.day = 31;
        }
        anchor
    }

    /// The customer's date at this time.
    pub fn today(self, now: ClusterTime) -> Day {
        let time = Timestamp::from_second(now.as_secs().cast_signed()).unwrap_or_default();
        day_of(self.zone.rules().to_datetime(time).date())
    }

    /// When a day begins. If the clocks skip its midnight, that is when they have changed.
    pub fn midnight(self, day: Day) -> ClusterTime {
        let midnight = date_of(day).to_datetime(Time::midnight());
        let time = self.zone.rules().to_timestamp(midnight).unwrap_or_default();
        ClusterTime::from_nanos(time.as_nanosecond().try_into().unwrap_or(0))
    }

    /// The days of the period that has this day.
    pub fn period_of(self, day: Day) -> Range<Day> {
        match self.unit {
            Unit::Day => day..day.saturating_add(1),
            Unit::Week => {
                let weekday = date_of(day).weekday().to_monday_one_offset();
                let start =
                    day.saturating_sub((weekday - self.day).rem_euclid(7).unsigned_abs().into());
                start..start.saturating_add(7)
            }
            Unit::Month => self.months_around(day, 1),
            Unit::Year => self.months_around(day, 12),
        }
    }

    /// The period of this many months that has a day. Months are numbered from the year 0.
    fn months_around(self, day: Day, length: i16) -> Range<Day> {
        let date = date_of(day);
        let month = date.year() * 12 + i16::from(date.month() - 1);
        let nearest = month - (month - i16::from(self.month - 1)).rem_euclid(length);
        let renewal = self.renewal_in(nearest);
        if renewal <= day {
            renewal..self.renewal_in(nearest + length)
        } else {
            self.renewal_in(nearest - length)..renewal
        }
    }

    /// A month that lacks the anchor's day renews on its last day. Each renewal follows from the
    /// anchor and not from the one before, so 31 January gives 28 February and then 31 March.
    fn renewal_in(self, month: i16) -> Day {
        let (year, month) = (month / 12, i8::try_from(month % 12 + 1).unwrap_or(1));
        let days = Date::new(year, month, 1).map_or(1, Date::days_in_month);
        Date::new(year, month, self.day.min(days)).map_or(0, day_of)
    }
}

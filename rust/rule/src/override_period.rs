//! The periods of limit overrides, such as ten minutes.
//!
//! The table has counters only for whole units. Any other period is counted among those of a longer
//! unit, which it divides into windows, under a separate key for each window.

use crate::{ClusterTime, OverrideUnit};

/// At most one in this many parts of a unit may be left over by its windows.
const REMAINDER_PART: u64 = 20;

/// The fixed windows in which a limit override counts. spec: rule-30
///
/// They start again with each unit, and the last one takes the remainder. A period of 19 s thus
/// has windows of 19, 19 and 22 s in each minute, and never admits more than was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverridePeriod {
    unit: OverrideUnit,
    length_ns: u64,
}

impl OverridePeriod {
    /// The period of one unit.
    pub fn whole(unit: OverrideUnit) -> Self {
        Self {
            unit,
            length_ns: unit.window_ns(),
        }
    }

    /// The period of `multiplier` units, among the counters of the shortest unit that suits it.
    /// `None` if no unit does. `calendar_months` rules out the month, whose length then varies.
    pub fn new(unit: OverrideUnit, multiplier: u32, calendar_months: bool) -> Option<Self> {
        if multiplier == 1 {
            return Some(Self::whole(unit));
        }
        let length_ns = unit.window_ns().checked_mul(multiplier.into())?;
        for unit in OverrideUnit::ALL {
            if calendar_months && unit == OverrideUnit::Month {
                continue;
            }
            let remainder_ns = unit.window_ns().checked_rem(length_ns)?;
            if remainder_ns <= unit.window_ns() / REMAINDER_PART {
                return Some(Self { unit, length_ns });
            }
        }
        None
    }

    /// The unit whose counters it uses.
    pub fn unit(self) -> OverrideUnit {
        self.unit
    }

    /// Its length.
    pub fn length_ns(self) -> u64 {
        self.length_ns
    }

    /// Whether it is one unit long, and so needs no key for each window.
    pub fn is_whole(self) -> bool {
        self.length_ns == self.unit.window_ns()
    }

    /// When the window that contains `now` began, in nanoseconds since 1970.
    pub(crate) fn start_ns(self, now: ClusterTime) -> u64 {
        let into_ns = now.as_nanos() % self.unit.window_ns();
        let window = (into_ns / self.length_ns).min(self.last_window());
        now.as_nanos() - into_ns + window * self.length_ns
    }

    /// The time until the current window ends, given the time until its unit ends.
    pub fn rest_ns(self, unit_rest_ns: u64) -> u64 {
        let into_ns = self.unit.window_ns().saturating_sub(unit_rest_ns);
        if into_ns / self.length_ns >= self.last_window() {
            return unit_rest_ns;
        }
        self.length_ns - into_ns % self.length_ns
    }

    /// The number of a unit's last window, counting from 0.
    fn last_window(self) -> u64 {
        self.unit.window_ns() / self.length_ns - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use OverrideUnit::{Day, Hour, Minute, Month, Second, Year};

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn a_period_takes_the_shortest_unit_that_leaves_little_over() {
        for (unit, multiplier, expected) in [
            (Second, 30, Some(Minute)),
            (Second, 60, Some(Minute)),
            (Second, 11, Some(Hour)),
            (Minute, 10, Some(Hour)),
            (Day, 2, Some(Month)),
            (Day, 7, Some(Year)),
            (Month, 3, Some(Year)),
            (Month, 7, None),
            (Year, 2, None),
            (Year, u32::MAX, None),
            (Minute, 0, None),
        ] {
            let period = OverridePeriod::new(unit, multiplier, false);
            assert_eq!(
                period.map(OverridePeriod::unit),
                expected,
                "{multiplier} {unit:?}"
            );
        }
        assert_eq!(OverridePeriod::new(Day, 2, true).unwrap().unit(), Year);
        assert_eq!(OverridePeriod::new(Month, 1, true).unwrap().unit(), Month);
    }

    #[test]
    fn the_last_window_takes_the_remainder() {
        let period = OverridePeriod::new(Second, 19, false).unwrap();
        for (now_s, start_s, rest_s) in [(60, 60, 19), (78, 60, 1), (79, 79, 19), (118, 98, 2)] {
            let now = ClusterTime::from_nanos(now_s * SECOND_NS);
            assert_eq!(period.start_ns(now), start_s * SECOND_NS);
            assert_eq!(
                period.rest_ns((120 - now_s) * SECOND_NS),
                rest_s * SECOND_NS
            );
        }
    }
}

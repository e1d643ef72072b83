//! Rules that do more than count hits: `concurrency`, `reserve`, and limits beyond 32 bits.
//!
//! Counters have 32 bits, so a larger limit is counted in *units* of several hits. The limits in
//! [`crate::Algorithm`] and [`crate::Tier`] are then in units, rounded up. For example, a limit of
//! 3 * 10^10 hits is counted as 3 * 10^8 units of 100 hits. The unit is hashed into the identity of
//! the rule's counters, so all members of a cluster must choose it alike. A rule's tiers share its
//! counters and so its unit.

use crate::config::nominal_ns;
use crate::error::RuleError;
use crate::limits::IN_FLIGHT_NS;
use crate::rate::Rate;
use crate::rule::{Mode, Rule};

/// The most units in a limit beyond 32 bits. The rest of a counter is for hits that are recorded
/// past the limit (overdrafts), and for hits that are refunded, which do not lower a count.
pub(crate) const UNITS_MAX: u128 = 2_000_000_000;
/// The units to choose from. There are few, because a change of unit restarts the counters.
const UNITS: [u32; 4] = [100, 10_000, 1_000_000, 100_000_000];
/// The fewest units in any limit of a rule that counts in units, so that rounding a limit up
/// changes it by at most about 1%.
const UNITS_MIN: u128 = 100;

/// What a request holds until it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Holds {
    /// Nothing.
    #[default]
    Nothing,
    /// One slot of a `concurrency` rule.
    Slot,
    /// Its estimated cost, for a rule with `reserve`.
    Reservation,
}

/// How a rule measures requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Meter {
    /// The 64-bit hash by which all members identify the rule's counters.
    pub name: u64,
    /// The hits in one unit of its counters.
    pub unit: u32,
    /// What its requests hold.
    pub holds: Holds,
}

impl Meter {
    /// The meter of a rule that only counts hits.
    pub const PLAIN: Meter = Meter::new(0, 1, Holds::Nothing);

    /// A meter with these fields.
    pub const fn new(name: u64, unit: u32, holds: Holds) -> Meter {
        Meter { name, unit, holds }
    }

    /// Whether the rule only counts hits.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.unit == 1 && self.holds == Holds::Nothing
    }

    /// The meter of a rule. A rule that is disabled, unlimited or denies everything has no
    /// counters, and gets the plain meter.
    pub(crate) fn of(rule: &Rule, name: u64) -> Meter {
        if !rule.mode.counts() {
            return Meter::PLAIN;
        }
        let holds = if rule.is_concurrency() {
            Holds::Slot
        } else if rule.reserve {
            Holds::Reservation
        } else {
            Holds::Nothing
        };
        Meter::new(name, rule.unit(), holds)
    }
}

/// The hits that `rate` allows in a window, rounded down. `nominal_ns` takes a calendar month as 30
/// days, and fails if the rate is not per month, which gives 0 here.
fn hits_in(rate: Rate, window_ns: u64) -> u128 {
    nominal_ns(rate, window_ns).map_or(0, |ns| rate.limit_over(ns))
}

/// The unit of a rule with these rates: 1 if every limit fits 32 bits, and otherwise the smallest
/// of [`UNITS`] that makes the largest limit at most [`UNITS_MAX`] units.
///
/// A `concurrency` rule always counts single slots. If no unit is large enough, the result is the
/// largest, and `limit_of` then rejects the limit.
// spec: bud-1
pub(crate) fn unit_for(rates: impl Iterator<Item = Rate>, window_ns: u64) -> u32 {
    let most = rates
        .map(|rate| hits_in(rate, window_ns))
        .max()
        .unwrap_or(0);
    if most <= u32::MAX.into() || window_ns == IN_FLIGHT_NS {
        return 1;
    }
    let [.., largest] = UNITS;
    UNITS
        .into_iter()
        .find(|unit| most <= UNITS_MAX * u128::from(*unit))
        .unwrap_or(largest)
}

/// The units that `rate` allows in a window, rounded up. Fails if that is less than one hit, too
/// few units for rounding to be harmless, or more than a counter may hold.
// spec: rule-3, bud-1
pub(crate) fn limit_of(rate: Rate, window_ns: u64, unit: u32) -> Result<u32, RuleError> {
    let limit = rate.limit_over(nominal_ns(rate, window_ns)?);
    let units = limit.div_ceil(unit.into());
    if limit == 0 {
        let least = crate::DurationText(rate.least_window_ns()).to_string();
        return Err(RuleError::LimitBelowOne {
            rate: rate.to_string(),
            window: crate::DurationText(window_ns).to_string(),
            least,
        });
    }
    if unit > 1 && units < UNITS_MIN {
        let why = format!(
            "the rule's largest limit makes members share counts in units of {unit} hits, which is \
             too coarse for this one; give it a rule of its own with only_if"
        );
        return Err(RuleError::OutOfRange {
            setting: "rate",
            text: rate.to_string(),
            why,
        });
    }
    match u32::try_from(units) {
        Ok(fitting) if unit == 1 || units <= UNITS_MAX => Ok(fitting),
        _ => Err(RuleError::LimitTooLarge {
            rate: rate.to_string(),
            window: crate::DurationText(window_ns).to_string(),
            limit,
        }),
    }
}

impl Rule {
    /// Whether its limit is on the requests in flight. Such a rule is stored as a window of a
    /// reserved length.
    pub fn is_concurrency(&self) -> bool {
        self.algorithm.window_ns() == Some(IN_FLIGHT_NS)
    }

    /// The rule's own rate with its limit, then those of its tiers that are neither 0 nor
    /// `unlimited`.
    fn limits(&self) -> impl Iterator<Item = (Rate, u32)> + '_ {
        let tiers = self.all_tiers().filter(|tier| tier.is_finite());
        let own = (self.rate, self.algorithm.limit());
        std::iter::once(own).chain(tiers.map(|tier| (tier.rate, tier.limit)))
    }

    /// The hits in one unit of its counters: 1, unless one of its limits exceeds 32 bits.
    pub fn unit(&self) -> u32 {
        // A token bucket has no window, and no units.
        let Some(window_ns) = self.algorithm.window_ns() else {
            return 1;
        };
        let unit = unit_for(self.limits().map(|(rate, _)| rate), window_ns);
        // `Rule` has public fields, so a caller can build a rule whose limit does not follow from
        // its rate. Such a limit is taken to be in hits.
        let units = hits_in(self.rate, window_ns).div_ceil(unit.into());
        if units == self.algorithm.limit().into() {
            unit
        } else {
            1
        }
    }

    /// Converts a limit of the rule or of one of its tiers from [`Rule::unit`]s to hits. It
    /// recovers the limit as it was written, before rounding, where it can.
    pub fn limit_in_hits(&self, units: u32, unit: u32) -> u64 {
        if unit > 1
            && let Some(hits) = self.exact_hits(units)
        {
            return hits;
        }
        u64::from(units) * u64::from(unit)
    }

    /// The hits of the first rate whose limit was rounded up to `units`.
    fn exact_hits(&self, units: u32) -> Option<u64> {
        let (rate, _) = self.limits().find(|(_, limit)| *limit == units)?;
        u64::try_from(hits_in(rate, self.algorithm.window_ns()?)).ok()
    }

    /// The limit to report, in hits: the algorithm's, or 0 if the rule denies everything.
    pub fn full_limit(&self) -> u64 {
        match self.mode {
            Mode::DenyAll => 0,
            _ => self.limit_in_hits(self.algorithm.limit(), self.unit()),
        }
    }
}

//! How a rule is described in a response: `name`, `requests_per_unit`, `unit`, headers and the
//! denial body.
//!
//! Envoy's protocol can state a limit only as a whole number per second, minute, hour or longer
//! unit, while a rule can have any window or rate. The translation is done once, when a
//! configuration is loaded, and responses clone the result.

use bytes::Bytes;
use gabion_admit::headers::RuleText;
use gabion_rule::{Mode, OverrideUnit, Rate, Rule};

use crate::overrides;
use crate::protocol::{HeaderValue, RateLimit, Unit};

const SECOND_NS: u64 = 1_000_000_000;
/// Units of the protocol that have one fixed length, from short to long.
const UNITS: [(Unit, u64); 7] = [
    (Unit::Second, SECOND_NS),
    (Unit::Minute, 60 * SECOND_NS),
    (Unit::Hour, 3_600 * SECOND_NS),
    (Unit::Day, 86_400 * SECOND_NS),
    (Unit::Week, 604_800 * SECOND_NS),
    (Unit::Month, 30 * 86_400 * SECOND_NS),
    (Unit::Year, 365 * 86_400 * SECOND_NS),
];

/// The precomputed response fields of one rule.
#[derive(Clone, Debug)]
pub(crate) struct Shown {
    name: Bytes,
    /// `None` if the limit varies by request: a limit override, or a rule with tiers.
    requests_per_unit: Option<u32>,
    unit: Unit,
    /// The rule's text in headers.
    pub(crate) text: RuleText,
    /// The custom response to a denied request.
    pub(crate) denial: Option<Body>,
}

/// A body with its media type, and headers. Cloning the text copies nothing.
#[derive(Clone, Debug)]
pub(crate) struct Body {
    /// Empty to keep the proxy's default body.
    pub(crate) text: Bytes,
    pub(crate) content_type: Option<Bytes>,
    pub(crate) headers: Vec<HeaderValue>,
}

impl Shown {
    /// Chooses the number and the unit that responses report for a rule.
    ///
    /// A window of exactly one unit reports its limit, since `limit_remaining` counts down from it:
    /// `10r/s` over a window of one minute is 600 per minute. Other rules report their rate, as
    /// `rate_per_unit` gives it. If that number is below the limit or burst, more could remain than
    /// the reported limit, so they report the limit without a unit: `50r/s` with a burst of 100 is
    /// reported as 100. A concurrency rule also reports its limit without a unit. A rule that
    /// denies everything reports 0.
    pub(crate) fn new(rule: &Rule) -> Self {
        // A rule with a very large limit counts in units of several hits, so convert that back.
        let limit = rule.limit_in_hits(rule.algorithm.limit(), rule.unit());
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let as_limit = rule.algorithm.window_ns().and_then(unit_of);
        let (rate, rate_unit) = rate_per_unit(rule.rate);
        let (requests_per_unit, unit) = if rule.is_concurrency() {
            (limit, Unit::Unknown)
        } else if let Some(unit) = as_limit {
            (limit, unit)
        } else if rate < limit {
            (limit, Unit::Unknown)
        } else {
            (rate, rate_unit)
        };
        let requests_per_unit = if rule.mode == Mode::DenyAll {
            Some(0)
        } else if rule.tiers.is_some() {
            None
        } else {
            Some(requests_per_unit)
        };
        // A tier reports its limit, which is a rate only if the window is one unit long.
        let unit = match (&rule.tiers, as_limit) {
            (Some(_), None) => Unit::Unknown,
            _ => unit,
        };
        Self {
            name: shared(&rule.name),
            requests_per_unit,
            unit,
            text: RuleText::new(rule),
            denial: rule.denial.as_ref().map(|denial| Body {
                text: shared(denial.body.as_deref().unwrap_or_default()),
                content_type: denial.content_type.as_deref().map(shared),
                headers: denial
                    .headers
                    .iter()
                    .map(|(name, value)| header(name, value))
                    .collect(),
            }),
        }
    }

    /// The fields for the limit overrides of one unit.
    pub(crate) fn of_unit(unit: OverrideUnit) -> Self {
        let name = overrides::name(unit);
        let window_ns = unit.window_ns();
        Self {
            name: shared(&name),
            requests_per_unit: None,
            unit: unit_of(window_ns).unwrap_or(Unit::Unknown),
            text: RuleText::named(&name, window_ns),
            denial: None,
        }
    }

    /// The `current_limit` of a counter whose limit is `limit`.
    pub(crate) fn limit(&self, limit: u32) -> RateLimit {
        RateLimit {
            name: self.name.clone(),
            requests_per_unit: self.requests_per_unit.unwrap_or(limit),
            unit: self.unit.into(),
            unit_multiplier: None,
        }
    }
}

fn header(name: &str, value: &str) -> HeaderValue {
    HeaderValue {
        key: shared(&name.to_ascii_lowercase()),
        value: shared(value),
        ..HeaderValue::default()
    }
}

fn shared(text: &str) -> Bytes {
    let bytes = Bytes::from(text.to_owned());
    // The first clone of `Bytes` allocates its reference count. Do that here, not in a request.
    drop(bytes.clone());
    bytes
}

/// The protocol's unit that is exactly as long as this window, if there is one.
///
/// A month is either 30 days, or the length that stands for a calendar month.
fn unit_of(window_ns: u64) -> Option<Unit> {
    UNITS
        .iter()
        .chain(&[(Unit::Month, gabion_rule::limits::CALENDAR_MONTH_NS)])
        .find(|(_, unit_ns)| *unit_ns == window_ns)
        .map(|(unit, _)| *unit)
}

/// A rate in its configured unit, or in the shortest longer unit that makes it a whole number:
/// `0.5r/s` is 30 per minute. It is 0 without a unit if there is no such unit.
fn rate_per_unit(rate: Rate) -> (u32, Unit) {
    let written_ns = rate.unit_ns();
    for (unit, unit_ns) in UNITS
        .into_iter()
        .filter(|(_, unit_ns)| *unit_ns >= written_ns)
    {
        let hits = u128::from(rate.hits) * u128::from(unit_ns);
        let per_ns = u128::from(rate.per_ns.max(1));
        let Ok(whole) = u32::try_from(hits / per_ns) else {
            break;
        };
        if hits % per_ns == 0 && whole > 0 {
            return (whole, unit);
        }
    }
    (0, Unit::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_rule::{DescriptorConfig, RuleConfig};

    fn shown(rate: &str, window: Option<&str>, burst: Option<&str>) -> (u32, Unit) {
        let mut options = vec![("name", "r"), ("domain", "d"), ("rate", rate)];
        options.extend(window.map(|window| ("window", window)));
        options.extend(burst.map(|burst| ("burst", burst)));
        let mut config = RuleConfig::from_options(&options).unwrap();
        config.descriptors.push(DescriptorConfig::new("k"));
        let shown = Shown::new(&config.build(&[]).unwrap().0);
        (shown.requests_per_unit.unwrap(), shown.unit)
    }

    #[test]
    fn a_rate_shows_as_it_was_configured() {
        assert_eq!(shown("100r/s", None, None), (100, Unit::Second));
        assert_eq!(shown("600r/m", None, None), (600, Unit::Minute));
        assert_eq!(shown("1r/d", None, None), (1, Unit::Day));
        assert_eq!(shown("7r/w", None, None), (7, Unit::Week));
        assert_eq!(shown("9r/mo", None, None), (9, Unit::Month));
        assert_eq!(shown("9r/y", None, None), (9, Unit::Year));
        assert_eq!(shown("60r/m", None, Some("5")), (60, Unit::Minute));
    }

    #[test]
    fn a_window_of_one_unit_shows_what_remaining_counts_down_from() {
        assert_eq!(shown("10r/s", Some("1m"), None), (600, Unit::Minute));
        assert_eq!(shown("60r/m", Some("1s"), None), (1, Unit::Second));
    }

    #[test]
    fn other_windows_show_their_rate() {
        assert_eq!(shown("3r/s", Some("500ms"), None), (3, Unit::Second));
        assert_eq!(shown("100r/m", Some("30s"), None), (100, Unit::Minute));
    }

    #[test]
    fn the_reported_limit_is_never_below_what_can_remain() {
        assert_eq!(shown("10r/s", Some("90s"), None), (900, Unit::Unknown));
        assert_eq!(shown("50r/s", None, Some("100")), (100, Unit::Unknown));
        assert_eq!(shown("50r/s", None, Some("50")), (50, Unit::Second));
    }

    #[test]
    fn a_limit_override_is_reported_in_its_unit() {
        for (at, unit) in OverrideUnit::ALL.into_iter().enumerate() {
            let limit = Shown::of_unit(unit).limit(7);
            assert_eq!(limit.requests_per_unit, 7);
            let units = [1, 2, 3, 4, 5, 6];
            assert_eq!(limit.unit, units[at], "{unit:?}");
            assert_eq!(limit.name, overrides::name(unit));
        }
    }

    #[test]
    fn a_fraction_shows_in_the_unit_that_makes_it_whole() {
        assert_eq!(shown("0.5r/s", None, Some("3")), (30, Unit::Minute));
        assert_eq!(shown("1.5r/h", None, Some("3")), (36, Unit::Day));
    }
}

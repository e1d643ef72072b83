//! Parses and prints rates (`100r/s`, `0.5r/s`, `100/min`, `10r/30s`), and parses error budgets
//! (`1%`, `50bps`).
//!
//! A rate is a count and a period, separated by `/` or ` per `, as in `100 requests per hour`.
//!
//! - The count is a decimal number of at most 18 digits. It may be followed by `k`, `M`, `G` or
//!   `T`, which are powers of 1,000, and by a noun such as `r`, `hits`, `tokens` or `B`, which is
//!   ignored.
//! - The period is a unit or a whole duration.
//! - `rps`, `qps`, `rpm`, `qpm`, `rph` and `rpd` abbreviate the noun and the period.
//!
//! A [`Rate`] is an exact ratio of integers, so nothing is rounded until it is converted to a
//! limit. That conversion rounds down and cannot overflow. A rate of zero is rejected, because
//! `mode=disabled`, `mode=deny` and `mode=unlimited` say what was meant.
// defines: rule-1

use std::fmt;
use std::str::FromStr;

use arrayvec::ArrayString;

use crate::duration::{DurationText, parse_duration_ns, shorten, unit_ns};
use crate::error::RuleError;
use crate::limits::{MAX_ERROR_BUDGET_PPM, MAX_RATE_DIGITS, MAX_WINDOW_NS, MIN_BUCKET_NS};
use crate::scalar::{Decimal, is_digits};

/// Units of a rate with their length in nanoseconds.
const UNITS: [(&str, u64); 7] = [
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
    ("mo", 30 * 86_400_000_000_000),
    ("y", 365 * 86_400_000_000_000),
];

const HINT: &str = "a rate like 100r/s, 0.5r/m, 10/h (units s m h d w mo y)";

/// `hits` per `per_ns` nanoseconds, as written: `per_ns` is the period times the smallest power of
/// ten that makes `hits` whole. So `600r/m` is 600 per 60 s (not 10 per 1 s), and `0.5r/s` is 5 per
/// 10 s.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rate {
    /// Hits in `per_ns`.
    pub hits: u64,
    /// Nanoseconds.
    pub per_ns: u64,
}

/// A rate's period as a unit times a power of ten.
struct Period {
    unit: &'static str,
    unit_ns: u64,
    power: u32,
}

impl Rate {
    /// A placeholder for rules that count nothing and have no rate.
    pub(crate) const UNUSED: Rate = Rate {
        hits: 1,
        per_ns: 1_000_000_000,
    };

    /// The period with which the rate prints, in nanoseconds. `5r/10s` and `0.5r/s` are the same
    /// rate, so a rule's window may differ from this even where it was not written.
    pub fn unit_ns(&self) -> u64 {
        self.period().map_or(self.per_ns, |period| period.unit_ns)
    }

    /// Recovers the unit from `per_ns`, for printing: 5 hits per 10 s is the unit `s` with a power
    /// of 1, and prints as `0.5r/s`. `None` if the period was a duration such as `30s`.
    fn period(&self) -> Option<Period> {
        // No unit is a power of ten times another one, so at most one fits.
        for (unit, unit_ns) in UNITS {
            if self.per_ns == 0 || self.per_ns % unit_ns != 0 {
                continue;
            }
            let scale = self.per_ns / unit_ns;
            let power = scale.ilog10();
            // Parsing drops a fraction's trailing zeros, so `10r/10s` did not come from `1.0r/s`.
            if 10u64.pow(power) == scale && (power == 0 || self.hits % 10 != 0) {
                return Some(Period {
                    unit,
                    unit_ns,
                    power,
                });
            }
        }
        None
    }

    /// The same rate in lowest terms.
    pub fn reduced(&self) -> Rate {
        let divisor = gcd(self.hits, self.per_ns).max(1);
        Rate {
            hits: self.hits / divisor,
            per_ns: self.per_ns / divisor,
        }
    }

    /// Hits in a window: the floor of `hits * window / per`.
    // spec: rule-3
    pub fn limit_over(&self, window_ns: u64) -> u128 {
        u128::from(self.hits) * u128::from(window_ns) / u128::from(self.per_ns.max(1))
    }

    /// Shortest window, in whole milliseconds, over which the limit is at least one hit.
    pub(crate) fn least_window_ns(&self) -> u64 {
        let ns = self.per_ns.div_ceil(self.hits.max(1));
        ns.div_ceil(1_000_000).saturating_mul(1_000_000)
    }

    /// Parses a rate and also returns its period as written, which is the default window.
    pub(crate) fn parse_with_period(text: &str) -> Result<(Rate, u64), RuleError> {
        let malformed = |why: &str| RuleError::Malformed {
            setting: "rate",
            text: shorten(text),
            why: why.to_owned(),
            hint: HINT,
        };
        let out_of_range = |why: &str| RuleError::OutOfRange {
            setting: "rate",
            text: shorten(text),
            why: why.to_owned(),
        };
        let (count, period) = split_rate(text.trim()).ok_or_else(|| malformed("no period"))?;
        let period_ns = unit_ns(period.trim())
            .or_else(|| parse_duration_ns("rate", period).ok())
            .ok_or_else(|| malformed("the unit is not one of s m h d w mo y, nor a duration"))?;
        if period_ns == 0 {
            return Err(out_of_range("the period must be longer than 0"));
        }
        let count = parse_count(count).ok_or_else(|| {
            malformed("the number is not plain digits with at most one point, then k, M, G or T")
        })?;
        if count.digits == 0 {
            let text = shorten(text);
            return Err(RuleError::ZeroRate { text });
        }
        let hits = count
            .hits()
            .ok_or_else(|| out_of_range("a rate has at most 18 digits"))?;
        // The count is `digits / scale`. Multiplying the period by `scale` keeps the hits whole.
        let per_ns = u64::try_from(count.scale.saturating_mul(period_ns.into()))
            .map_err(|_| out_of_range("too many digits after the point for this unit"))?;
        Ok((Rate { hits, per_ns }, period_ns))
    }

    /// Parses the limit of a tier or a single request: a rate, or a whole number of hits in
    /// `per_ns`. Either may be 0.
    pub(crate) fn parse_or_count(text: &str, per_ns: u64) -> Result<Rate, RuleError> {
        let (count, has_period) = match split_rate(text) {
            Some((count, _)) => (count, true),
            None => (text, false),
        };
        let whole = parse_count(count).filter(|count| count.scale == 1);
        match whole.and_then(Decimal::hits) {
            // `0r/s` is handled here too, because the ordinary parser rejects a rate of zero.
            Some(hits) if hits == 0 || !has_period => Ok(Rate { hits, per_ns }),
            _ => text.parse(),
        }
    }

    /// Prints it with the period that it was written with, as `3r/70d` rather than `0.3r/w`.
    pub(crate) fn text_over(self, period_ns: u64) -> String {
        if period_ns == self.unit_ns() {
            return self.to_string();
        }
        // `per_ns` is the written period times a power of ten, which places the decimal point.
        let power = (self.per_ns / period_ns).checked_ilog10().unwrap_or(0);
        let digits = self.hits;
        format!("{}r/{}", Shifted { digits, power }, DurationText(period_ns))
    }
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        let rest = a % b;
        a = b;
        b = rest;
    }
    a
}

impl FromStr for Rate {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        Rate::parse_with_period(text).map(|(rate, _)| rate)
    }
}

impl Decimal {
    /// Its digits as the hits of a rate; `None` if there are more than [`MAX_RATE_DIGITS`].
    fn hits(self) -> Option<u64> {
        let hits = u64::try_from(self.digits).ok()?;
        let digits = hits.checked_ilog10().unwrap_or(0) as usize + 1;
        (digits <= MAX_RATE_DIGITS).then_some(hits)
    }
}

/// Splits `100r/s`, `100 per second` or `100rps` into count and period.
fn split_rate(text: &str) -> Option<(&str, &str)> {
    if let Some(parts) = text.split_once('/').or_else(|| text.split_once(" per ")) {
        return Some(parts);
    }
    let (count, suffix) = text.split_at_checked(text.len().checked_sub(3)?)?;
    let mut suffix = ArrayString::<3>::from(suffix).ok()?;
    suffix.make_ascii_lowercase();
    match suffix.as_str() {
        "rps" | "qps" => Some((count, "s")),
        "rpm" | "qpm" => Some((count, "m")),
        "rph" => Some((count, "h")),
        "rpd" => Some((count, "d")),
        _ => None,
    }
}

/// Parses `100`, `0.5r`, `100 requests`, `2.5k`, `30G tokens` or `5TB`.
fn parse_count(text: &str) -> Option<Decimal> {
    let (mut count, suffix) = Decimal::split(text)?;
    if is_noun(suffix) {
        return Some(count);
    }
    let (prefix, noun) = suffix.split_at_checked(1)?;
    let factor: u128 = match prefix {
        "k" | "K" => 1_000,
        "M" => 1_000_000,
        "G" => 1_000_000_000,
        "T" => 1_000_000_000_000,
        _ => return None,
    };
    // A `B` means bytes only after a prefix. By itself it could mean billions.
    if noun.trim() != "B" && !is_noun(noun) {
        return None;
    }
    // `2.5k` is 25 / 10 times 1,000, which becomes 2,500 / 1.
    let cancelled = count.scale.min(factor);
    count.digits = count.digits.saturating_mul(factor / cancelled);
    count.scale /= cancelled;
    Some(count)
}

/// Whether the text after a count is empty, or names what is counted.
fn is_noun(word: &str) -> bool {
    const NOUNS: &str = "r req reqs request requests hit hits token tokens byte bytes";
    let word = word.trim();
    word.is_empty() || NOUNS.split(' ').any(|noun| noun.eq_ignore_ascii_case(word))
}

/// Checks that the period of a rate can serve as its window.
pub(crate) fn bounded_period(rate: Rate, period_ns: u64) -> Result<u64, RuleError> {
    if (MIN_BUCKET_NS..=MAX_WINDOW_NS).contains(&period_ns) {
        return Ok(period_ns);
    }
    let min = DurationText(MIN_BUCKET_NS);
    let max = DurationText(MAX_WINDOW_NS);
    Err(RuleError::OutOfRange {
        setting: "rate",
        text: rate.to_string(),
        why: format!("its period is the window, which must be {min} to {max}"),
    })
}

/// Prints `digits` divided by ten to this `power`.
struct Shifted {
    digits: u64,
    power: u32,
}

impl fmt::Display for Shifted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = 10u64.pow(self.power);
        write!(f, "{}", self.digits / scale)?;
        match self.digits % scale {
            0 => Ok(()),
            rest => {
                let fraction = format!("{rest:0width$}", width = self.power as usize);
                write!(f, ".{}", fraction.trim_end_matches('0'))
            }
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Period { unit, power, .. }) = self.period() else {
            return write!(f, "{}r/{}", self.hits, DurationText(self.per_ns));
        };
        let digits = self.hits;
        write!(f, "{}r/{unit}", Shifted { digits, power })
    }
}

/// Parses a rule's `error_budget` into parts per million: `1%`, `100bps` and `10000ppm` are all
/// 10,000. The range is 0 to 100%, in steps of 1 ppm.
///
/// A rule without the option takes the member's `target_err_bps`, or else 1%. A written value
/// always takes precedence, even if it is 1%.
// defines: rule-7
pub(crate) fn parse_ppm(text: &str) -> Result<u32, RuleError> {
    let setting = "error_budget";
    let malformed = |why: &str| RuleError::Malformed {
        setting,
        text: shorten(text),
        why: why.to_owned(),
        hint: "a share like 1%, 0.5%, 100bps or 10000ppm",
    };
    // `ppm` is the size of the unit in parts per million, and `decimals` is how many places after
    // the point the unit allows.
    let (number, ppm, decimals) = if let Some(number) = text.strip_suffix('%') {
        (number, 10_000u32, 4)
    } else if let Some(number) = text.strip_suffix("bps") {
        (number, 100, 2)
    } else if let Some(number) = text.strip_suffix("ppm") {
        (number, 1, 0)
    } else {
        return Err(malformed("a unit is missing"));
    };
    let number = number.trim();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if !is_digits(whole) || !is_digits(fraction) {
        return Err(malformed("it is not a plain number"));
    }
    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > decimals {
        return Err(malformed("it is finer than one part per million"));
    }
    // The fraction in parts per million: the 25 of `0.25%` is 2 * 1,000 + 5 * 100.
    let part = fraction
        .bytes()
        .zip(1u32..)
        .map(|(digit, place)| u32::from(digit - b'0') * (ppm / 10u32.pow(place)))
        .sum::<u32>();
    let total = whole
        .parse::<u32>()
        .ok()
        .and_then(|whole| whole.checked_mul(ppm)?.checked_add(part));
    match total {
        Some(total) if total <= MAX_ERROR_BUDGET_PPM => Ok(total),
        _ => Err(RuleError::OutOfRange {
            setting,
            text: shorten(text),
            why: "it must be 0% to 100%".to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rate(text: &str) -> Rate {
        text.parse().unwrap_or_else(|e| panic!("{text}: {e}"))
    }

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn accepts_the_grammar() {
        assert_eq!(
            rate("100r/s"),
            Rate {
                hits: 100,
                per_ns: SECOND
            }
        );
        assert_eq!(
            rate("600r/m"),
            Rate {
                hits: 600,
                per_ns: 60 * SECOND
            }
        );
        assert_eq!(
            rate("10/h"),
            Rate {
                hits: 10,
                per_ns: 3600 * SECOND
            }
        );
        assert_eq!(
            rate("0.5r/s"),
            Rate {
                hits: 5,
                per_ns: 10 * SECOND
            }
        );
        assert_eq!(rate("0.50r/s"), rate("0.5r/s"));
        assert_eq!(
            rate("007r/d"),
            Rate {
                hits: 7,
                per_ns: 86_400 * SECOND
            }
        );
        assert_eq!(rate("1r/w").unit_ns(), 604_800 * SECOND);
        assert_eq!(rate("0.125r/h").unit_ns(), 3_600 * SECOND);
        assert_eq!(rate("9r/mo").unit_ns(), 30 * 86_400 * SECOND);
        assert_eq!(rate("9r/y").unit_ns(), 365 * 86_400 * SECOND);
    }

    #[test]
    fn refuses_everything_else() {
        for text in [
            "", "100", "r/s", "/s", "100r/", "100r/x", "100r/M", "1 0r/s", "-1r/s", "+1r/s",
            ".5r/s", "5.r/s", "1e3r/s", "1rr/s", "1r/s/s", "100r/30", "1,000r/s", "0x10r/s",
            "1r/0s",
        ] {
            assert!(text.parse::<Rate>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_zero_rate_is_rejected_with_advice() {
        for text in ["0r/s", "0/h", "0.000r/d"] {
            let error = text.parse::<Rate>().unwrap_err();
            assert!(matches!(error, RuleError::ZeroRate { .. }));
            assert!(error.to_string().contains("mode=disabled"));
            assert!(error.to_string().contains("mode=deny"));
        }
    }

    #[test]
    fn a_rate_beyond_its_range_is_refused_not_truncated() {
        for text in [
            "99999999999999999999r/s",
            "1.0000000000001r/w",
            "0.0000000000000000001r/s",
        ] {
            assert!(
                matches!(text.parse::<Rate>(), Err(RuleError::OutOfRange { .. })),
                "{text}"
            );
        }
    }

    #[test]
    fn limits_are_exact_at_both_ends() {
        assert_eq!(rate("700000r/s").limit_over(SECOND), 700_000);
        assert_eq!(rate("1r/d").limit_over(86_400 * SECOND), 1);
        assert_eq!(rate("1r/d").limit_over(86_400 * SECOND - 1), 0);
        assert_eq!(rate("0.1r/s").limit_over(60 * SECOND), 6);
        assert_eq!(rate("4294967295/s").limit_over(SECOND), 4_294_967_295);
        assert_eq!(rate("1r/s").limit_over(u64::MAX), 18_446_744_073);
    }

    #[test]
    fn the_shortest_window_holds_one_hit() {
        for text in ["0.3r/s", "7r/d", "0.001r/w", "999999r/s"] {
            let rate = rate(text);
            let least = rate.least_window_ns();
            assert!(rate.limit_over(least) >= 1, "{text}");
            assert_eq!(rate.limit_over(least - 1_000_000), 0, "{text}");
        }
    }

    proptest! {
        #[test]
        fn print_then_parse_is_identity(
            hits in 1u64..=999_999_999_999, digits in 0u32..4, unit in 0usize..7
        ) {
            // 1,000 years overflow 64 bits of nanoseconds, so such a rate is rejected.
            let digits = if UNITS[unit].0 == "y" { digits.min(2) } else { digits };
            let text = {
                let scale = 10u64.pow(digits);
                let fraction = format!("{:0w$}", hits % scale, w = digits as usize);
                let point = if digits == 0 { String::new() } else { format!(".{fraction}") };
                format!("{}{point}r/{}", hits / scale, UNITS[unit].0)
            };
            let first = rate(&text);
            prop_assert_eq!(rate(&first.to_string()), first);
            prop_assert_eq!(first.unit_ns(), UNITS[unit].1);
            // The parsed ratio equals the written one.
            let scale = u128::from(10u64.pow(digits));
            prop_assert_eq!(
                u128::from(first.hits) * scale * u128::from(UNITS[unit].1),
                u128::from(hits) * u128::from(first.per_ns)
            );
        }

        #[test]
        fn reducing_keeps_the_value(hits in 1u64.., per_ns in 1u64..) {
            let reduced = Rate { hits, per_ns }.reduced();
            prop_assert_eq!(
                u128::from(reduced.hits) * u128::from(per_ns),
                u128::from(hits) * u128::from(reduced.per_ns)
            );
        }

        #[test]
        fn never_panics(text in "\\PC{0,24}") {
            let _ = text.parse::<Rate>();
        }
    }
}

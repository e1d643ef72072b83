//! Parses and prints durations such as `30s`, `2h30m` and `1.5h`.
//!
//! A duration is a sequence of decimal numbers, each with a unit: `y mo w d h m s ms us ns`. The
//! longest unit comes first, and each appears at most once. A month has 30 days and a year 365.
//! Units ignore case and may be spelled out, as in `5min` or `1 hour 30 minutes`. Only `M` is
//! rejected, because it is ambiguous.
//!
//! A unit is required and a fraction of a nanosecond is rejected, so a printed duration parses to
//! the same value. The exceptions are the named windows, `calendar_month` and `in_flight`, which
//! parse only for the `window` and `bucket` settings.
// defines: rule-2

use std::fmt;

use arrayvec::ArrayString;

use crate::error::RuleError;
use crate::limits::{CALENDAR_MONTH_NS, IN_FLIGHT_NS};
use crate::scalar::Decimal;

/// The units that are printed, from long to short, with their length in nanoseconds. Months and
/// years are only parsed, as multiples of a day.
const UNITS: [(&str, u64); 8] = [
    ("w", 604_800_000_000_000),
    ("d", 86_400_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

pub(crate) const CALENDAR_MONTH: &str = "calendar_month";
/// The window of a `concurrency` rule.
const IN_FLIGHT: &str = "in_flight";
/// Windows that are not a length of time. Each is stored as a reserved number of nanoseconds.
const NAMED: [(&str, u64); 2] = [
    (CALENDAR_MONTH, CALENDAR_MONTH_NS),
    (IN_FLIGHT, IN_FLIGHT_NS),
];

const HINT: &str = "a duration like 500ms, 30s or 2h30m";

/// The length of a unit in nanoseconds, by any of its usual names.
pub(crate) fn unit_ns(name: &str) -> Option<u64> {
    // No name is longer than the 12 bytes of `milliseconds`.
    let mut lowercase = ArrayString::<12>::from(name).ok()?;
    lowercase.make_ascii_lowercase();
    let (times, unit) = match lowercase.as_str() {
        // `M` is rejected as ambiguous: a month in nginx and a minute elsewhere.
        "m" if name == "M" => return None,
        "y" | "yr" | "yrs" | "year" | "years" => (365, "d"),
        "mo" | "mon" | "month" | "months" => (30, "d"),
        "w" | "wk" | "wks" | "week" | "weeks" => (1, "w"),
        "d" | "day" | "days" => (1, "d"),
        "h" | "hr" | "hrs" | "hour" | "hours" => (1, "h"),
        "m" | "min" | "mins" | "minute" | "minutes" => (1, "m"),
        "s" | "sec" | "secs" | "second" | "seconds" => (1, "s"),
        "ms" | "msec" | "millis" | "millisecond" | "milliseconds" => (1, "ms"),
        "us" | "\u{b5}s" | "\u{3bc}s" | "usec" | "microsecond" | "microseconds" => (1, "us"),
        "ns" | "nsec" | "nanosecond" | "nanoseconds" => (1, "ns"),
        _ => return None,
    };
    let (_, ns) = UNITS.into_iter().find(|(name, _)| *name == unit)?;
    Some(times * ns)
}

/// Parses a duration into nanoseconds. Parts go from long units to short ones, each unit once:
/// `2h30m`, `1.5h`, `1 hour 30 min`. `setting` is the name to use in errors.
///
/// # Errors
/// [`RuleError::Malformed`] if the text does not follow the grammar, and [`RuleError::OutOfRange`]
/// if the result overflows a `u64`.
pub fn parse_duration_ns(setting: &'static str, text: &str) -> Result<u64, RuleError> {
    if matches!(setting, "window" | "bucket")
        && let Some((_, ns)) = NAMED.into_iter().find(|(name, _)| *name == text)
    {
        return Ok(ns);
    }
    let malformed = |why: String| RuleError::Malformed {
        setting,
        text: shorten(text),
        why,
        hint: HINT,
    };
    let out_of_range = || RuleError::OutOfRange {
        setting,
        text: shorten(text),
        why: "it is longer than 584 years".into(),
    };
    let mut rest = text.trim();
    let mut total = 0u64;
    let mut previous_unit = u64::MAX;
    if rest.is_empty() {
        return Err(malformed("it is empty".into()));
    }
    while !rest.is_empty() {
        let (number, after) = Decimal::split(rest)
            .ok_or_else(|| malformed(format!("a number is expected at {:?}", shorten(rest))))?;
        let letters = after.find(|c: char| !c.is_alphabetic());
        let (name, after) = after.split_at(letters.unwrap_or(after.len()));
        if name.is_empty() {
            return Err(malformed("a unit is missing (w d h m s ms)".into()));
        }
        let unit = unit_ns(name).ok_or_else(|| {
            malformed(format!(
                "unit {:?} is not known (y mo w d h m s ms)",
                shorten(name)
            ))
        })?;
        if unit >= previous_unit {
            return Err(malformed(
                "units must go from longest to shortest, once each".into(),
            ));
        }
        // The number is `digits / scale`: `1.5` is 15 / 10. Multiplying first keeps it exact.
        let scaled = number
            .digits
            .checked_mul(unit.into())
            .ok_or_else(out_of_range)?;
        if scaled % number.scale != 0 {
            return Err(malformed("it is finer than a nanosecond".into()));
        }
        let ns = u64::try_from(scaled / number.scale).map_err(|_| out_of_range())?;
        total = total.checked_add(ns).ok_or_else(out_of_range)?;
        previous_unit = unit;
        rest = after.trim_start();
    }
    Ok(total)
}

/// Prints nanoseconds in the duration grammar, longest units first. Zero prints as `0s`, and
/// [`CALENDAR_MONTH_NS`] as `calendar_month`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationText(pub u64);

impl fmt::Display for DurationText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("0s");
        }
        if let Some((name, _)) = NAMED.into_iter().find(|(_, ns)| *ns == self.0) {
            return f.write_str(name);
        }
        let mut rest = self.0;
        for (name, ns) in UNITS {
            let whole = rest / ns;
            if whole > 0 {
                write!(f, "{whole}{name}")?;
                rest %= ns;
            }
        }
        Ok(())
    }
}

/// Truncates text to 64 characters and escapes control characters, for use in a message.
pub(crate) fn shorten(text: &str) -> String {
    let shown = escape_controls(text.chars().take(65));
    match shown.char_indices().nth(64) {
        Some((end, _)) => format!("{}...", &shown[..end]),
        None => shown,
    }
}

/// Escapes control characters, so that a message or a name stays on one line.
pub(crate) fn escape_controls(text: impl Iterator<Item = char>) -> String {
    let mut escaped = String::new();
    for c in text {
        if c.is_control() {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(text: &str) -> Result<u64, RuleError> {
        parse_duration_ns("window", text)
    }

    #[test]
    fn accepts_the_grammar() {
        assert_eq!(parse("30s"), Ok(30_000_000_000));
        assert_eq!(parse("2h30m"), Ok(9_000_000_000_000));
        assert_eq!(parse("500ms"), Ok(500_000_000));
        assert_eq!(parse("1w"), Ok(604_800_000_000_000));
        assert_eq!(parse("1d1ms"), Ok(86_400_001_000_000));
        assert_eq!(parse("0s"), Ok(0));
    }

    #[test]
    fn refuses_everything_else() {
        for text in [
            "", "30", "s", "3 0s", "-1s", "1.5ns", "30m2h", "1s1s", "1x", "1M", "１s", "1m 3",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
        assert!(
            parse("30")
                .unwrap_err()
                .to_string()
                .contains("unit is missing")
        );
    }

    #[test]
    fn a_duration_beyond_its_range_is_refused_not_truncated() {
        assert!(matches!(parse("30501w"), Err(RuleError::OutOfRange { .. })));
        assert!(matches!(
            parse("99999999999999999999s"),
            Err(RuleError::OutOfRange { .. })
        ));
        assert_eq!(parse("18446744073709551615ns"), Ok(u64::MAX));
        assert!(parse("18446744073709551616ns").is_err());
    }

    proptest! {
        #[test]
        fn print_then_parse_is_identity(ns in any::<u64>()) {
            prop_assert_eq!(parse(&DurationText(ns).to_string()), Ok(ns));
        }

        #[test]
        fn never_panics(text in "\\PC{0,24}") {
            let _ = parse(&text);
        }
    }
}

//! Parses timestamps: the Common Log Format's, ISO 8601, Go's, and Unix time. Logs do not say which
//! format they use, so it is recognised from the text.

use jiff::tz::Offset;
use jiff::{Timestamp, civil};

/// Remembers the last timestamp, since consecutive lines often share one.
#[derive(Default)]
pub(super) struct Times {
    text: Vec<u8>,
    ns: Option<u64>,
}

impl Times {
    /// Nanoseconds since 1970.
    pub(super) fn parse(&mut self, text: &[u8]) -> Option<u64> {
        if self.text != text {
            text.clone_into(&mut self.text);
            self.ns = str::from_utf8(text).ok().and_then(parse);
        }
        self.ns
    }
}

/// Tells the formats apart by their first characters. A time without a zone is UTC.
fn parse(text: &str) -> Option<u64> {
    let text = text.trim_matches(['[', ']']);
    let timestamp = match text.as_bytes() {
        // 01/Mar/2026:12:00:08 +0000
        [_, _, b'/', ..] => {
            common_log_time(text).or_else(|| common_log_time(&format!("{text} +0000")))
        }
        // 2026-03-01T12:00:08Z
        [_, _, _, _, b'-', ..] => text.parse().ok().or_else(|| {
            let Ok(without_zone) = text.parse::<civil::DateTime>() else {
                return with_spaced_zone(text);
            };
            Offset::UTC.to_timestamp(without_zone).ok()
        }),
        // 2026/03/01 12:00:08
        [_, _, _, _, b'/', ..] => return parse(&text.replace('/', "-")),
        // 1.772366408e+09
        [_, b'.', .., b'e', b'+', b'0', b'9'] => {
            return unix(&format!("{:.6}", text.parse::<f64>().ok()?));
        }
        _ => return unix(text),
    };
    // As in `unix`, only times after 1970 that fit in 63 bits of nanoseconds are accepted.
    let ns = i64::try_from(timestamp?.as_nanosecond()).ok()?;
    u64::try_from(ns).ok().filter(|ns| *ns > 0)
}

/// As Ruby and BigQuery write it: `2026-01-01 00:00:00 +0200`, or `UTC` in the offset's place.
fn with_spaced_zone(text: &str) -> Option<Timestamp> {
    let (time, zone) = text.rsplit_once(' ')?;
    let zone = if zone == "UTC" { "Z" } else { zone };
    format!("{time}{zone}").parse().ok()
}

fn common_log_time(text: &str) -> Option<Timestamp> {
    Timestamp::strptime("%d/%b/%Y:%H:%M:%S%.f %z", text).ok()
}

/// Seconds, milliseconds, microseconds or nanoseconds, told apart by the number of digits.
///
/// `missing_digits` is how many digits the number lacks to be in nanoseconds. They come from the
/// fraction, padded with zeros: `1772366408.25` lacks nine, and gives 1772366408250000000.
fn unix(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let missing_digits = match whole.len() {
        9 | 10 => 9,
        12 | 13 => 6,
        15 | 16 => 3,
        18 | 19 => 0,
        _ => return None,
    };
    let fraction = fraction.chars().chain(std::iter::repeat('0'));
    let mut digits = whole.chars().chain(fraction.take(missing_digits));
    let ns = digits.try_fold(0, |ns, c| Some(ns * 10 + u64::from(c.to_digit(10)?)))?;
    (1..1 << 63).contains(&ns).then_some(ns)
}

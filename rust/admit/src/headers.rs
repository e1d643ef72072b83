//! Formats the rate-limit response headers without allocating, so that all adapters send the same
//! ones. The remaining count never exceeds the limit, and `Retry-After` is at least 1.

use arrayvec::ArrayVec;
use gabion_rule::Rule;

use crate::limits::{HEADER_BYTES_MAX, SECOND_NS};
use crate::{Reading, retry_after_seconds};

/// Which response headers are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Families {
    /// `X-RateLimit-Limit`, `-Remaining` and `-Reset`, and `-Denied-On` for a share denial.
    pub x: bool,
    /// `RateLimit` and `RateLimit-Policy`, such as `"per-ip";r=41;t=30` and `"per-ip";q=100;w=60`.
    pub ietf: bool,
    /// `Retry-After` on a denial.
    pub retry_after: bool,
    /// `RateLimit-Name`.
    pub name: bool,
}

impl Families {
    /// All of them.
    pub const ALL: Families = Families {
        x: true,
        ietf: true,
        retry_after: true,
        name: true,
    };
    /// None of them.
    pub const NONE: Families = Families {
        x: false,
        ietf: false,
        retry_after: false,
        name: false,
    };
    /// The keywords that [`Families::add`] accepts.
    pub const WORDS: [&'static str; 4] = ["x", "ietf", "retry_after", "name"];

    /// Adds the family named `word`. Returns false if there is none.
    pub fn add(&mut self, word: &str) -> bool {
        match word {
            "x" => self.x = true,
            "ietf" => self.ietf = true,
            "retry_after" => self.retry_after = true,
            "name" => self.name = true,
            _ => return false,
        }
        true
    }
}

/// The parts of a rule's headers that never change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleText {
    /// Its name as plain header text.
    pub name: String,
    /// Its name as a quoted string of structured fields.
    pub quoted: String,
    /// The `w` parameter of `RateLimit-Policy`: the window or a token bucket's fill time, in
    /// seconds, rounded up. 0 for a limit on requests in flight.
    pub window_s: u64,
}

impl RuleText {
    /// Precomputes the header text of a rule.
    pub fn new(rule: &Rule) -> Self {
        let mut text = RuleText::named(&rule.name, rule.algorithm.period_ns());
        if rule.is_concurrency() {
            text.window_s = 0;
        }
        text
    }

    /// Precomputes the header text of a limit with this name and window.
    pub fn named(name: &str, window_ns: u64) -> Self {
        // A header may hold only printable ASCII, and a quoted string escapes `\` and `"`.
        let name = name.replace(|c: char| c != ' ' && !c.is_ascii_graphic(), "?");
        let quoted = format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\""));
        let window_s = window_ns.div_ceil(SECOND_NS).max(1);
        RuleText {
            name,
            quoted,
            window_s,
        }
    }
}

/// The part of a decision that headers report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shown {
    /// The counter's limit, usage and time to its reset.
    pub reading: Reading,
    /// For a denial, the nanoseconds until the request can pass.
    pub denied_for_ns: Option<u64>,
}

impl Shown {
    /// Hits left, never more than the limit. A request for many hits may be denied with some left.
    pub fn remaining(&self) -> u32 {
        self.reading.remaining.min(self.reading.limit)
    }

    /// As [`Shown::remaining`], for a `limit` that may need more than 32 bits. The fields of a
    /// `Reading` stop at `u32::MAX`, so the caller passes the full limit.
    #[inline]
    pub fn remaining_of(&self, limit: u64) -> u64 {
        match self.remaining() {
            // The count has saturated too, so it is worked out again from the full limit.
            u32::MAX => limit.saturating_sub(self.reading.used).max(u32::MAX.into()),
            left => left.into(),
        }
    }

    /// Whether the request was denied by this member's share, although the limit is not reached.
    /// spec: pace-8
    pub fn is_on_share(&self) -> bool {
        self.denied_for_ns.is_some() && self.reading.is_share_used_up()
    }

    /// Whole seconds until the answer can change; at least 1 on a denial.
    pub fn reset_s(&self) -> u64 {
        match self.denied_for_ns {
            Some(wait_ns) => retry_after_seconds(wait_ns),
            None => self.reading.reset_ns.div_ceil(SECOND_NS),
        }
    }
}

/// Receives the name and value of one header.
pub type Send<'s, E> = dyn FnMut(&'static str, &[u8]) -> Result<(), E> + 's;

/// Passes each header of `families` to `send`.
///
/// # Errors
/// The first error of `send`. Later headers are not sent.
#[inline(always)]
pub fn headers<E>(
    families: Families,
    rule: &RuleText,
    shown: &Shown,
    send: &mut Send<'_, E>,
) -> Result<(), E> {
    full_headers(families, rule, shown, shown.reading.limit.into(), send)
}

/// As [`headers`], with the limit before it was saturated to 32 bits.
///
/// # Errors
/// As [`headers`].
#[inline(always)]
pub fn full_headers<E>(
    families: Families,
    rule: &RuleText,
    shown: &Shown,
    full_limit: u64,
    send: &mut Send<'_, E>,
) -> Result<(), E> {
    let mut digits = [itoa::Buffer::new(); 4];
    let [limit, left, reset, window] = &mut digits;
    let limit = limit.format(full_limit);
    let left = left.format(shown.remaining_of(full_limit));
    let reset = reset.format(shown.reset_s());
    if families.x {
        send("X-RateLimit-Limit", limit.as_bytes())?;
        send("X-RateLimit-Remaining", left.as_bytes())?;
        send("X-RateLimit-Reset", reset.as_bytes())?;
        if shown.is_on_share() {
            send("X-RateLimit-Denied-On", b"share")?;
        }
    }
    if families.ietf {
        let mut text = Text {
            bytes: ArrayVec::new(),
        };
        text.add(&rule.quoted).add(";q=").add(limit);
        match rule.window_s {
            0 => text.add(";qu=\"concurrent-requests\""),
            seconds => text.add(";w=").add(window.format(seconds)),
        };
        send("RateLimit-Policy", &text.bytes)?;
        // Both headers start with the quoted name, so the buffer keeps that part.
        text.bytes.truncate(rule.quoted.len());
        text.add(";r=").add(left).add(";t=").add(reset);
        if shown.is_on_share() {
            text.add(";share");
        }
        send("RateLimit", &text.bytes)?;
    }
    if families.name {
        send("RateLimit-Name", rule.name.as_bytes())?;
    }
    if families.retry_after && shown.denied_for_ns.is_some() {
        send("Retry-After", reset.as_bytes())?;
    }
    Ok(())
}

/// Builds a header value on the stack, five times as fast as `fmt`. Text that does not fit would be
/// dropped, but rule names are too short for that to happen.
struct Text {
    bytes: ArrayVec<u8, HEADER_BYTES_MAX>,
}

impl Text {
    #[inline(always)]
    fn add(&mut self, text: &str) -> &mut Self {
        let _ = self.bytes.try_extend_from_slice(text.as_bytes());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_rule::{DescriptorConfig, RuleConfig};

    fn rule(name: &str, rate: &str, burst: Option<&str>) -> RuleText {
        let config = RuleConfig {
            name: name.into(),
            domain: Some("nginx".into()),
            descriptors: vec![DescriptorConfig::new("k")],
            rate: Some(rate.parse().unwrap()),
            burst: burst.map(|burst| burst.parse().unwrap()),
            ..RuleConfig::default()
        };
        RuleText::new(&config.build(&[]).unwrap().0)
    }

    fn all(families: Families, shown: Shown, name: &str) -> Vec<String> {
        let mut lines = Vec::new();
        let text = rule(name, "100r/m", None);
        let sent: Result<(), ()> = headers(families, &text, &shown, &mut |name, value| {
            lines.push(format!("{name}: {}", String::from_utf8_lossy(value)));
            Ok(())
        });
        sent.unwrap();
        lines
    }

    // spec: pace-8
    #[test]
    fn a_denial_on_a_share_is_named_and_one_at_the_limit_is_not() {
        let reading = Reading {
            limit: 100,
            remaining: 0,
            reset_ns: 400_000_000,
            used: 70,
        };
        let shown = Shown {
            reading,
            denied_for_ns: Some(400_000_000),
        };
        let (x, ietf) = (
            "X-RateLimit-Denied-On: share",
            "RateLimit: \"a\";r=0;t=1;share",
        );
        let lines = all(Families::ALL, shown, "a");
        assert!(lines.iter().any(|line| line == x) && lines.iter().any(|line| line == ietf));
        let full = Reading {
            used: 100,
            ..reading
        };
        for shown in [
            Shown {
                reading: full,
                ..shown
            },
            Shown {
                denied_for_ns: None,
                ..shown
            },
        ] {
            let lines = all(Families::ALL, shown, "a").join(" ");
            assert!(!lines.contains("share"), "{lines}");
        }
    }

    #[test]
    fn an_admitted_request_shows_what_is_left() {
        let reading = Reading {
            limit: 100,
            remaining: 41,
            reset_ns: 29_100_000_000,
            used: 59,
        };
        let shown = Shown {
            reading,
            denied_for_ns: None,
        };
        assert_eq!(
            all(Families::ALL, shown, "per-ip"),
            [
                "X-RateLimit-Limit: 100",
                "X-RateLimit-Remaining: 41",
                "X-RateLimit-Reset: 30",
                "RateLimit-Policy: \"per-ip\";q=100;w=60",
                "RateLimit: \"per-ip\";r=41;t=30",
                "RateLimit-Name: per-ip",
            ]
        );
    }

    #[test]
    fn a_denial_reports_at_least_a_second_and_at_most_the_limit() {
        let reading = Reading {
            limit: 100,
            remaining: 0,
            reset_ns: 0,
            used: 250,
        };
        let mut shown = Shown {
            reading,
            denied_for_ns: Some(1),
        };
        let lines = all(Families::ALL, shown, "a\"b\u{e9}");
        assert!(
            lines.contains(&"X-RateLimit-Remaining: 0".to_owned()),
            "{lines:?}"
        );
        assert!(
            lines.contains(&"X-RateLimit-Reset: 1".to_owned()),
            "{lines:?}"
        );
        assert!(lines.contains(&"Retry-After: 1".to_owned()), "{lines:?}");
        assert!(
            lines.contains(&"RateLimit: \"a\\\"b?\";r=0;t=1".to_owned()),
            "{lines:?}"
        );
        shown.reading.remaining = 7_000;
        assert_eq!(shown.remaining(), 100);
    }

    #[test]
    fn a_token_bucket_states_the_time_it_fills_in() {
        assert_eq!(rule("b", "50r/s", Some("100")).window_s, 2);
    }

    #[test]
    fn a_name_of_the_greatest_length_fits() {
        let text = rule(&"\\".repeat(600), "1r/s", None);
        let bytes = text.quoted.len();
        assert!(bytes + 64 < HEADER_BYTES_MAX, "{bytes}");
    }
}

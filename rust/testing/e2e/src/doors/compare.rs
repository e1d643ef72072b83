//! Compares the responses of two adapters.
//!
//! Statuses, Gabion's headers and denial bodies must match. Times may differ by the delay between
//! the two requests. Headers that a proxy adds itself (`server`, `date`, `x-envoy-*`) are ignored.

use super::Answer;

/// Headers whose text must be equal.
const EQUAL: [&str; 7] = [
    "content-type",
    "docker-distribution-api-version",
    "ratelimit-name",
    "ratelimit-policy",
    "x-ratelimit-limit",
    "x-ratelimit-remaining",
    "ratelimit",
];
/// Headers that count seconds.
const SECONDS: [&str; 2] = ["retry-after", "x-ratelimit-reset"];
/// How far the times in two consecutive responses may differ.
const BETWEEN_S: u64 = 2;
/// A token bucket's ticks make its rate accurate to 0.1%, so a slow bucket's wait can change by
/// that fraction across a tick boundary (9 s in 10,000).
const TICK_SHARE: u64 = 1000;

/// Compares two responses; the error describes the first difference.
pub fn same(one: &Answer, other: &Answer) -> Result<(), String> {
    same_within(one, other, 0)
}

/// Compares two answers whose times may be a further `delay_s` seconds apart.
pub fn same_within(one: &Answer, other: &Answer, delay_s: u64) -> Result<(), String> {
    let between_s = BETWEEN_S + delay_s;
    if one.status != other.status {
        return Err(format!("status {} and {}", one.status, other.status));
    }
    for name in EQUAL {
        let limited = one.status == 429;
        if name == "content-type" && !limited {
            continue;
        }
        let (a, b) = (without_time(one, name), without_time(other, name));
        if a != b {
            return Err(format!("{name}: {a:?} and {b:?}"));
        }
    }
    for name in SECONDS {
        let seconds = |answer: &Answer| answer.header(name).map(|text| text.parse::<u64>());
        match (seconds(one), seconds(other)) {
            (None, None) => {}
            (Some(Ok(a)), Some(Ok(b))) if a.abs_diff(b) <= between_s + a.max(b) / TICK_SHARE => {}
            (a, b) => return Err(format!("{name}: {a:?} and {b:?}")),
        }
    }
    if one.status == 429 && one.body != other.body {
        return Err(format!("body {:?} and {:?}", one.body, other.body));
    }
    Ok(())
}

/// A header without the seconds in it (`ratelimit: "rule";r=4;t=30`).
fn without_time<'a>(answer: &'a Answer, name: &str) -> Option<&'a str> {
    let text = answer.header(name)?;
    match name {
        "ratelimit" => Some(text.split(";t=").next().unwrap_or(text)),
        _ => Some(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, name: &str, value: &str, body: &str) -> Answer {
        Answer {
            status,
            headers: vec![(name.to_owned(), value.to_owned())],
            body: body.to_owned(),
        }
    }

    #[test]
    fn what_may_differ_and_what_may_not() {
        let one = answer(429, "retry-after", "30", "later");
        assert_eq!(
            same(&one, &answer(429, "retry-after", "29", "later")),
            Ok(())
        );
        assert!(same(&one, &answer(429, "retry-after", "20", "later")).is_err());
        assert!(same(&one, &answer(429, "retry-after", "30", "now")).is_err());
        assert!(same(&one, &answer(200, "retry-after", "30", "later")).is_err());
        let named = answer(429, "ratelimit-name", "a", "");
        assert!(same(&named, &answer(429, "ratelimit-name", "b", "")).is_err());
        assert!(same(&named, &answer(429, "x-other", "b", "")).is_err());
        let left = answer(200, "ratelimit", "\"a\";r=4;t=30", "");
        assert_eq!(
            same(&left, &answer(200, "ratelimit", "\"a\";r=4;t=29", "")),
            Ok(())
        );
        assert!(same(&left, &answer(200, "ratelimit", "\"a\";r=3;t=30", "")).is_err());
    }
}

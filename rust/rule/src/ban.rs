//! The options `ban` and `ban_after`. See `docs/spec/bans.md`.

use crate::duration::{parse_duration_ns, shorten};
use crate::error::RuleError;

const SECOND_NS: u64 = 1_000_000_000;
const SECONDS_MAX: u32 = 30 * 86_400;
const DENIALS_MAX: u32 = 1_000_000;

/// Parses the length of a ban, in seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<u32, RuleError> {
    let ns = parse_duration_ns("ban", text)?;
    match u32::try_from(ns / SECOND_NS) {
        Ok(seconds @ 1..=SECONDS_MAX) if ns % SECOND_NS == 0 => Ok(seconds),
        _ => Err(RuleError::OutOfRange {
            setting: "ban",
            text: shorten(text),
            why: "it is a whole number of seconds from 1s to 30d".to_owned(),
        }),
    }
}

pub(crate) fn parse_denials(text: &str) -> Result<u32, RuleError> {
    match text.trim().parse() {
        Ok(denials @ 1..=DENIALS_MAX) => Ok(denials),
        _ => Err(RuleError::Malformed {
            setting: "ban_after",
            text: shorten(text),
            why: "it is not a number of denials".to_owned(),
            hint: "a whole number from 1 to 1000000",
        }),
    }
}

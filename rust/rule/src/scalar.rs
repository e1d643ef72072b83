//! Parses numbers, sizes and booleans, and suggests spellings, for every configuration format.

use std::fmt::Write as _;

/// Parses `true`, `yes`, `on` and `false`, `no`, `off`, ignoring case.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Parses a size such as `4096`, `64k`, `64Mi`, `64 MB` or `1.5GiB`.
///
/// The unit is `k`, `m`, `g` or `t`, optionally followed by `b`, `i` or `ib`. Units ignore case and
/// are always powers of 1,024, as in nginx. As in counts and durations, `_` may group digits. The
/// result is rounded down to whole bytes. Returns `None` for any other text and for sizes above
/// `u64::MAX`.
// defines: rule-35
pub fn parse_size_bytes(text: &str) -> Option<u64> {
    let (number, unit) = Decimal::split(text.trim())?;
    let shift = match unit.to_ascii_lowercase().as_str() {
        // A plain number of bytes must be whole.
        "" | "b" | "bytes" if number.scale == 1 => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return None,
    };
    u64::try_from(number.digits.checked_mul(1 << shift)? / number.scale).ok()
}

/// Whether the text is one or more ASCII digits.
pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

/// An exact non-negative decimal number: `digits / scale`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decimal {
    /// Saturates at `u128::MAX`, which is out of range for every caller.
    pub(crate) digits: u128,
    /// The smallest power of ten that makes `digits` whole.
    pub(crate) scale: u128,
}

impl Decimal {
    /// Splits a leading `12`, `1_000` or `0.5` from the text after it, dropping spaces in between.
    pub(crate) fn split(text: &str) -> Option<(Decimal, &str)> {
        let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '_' || c == '.');
        let number = &text[..text.len() - rest.len()];
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        if !whole.split('_').all(is_digits) || !is_digits(fraction) {
            return None;
        }
        let fraction = fraction.trim_end_matches('0');
        let mut digits = 0u128;
        for digit in whole
            .bytes()
            .chain(fraction.bytes())
            .filter(u8::is_ascii_digit)
        {
            digits = digits
                .saturating_mul(10)
                .saturating_add((digit - b'0').into());
        }
        let decimal = Decimal {
            digits,
            scale: 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?,
        };
        Some((decimal, rest.trim_start()))
    }
}

/// The word closest to `text` by edit distance, if it is close enough to suggest a typo: one edit
/// for each three characters of the word. Case is ignored, and `-` in `text` is read as `_`.
pub fn nearest<'w>(text: &str, words: impl IntoIterator<Item = &'w str>) -> Option<&'w str> {
    // This bounds the cost of the comparisons, which grows with the length.
    if text.len() > 64 {
        return None;
    }
    let plain = text.to_ascii_lowercase().replace('-', "_");
    words
        .into_iter()
        .map(|word| {
            (
                strsim::osa_distance(&plain, &word.to_ascii_lowercase()),
                word,
            )
        })
        .filter(|(distance, word)| *distance <= (word.len().max(3) / 3))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

/// Formats a YAML scalar, in double quotes unless it is unambiguous without them.
///
/// The keywords are quoted because other YAML readers take them for null or booleans. Outside
/// ASCII, only letters and digits are printed as they are, so that invisible characters and line
/// separators are escaped.
///
/// The digest of a rule with a price hashes this text, so the text must not change.
pub(crate) fn quoted_if_needed(text: &str) -> String {
    let keywords = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    let is_bare = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/' | '.'));
    if is_bare && !keywords.contains(&text.to_ascii_lowercase().as_str()) {
        return text.to_owned();
    }
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            ' '..='~' => out.push(c),
            _ if c.is_control() || !c.is_alphanumeric() => {
                let _ = write!(out, "\\U{:08x}", u32::from(c));
            }
            _ => out.push(c),
        }
    }
    out.push('"');
    out
}

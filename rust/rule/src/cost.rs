//! Reads a cost from the text of a header or variable.
//!
//! An upstream can report a cost, such as its tokens, in a response header. [`parse`] gives whole
//! hits: `2.1` is 3, and `10, 5` is 15. A price multiplies such numbers by weights before it
//! rounds, so it reads the same texts as fixed-point numbers. Both readers saturate, so a huge cost
//! is never read as a small one.

use std::num::IntErrorKind;

/// A number of hits. A fraction is rounded up, and lists like nginx's `$upstream_*` are summed.
pub fn parse(text: &[u8]) -> Option<u64> {
    let mut sum = 0u64;
    for part in parts(text)? {
        let (whole, fraction) = split_number(part)?;
        let round_up = fraction.bytes().any(|digit| digit != b'0');
        let whole = whole.parse().unwrap_or(u64::MAX);
        sum = sum.saturating_add(whole).saturating_add(round_up.into());
    }
    Some(sum)
}

/// Like [`parse`], in units of the decimal place `places`: with 6 places, `0.15` is 150,000. An
/// exponent is accepted, because JSON writes small numbers as in `9e-05`.
pub(super) fn parse_scaled(text: &[u8], places: usize) -> Option<u128> {
    let mut sum = 0u128;
    for part in parts(text)? {
        let scaled = Scaled::parse(part.strip_prefix('+').unwrap_or(part), places)?;
        sum = sum.saturating_add(scaled.units);
        sum = sum.saturating_add(scaled.has_rest.into());
    }
    Some(sum)
}

/// A number in units of some decimal place.
pub(super) struct Scaled {
    /// Rounded down. It saturates.
    pub(super) units: u128,
    /// Whether rounding down has dropped a digit other than 0.
    pub(super) has_rest: bool,
}

impl Scaled {
    /// Reads `3`, `0.15`, `.5` or `9e-05`.
    pub(super) fn parse(text: &str, places: usize) -> Option<Scaled> {
        /// A `u128` has 39 digits, so this many zeros saturate any number but 0.
        const ZEROS_MAX: usize = 39;
        let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let count = whole.len() + fraction.len();
        if count == 0 || !is_digits(whole) || !is_digits(fraction) {
            return None;
        }
        let exponent = match exponent.parse::<isize>() {
            Ok(exponent) => exponent,
            Err(error) if *error.kind() == IntErrorKind::PosOverflow => isize::MAX,
            Err(_) => return None,
        };
        // The digits that are before the point once it has moved by `places` and the exponent.
        let length = (whole.len() + places).saturating_add_signed(exponent);
        let mut digits = whole.bytes().chain(fraction.bytes());
        let mut units = 0u128;
        for _ in 0..length.min(count + ZEROS_MAX) {
            let digit = digits.next().map_or(0, |digit| digit - b'0');
            units = units.saturating_mul(10).saturating_add(digit.into());
        }
        let has_rest = digits.any(|digit| digit != b'0');
        Some(Scaled { units, has_rest })
    }
}

/// Splits a list. nginx separates the values of several upstream attempts with `, ` or ` : `.
fn parts(text: &[u8]) -> Option<impl Iterator<Item = &str>> {
    let parts = std::str::from_utf8(text).ok()?.split(", ");
    Some(parts.flat_map(|part| part.split(" : ")).map(str::trim))
}

/// The digits before and after the point.
fn split_number(text: &str) -> Option<(&str, &str)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if whole.is_empty() || !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    Some((whole, fraction))
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    #[test]
    fn ordinary_spellings_are_numbers_and_nothing_else_is() {
        let parse = |text: &str| super::parse(text.as_bytes());
        let numbers = [
            ("0", 0),
            (" 12 ", 12),
            ("007", 7),
            ("3.0", 3),
            ("0.004", 1),
            ("1, 20 : 300", 321),
        ];
        for (text, hits) in numbers {
            assert_eq!(parse(text), Some(hits), "{text}");
        }
        assert_eq!(parse("99999999999999999999999"), Some(u64::MAX));
        for text in ["", "-", "-5", "1e3", "1,000", "12abc", ".5", "1.2.3", "NaN"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}

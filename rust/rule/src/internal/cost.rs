//! Reads a cost from the text of a header or variable.

/// A number of hits. A fraction is rounded up, and lists like nginx's `$upstream_*` are summed.
pub fn parse(text: &[u8]) -> Option<u64> {
    let mut sum = 0u64;
    for part in parts(text)? {
        let (whole, fraction) = split_number(part)?;
        sum = sum.saturating_add(whole.saturating_add(is_positive(fraction).into()));
    }
    Some(sum)
}

/// The same in units of the decimal place `places`.
pub(super) fn parse_scaled(text: &[u8], places: usize) -> Option<u128> {
    let mut sum = 0u128;
    for part in parts(text)? {
        let (whole, fraction) = split_number(part)?;
        let mut scaled = u128::from(whole);
        for digit in fraction.bytes().chain(std::iter::repeat(b'0')).take(places) {
            scaled = 10 * scaled + u128::from(digit - b'0');
        }
        let round_up = fraction.get(places..).is_some_and(is_positive);
        sum = sum.saturating_add(scaled + u128::from(round_up));
    }
    Some(sum)
}

fn parts(text: &[u8]) -> Option<impl Iterator<Item = &str>> {
    let parts = std::str::from_utf8(text).ok()?.split(", ");
    Some(parts.flat_map(|part| part.split(" : ")).map(str::trim))
}

/// The whole part, and the digits of the fraction.
fn split_number(text: &str) -> Option<(u64, &str)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if whole.is_empty() || !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    Some((whole.parse().unwrap_or(u64::MAX), fraction))
}

fn is_positive(digits: &str) -> bool {
    digits.bytes().any(|digit| digit != b'0')
}

pub(super) fn is_digits(text: &str) -> bool {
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

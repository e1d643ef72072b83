//! Reads a cost from the text of a header or variable.

/// A number of hits. A fraction is rounded up, and lists like nginx's `$upstream_*` are summed.
pub fn parse(text: &[u8]) -> Option<u64> {
    let parts = std::str::from_utf8(text).ok()?.split(", ");
    let mut sum = 0u64;
    for part in parts.flat_map(|part| part.split(" : ")) {
        sum = sum.saturating_add(parse_number(part.trim())?);
    }
    Some(sum)
}

fn parse_number(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if whole.is_empty() || !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let round_up = u64::from(fraction.bytes().any(|digit| digit != b'0'));
    Some(whole.parse().unwrap_or(u64::MAX).saturating_add(round_up))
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

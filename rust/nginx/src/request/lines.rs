//! Formats log lines. Client-supplied values are escaped, so that a value cannot end the line,
//! start another field, reorder the displayed text or grow without bound.
//!
//! Credentials are masked too, so that an API key in a rule's key or in the request's URL does not
//! reach the error log.

use std::fmt::{self, Write as _};

use arrayvec::ArrayString;
use gabion_observe::masking::masked_value;
use gabion_observe::sampling::text::Formatter;

use crate::limits::{LOGGED_TEXT_BYTES_MAX, LOGGED_VALUE_BYTES_MAX};

/// Formats ` name=value` for each value. Quotes, backslashes, spaces and every byte outside
/// printable ASCII become `\xNN`. A value longer than [`LOGGED_VALUE_BYTES_MAX`] is cut and ends in
/// `...`.
pub(crate) fn fields<'v>(values: impl IntoIterator<Item = (&'v str, &'v [u8])>) -> String {
    let mut text = String::new();
    for (name, value) in values {
        // Writing into a string cannot fail.
        let _ = write!(text, " {name}=");
        for &byte in value.iter().take(LOGGED_VALUE_BYTES_MAX) {
            let _ = match byte {
                b'"' | b'\\' | b' ' => write!(text, "\\x{byte:02x}"),
                _ if byte.is_ascii_graphic() => write!(text, "{}", char::from(byte)),
                _ => write!(text, "\\x{byte:02x}"),
            };
        }
        if value.len() > LOGGED_VALUE_BYTES_MAX {
            text.push_str("...");
        }
    }
    text
}

/// As [`fields`], with the values masked or hashed as the `formatter` says.
pub(crate) fn shown_fields(values: &[(&str, &[u8])], formatter: &Formatter) -> String {
    let mut text = String::new();
    for &(name, value) in values {
        // A formatter that shows no values hashes them all. Otherwise only credentials are masked.
        text += &if !formatter.shows_values() {
            fields([(name, formatter.value(value).as_bytes())])
        } else if let Some(masked) = masked_value(formatter, (name.as_bytes(), value)) {
            fields([(name, masked.as_bytes())])
        } else {
            fields([(name, value)])
        };
    }
    text
}

/// A request line without the credential in its target; `None` if it has none. Does not allocate.
pub(crate) fn masked_request_line(line: &[u8], formatter: &Formatter) -> Option<ArrayString<256>> {
    let mut words = line
        .split(|byte| *byte == b' ')
        .filter(|word| !word.is_empty());
    let method = str::from_utf8(words.next()?).ok()?;
    // The target has no name, so only its content can show a credential.
    let target = masked_value(formatter, (b"", words.next()?))?;
    let protocol = str::from_utf8(words.next().unwrap_or_default()).ok()?;
    let mut masked = ArrayString::new();
    // With an overlong method the line stays short, which hides the target too.
    let _ = write!(masked, "{method} {target} {protocol}");
    Some(masked)
}

/// Displays as `gabion: TEXT event=NAME`. Control characters and direction overrides in the text
/// become `\u{N}`, and a text that would push the name out of nginx's buffer ends in `...`.
pub(crate) struct Line<'a> {
    pub(crate) text: &'a str,
    pub(crate) event: &'a str,
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Line { text, event } = *self;
        if text.len() <= LOGGED_TEXT_BYTES_MAX && text.bytes().all(|b| matches!(b, b' '..=b'~')) {
            return write!(out, "gabion: {text} event={event}");
        }
        let mut escaped = String::new();
        for c in text.chars() {
            if escaped.len() >= LOGGED_TEXT_BYTES_MAX {
                escaped.push_str("...");
                break;
            }
            if needs_escape(c) {
                escaped.extend(c.escape_unicode());
            } else {
                escaped.push(c);
            }
        }
        write!(out, "gabion: {escaped} event={event}")
    }
}

/// Control characters, and the Unicode marks that change the direction in which text is displayed.
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_stays_within_its_field_and_its_line() {
        let values: [(&str, &[u8]); 2] = [("ip", b"2001:db8::/64"), ("path", b"/a b\n\"\xff\\")];
        let expected = r#" ip=2001:db8::/64 path=/a\x20b\x0a\x22\xff\x5c"#;
        assert_eq!(fields(values), expected);
        let long = vec![b'x'; LOGGED_VALUE_BYTES_MAX + 1];
        assert!(fields([("k", &long[..])]).ends_with("x..."));
        assert_eq!(fields([]), "");
    }

    fn line(text: &str) -> String {
        Line { text, event: "e" }.to_string()
    }

    #[test]
    fn control_characters_and_direction_overrides_are_escaped() {
        let text = "\u{fc}\n\u{85}\u{61c}\u{200f}a\u{202e}\u{2066}";
        let escaped = r"\u{a}\u{85}\u{61c}\u{200f}a\u{202e}\u{2066}";
        assert_eq!(line(text), format!("gabion: \u{fc}{escaped} event=e"));
        assert_eq!(fields([("k", "\u{202e}".as_bytes())]), r" k=\xe2\x80\xae");
    }

    #[test]
    fn a_long_text_is_cut_before_the_event_name() {
        assert!(line(&"x".repeat(LOGGED_TEXT_BYTES_MAX)).ends_with("x event=e"));
        for part in ["x", "\u{20ac}", "\n", "ab\u{202e}"] {
            let line = line(&part.repeat(3_000));
            assert!(line.ends_with("... event=e"), "{line}");
            assert!((1_900..1_940).contains(&line.len()), "{}", line.len());
        }
    }
}

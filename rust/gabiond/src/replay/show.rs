//! Formats log text, numbers and times for reports.
//!
//! Clients choose much of the text in an access log, so such text passes through `printable` before
//! it is shown.

use gabion_observe::sampling::text::is_unprintable;

use super::limits::SHOWN_CHARS;

/// Log text that cannot control a terminal: unprintable characters and invalid UTF-8 are escaped,
/// and long text ends in `...`.
pub(super) fn printable(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_unprintable(c) {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if let Some((end, _)) = text.char_indices().nth(SHOWN_CHARS) {
        text.replace_range(end.., "...");
    }
    text
}

/// With a comma between thousands.
pub(super) fn number(n: u64) -> String {
    match n {
        ..1_000 => n.to_string(),
        _ => format!("{},{:03}", number(n / 1_000), n % 1_000),
    }
}

/// Such as `1 line` or `2 lines`.
pub(super) fn count(n: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(n), if n == 1 { "" } else { "s" })
}

/// Such as `5 of 200 requests (2.50%)`.
pub(super) fn share(part: u64, whole: u64, noun: &str) -> String {
    let percent = match part as f64 * 100.0 / whole.max(1) as f64 {
        percent if part > 0 && percent < 0.01 => "under 0.01".to_owned(),
        percent => format!("{percent:.2}"),
    };
    format!("{} of {} ({percent}%)", number(part), count(whole, noun))
}

/// A second of Unix time, shown in RFC 3339.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Time(pub(super) u64);

impl std::fmt::Display for Time {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let time = jiff::Timestamp::from_second(self.0.cast_signed());
        time.unwrap_or(jiff::Timestamp::MAX).fmt(f)
    }
}

impl serde::Serialize for Time {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

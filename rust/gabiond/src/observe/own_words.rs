//! A rule's `log` option: a custom message and fields for its denial and decision lines.
//!
//! Field values are derived only for lines that pass the throttle, and nothing is allocated until a
//! line is written.

use std::fmt::{self, Write as _};

use arrayvec::{ArrayString, ArrayVec};
use gabion::rule::limits::{MAX_LOG_FIELDS, MAX_LOG_NAME_BYTES};
use gabion::rule::LogLine;

use gabion::sampling::text::{name, Formatter, Text};

/// The tracing field that carries a rule's custom fields as JSON pairs. The logger expands it into
/// one field per pair.
pub(crate) const SHOWN: &str = "shown";

/// The names and formatted values of a line's custom fields.
pub(crate) type Fields = ArrayVec<(ArrayString<MAX_LOG_NAME_BYTES>, Text), MAX_LOG_FIELDS>;

/// A callback that receives a field's name and value.
pub type Take<'t> = dyn FnMut(&str, &[u8]) + 't;

/// A rule's custom log message and fields for one decision.
// spec: pol-21
#[derive(Clone, Copy)]
pub struct OwnWords<'a> {
    line: Option<&'a LogLine>,
    values: &'a dyn Fn(&mut Take<'_>),
}

impl<'a> OwnWords<'a> {
    /// `values` is called lazily, and passes each of `line`'s fields to its argument.
    pub fn new(line: Option<&'a LogLine>, values: &'a dyn Fn(&mut Take<'_>)) -> Self {
        OwnWords { line, values }
    }

    /// The message; empty when the rule has none.
    pub(super) fn message(&self) -> &'a str {
        let message = self.line.and_then(|line| line.message.as_deref());
        message.unwrap_or("")
    }

    /// Derives and formats the fields.
    pub(super) fn fields(&self, formatter: &Formatter) -> Fields {
        let mut fields = Fields::new();
        if self.line.is_some_and(|line| !line.fields.is_empty()) {
            (self.values)(&mut |of, value| {
                // Validation limits a rule to `MAX_LOG_FIELDS`, so the push cannot fail.
                let _ = fields.try_push((name(of), formatter.value(value)));
            });
        }
        fields
    }
}

impl fmt::Debug for OwnWords<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OwnWords({:?})", self.line)
    }
}

/// Encodes the fields for [`SHOWN`]; `None` if there are none.
pub(super) fn as_json(fields: &Fields) -> Option<String> {
    let pairs: Vec<(&str, String)> = fields
        .iter()
        .map(|(name, value)| (name.as_str(), escape_direction(value)))
        .collect();
    // Serialising strings cannot fail.
    (!pairs.is_empty()).then(|| serde_json::to_string(&pairs).unwrap_or_default())
}

/// The `event` field of a verdict's line, unless the rule has a custom field of that name.
///
/// Unlike in other lines it comes last, because custom fields must directly follow the message.
pub(super) fn event(name: &'static str, fields: &Fields) -> Option<&'static str> {
    let is_taken = fields.iter().any(|(field, _)| field.as_str() == "event");
    (!is_taken).then_some(name)
}

/// Escapes Unicode direction controls, with which a client could reorder a line as it is displayed.
///
/// They become `\xNN` bytes, like control characters, so a logged key can still be reset.
pub(super) fn escape_direction(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if let '\u{61c}'
        | '\u{200e}'
        | '\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2066}'..='\u{2069}' = c
        {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(escaped, "\\x{byte:02x}");
            }
        } else {
            escaped.push(c);
        }
    }
    escaped
}

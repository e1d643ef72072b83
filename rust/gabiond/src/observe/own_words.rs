//! A rule's `log` option: a custom message and fields for its denial and decision lines.
//!
//! Field values are derived only for lines that pass the throttle, and nothing is allocated until a
//! line is written.

use std::fmt;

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
    let pairs: Vec<(&str, &str)> = fields
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    // Serialising strings cannot fail.
    (!pairs.is_empty()).then(|| serde_json::to_string(&pairs).unwrap_or_default())
}

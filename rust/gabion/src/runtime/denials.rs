//! Writes the log lines for denials, and for all decisions at the level `debug`.
//!
//! A request builds a [`VerdictLine`] for one rule's verdict. That copies what the line needs into
//! fixed buffers, without allocating, so that another thread can write it. A rule's `log` option
//! can add its own message and fields, which are the `OwnWords`.
//!
//! Values that look like credentials are masked, in keys and in fields. Callers throttle the denial
//! lines of each rule, and each line says how many were suppressed before it.

use std::fmt::{self, Write as _};

use arrayvec::{ArrayString, ArrayVec};
use gabion_admit::Reading;
use gabion_observe::key_id::Id;
use gabion_observe::masking::{logged_key, masked_value};
use gabion_observe::sampling::text::{Formatter, TEXT_BYTES, Text, name};
use gabion_rule::limits::{MAX_LOG_FIELDS, MAX_LOG_MESSAGE_BYTES, MAX_LOG_NAME_BYTES};
use gabion_rule::{Key, LogLine};
use gabion_support::throttle::DENIALS_TARGET;

use gabion_pipeline::Entry;
use gabion_pipeline::stats::Said;

/// The `tracing` target of the log of all decisions, whose level is `debug`.
pub const DECISIONS_TARGET: &str = "gabion::decisions";
/// The event field that holds a rule's own fields, as a JSON list of pairs. They share one field
/// because `tracing` needs the names of fields at compile time. gabiond's log writer splits them up
/// again.
pub const CUSTOM_FIELDS: &str = "shown";

type Fields = ArrayVec<(ArrayString<MAX_LOG_NAME_BYTES>, Text), MAX_LOG_FIELDS>;

/// Receives a field's name and value.
pub type Take<'t> = dyn FnMut(&str, &[u8]) + 't;

/// The custom message and fields of a rule's `log` option, for one request. The fields are derived
/// only if a line is written. spec: pol-21
#[derive(Clone, Copy)]
pub struct OwnWords<'a> {
    line: Option<&'a LogLine>,
    values: &'a dyn Fn(&mut Take<'_>),
}

impl<'a> OwnWords<'a> {
    /// `values` derives the fields of `line`, and passes each to its argument.
    pub fn new(line: Option<&'a LogLine>, values: &'a dyn Fn(&mut Take<'_>)) -> Self {
        OwnWords { line, values }
    }

    fn message(&self) -> &'a str {
        let message = self.line.and_then(|line| line.message.as_deref());
        message.unwrap_or("")
    }

    fn fields(&self, formatter: &Formatter) -> Fields {
        let mut fields = Fields::new();
        if self.line.is_some_and(|line| !line.fields.is_empty()) {
            (self.values)(&mut |field, value| {
                let masked = masked_value(formatter, (field.as_bytes(), value));
                // If the formatter hashes all values, that comes first, since a mask leaves the
                // start of a value readable.
                let text = match masked {
                    Some(masked) if formatter.shows_values() => masked,
                    _ => formatter.value(value),
                };
                // A rule has at most `MAX_LOG_FIELDS`.
                let _ = fields.try_push((name(field), text));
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

fn json(fields: &Fields) -> Option<String> {
    let pairs = Vec::from_iter(fields.iter().map(|(name, value)| (&**name, &**value)));
    (!pairs.is_empty()).then(|| serde_json::to_string(&pairs).unwrap_or_default())
}

/// One rule's verdict on a request, as a log line shows it.
#[derive(Debug)]
pub struct VerdictLine {
    rule: ArrayString<64>,
    domain: ArrayString<64>,
    /// With space for `#` and the 24 digits of an id.
    key: ArrayString<{ TEXT_BYTES + 25 }>,
    /// Whether a credential in `key` is masked, so that the text no longer identifies the counter.
    is_masked: bool,
    message: ArrayString<MAX_LOG_MESSAGE_BYTES>,
    fields: Fields,
    /// The verdict: allowed, denied, or denied only by a dry run.
    said: Said,
    hits: u64,
    /// The counter's usage and limit.
    reading: Reading,
    /// How long a denied request must wait before it can pass.
    wait_ns: u64,
}

impl VerdictLine {
    /// Copies what the line needs, so that another thread can write it.
    pub fn new(
        (rule, domain, key): (&str, &str, &[Entry<'_>]),
        (said, hits, reading, wait_ns): (Said, u64, Reading, u64),
        log: OwnWords<'_>,
        formatter: &Formatter,
    ) -> Self {
        let (key, is_masked) = logged_key(formatter, key);
        Self {
            rule: name(rule),
            // A request that brings its own limit (an *override*) also chooses its domain, so the
            // domain can be a client's text. It is therefore escaped like a value, by a formatter
            // that never hashes. `name` cuts a text to the size of its buffer.
            domain: name(&Formatter::new(true).value(domain.as_bytes())),
            key: name(&key),
            is_masked,
            message: name(log.message()),
            fields: log.fields(formatter),
            said,
            hits,
            reading,
            wait_ns,
        }
    }

    /// Appends the counter's id to a masked key, so that an operator can still pass the logged text
    /// to commands such as a reset.
    #[must_use]
    pub fn with_id(mut self, key: Key) -> Self {
        if self.is_masked {
            // The text has space for it.
            let _ = write!(self.key, "#{}", Id(key));
        }
        self
    }

    /// Writes the line to the denial log. `suppressed` is the number of lines that the throttle has
    /// dropped, as [`super::Gate::pass`] returns it.
    pub fn log_denial(&self, suppressed: u64) {
        let (event, message) = match (self.said, self.message.as_str()) {
            (Said::Denied, "") => ("denied", "denied".to_owned()),
            (Said::Denied, custom) => ("denied", custom.to_owned()),
            (_, "") => ("would_deny", "would be denied".to_owned()),
            (_, custom) => ("would_deny", format!("would be denied: {custom}")),
        };
        tracing::info!(
            target: DENIALS_TARGET,
            shown = json(&self.fields),
            rule = self.rule.as_str(),
            domain = self.domain.as_str(),
            key = self.key.as_str(),
            hits = self.hits,
            used = self.reading.used,
            limit = self.reading.limit,
            reset_s = gabion_admit::retry_after_seconds(self.wait_ns.max(1)),
            // Under `pace: paced` or `strict`, a member may use only its share of a limit. This is
            // set if that share is used up, and not the whole limit.
            on_share = self.reading.is_share_used_up().then_some(true),
            suppressed,
            event = self.event(event),
            "{message}",
        );
    }

    /// Writes it to the log of all decisions, which is not throttled.
    pub fn log_decision(&self) {
        let message = match self.said {
            Said::Allowed => "allowed",
            Said::Denied => "denied",
            Said::WouldDeny => "would be denied",
        };
        tracing::debug!(
            target: DECISIONS_TARGET,
            shown = json(&self.fields),
            rule = self.rule.as_str(),
            domain = self.domain.as_str(),
            key = self.key.as_str(),
            hits = self.hits,
            used = self.reading.used,
            limit = self.reading.limit,
            event = self.event("decision"),
            "{message}",
        );
    }

    /// The value of the field `event`, or `None` if the rule's `log` option defines a field of that
    /// name. `event` comes last in these lines, because a rule's own fields must directly follow
    /// the message.
    fn event(&self, name: &'static str) -> Option<&'static str> {
        let is_taken = self.fields.iter().any(|(field, _)| field == "event");
        (!is_taken).then_some(name)
    }
}

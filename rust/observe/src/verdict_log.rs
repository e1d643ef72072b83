//! Writes the log lines for denials, and for all decisions at `debug`, with credentials masked.

mod queue;

use std::fmt::Write as _;

use arrayvec::{ArrayString, ArrayVec};
use gabion_admit::Reading;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Descriptor, Entry, Finding};
use gabion_rule::limits::{MAX_LOG_FIELDS, MAX_LOG_MESSAGE_BYTES, MAX_LOG_NAME_BYTES};
use gabion_rule::{Mode, RuleTable};
use gabion_support::throttle::DENIALS_TARGET;

use crate::key_id::Id;
use crate::masking::{logged_key, masked_value};
use crate::overrides::override_unit_at;
use crate::sampling::text::{Formatter, TEXT_BYTES, Text, name};
pub use queue::DenialQueue;

/// The `tracing` target of the log of all decisions, whose level is `debug`.
pub const DECISIONS_TARGET: &str = "gabion::decisions";
/// The event field that holds a rule's own fields, as a JSON list of pairs. They share one field
/// because `tracing` needs the names of fields at compile time. gabiond's log writer splits them up
/// again.
pub const CUSTOM_FIELDS: &str = "shown";

type Fields = ArrayVec<(ArrayString<MAX_LOG_NAME_BYTES>, Text), MAX_LOG_FIELDS>;

/// Whether the log filter has `gabion::decisions=debug`.
#[inline]
pub fn logs_decisions() -> bool {
    tracing::enabled!(target: DECISIONS_TARGET, tracing::Level::DEBUG)
}

/// What a [`VerdictLine`] is about.
pub struct Subject<'s> {
    /// The active rules.
    pub table: &'s RuleTable,
    /// The verdict of a rule or a limit override.
    pub finding: Finding<'s>,
    /// The names and values that make up the key.
    pub key: &'s [Entry<'s>],
    /// The request's domain, which is all that a limit override has for a domain.
    pub domain: &'s [u8],
}

/// The fields that a rule's `log` option derives from a descriptor. spec: pol-21
fn custom_fields(
    subject: &Subject<'_>,
    descriptor: Descriptor<'_>,
    formatter: &Formatter,
) -> Fields {
    let mut fields = Fields::new();
    descriptor.log_values(
        subject.table,
        subject.finding.check.rule,
        &mut |field, value| {
            // If the formatter hashes all values, that comes first, since a mask leaves the
            // start of a value readable.
            let text = match masked_value(formatter, (field.as_bytes(), value)) {
                Some(masked) if formatter.shows_values() => masked,
                _ => formatter.value(value),
            };
            // A rule has at most `MAX_LOG_FIELDS`.
            let _ = fields.try_push((name(field), text));
        },
    );
    fields
}

fn json(fields: &Fields) -> Option<String> {
    let pairs = Vec::from_iter(fields.iter().map(|(name, value)| (&**name, &**value)));
    (!pairs.is_empty()).then(|| serde_json::to_string(&pairs).unwrap_or_default())
}

/// One rule's verdict on a request, as a log line shows it. It is a copy in fixed buffers, so that
/// making it allocates nothing, and another thread can write it.
#[derive(Debug)]
pub struct VerdictLine {
    rule: ArrayString<64>,
    domain: ArrayString<64>,
    /// With space for `#` and the 24 digits of an id.
    key: ArrayString<{ TEXT_BYTES + 25 }>,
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
    /// `descriptor` gives the attributes that the rule was matched against. It is called only if
    /// the rule's `log` option has fields.
    pub fn new<'d>(
        subject: &Subject<'_>,
        descriptor: impl FnOnce() -> Option<Descriptor<'d>>,
        formatter: &Formatter,
    ) -> Self {
        let finding = subject.finding;
        let check = finding.check;
        let rule = subject.table.rule(check.rule);
        let mut rule_name = rule.map_or_else(ArrayString::new, |rule| name(&rule.name));
        if let Some(unit) = override_unit_at(subject.table, check.rule) {
            let _ = write!(rule_name, "override:{}", unit.word()); // the longest word fits
        }
        let domain = rule.map_or(subject.domain, |rule| rule.domain.as_bytes());
        let (text, is_masked) = logged_key(formatter, subject.key);
        let mut key = name(&text);
        if is_masked {
            // A masked text no longer identifies the counter. With the id, for which the buffer has
            // space, an operator can still pass the text to commands such as a reset.
            let _ = write!(key, "#{}", Id(check.key));
        }
        let log = rule.and_then(|rule| rule.log.as_ref());
        let mut fields = Fields::new();
        if log.is_some_and(|log| !log.fields.is_empty())
            && let Some(descriptor) = descriptor()
        {
            fields = custom_fields(subject, descriptor, formatter);
        }
        let verdict = &finding.charge.verdict;
        let mut reading = verdict.reading;
        // A rule that denies everything is reported with a limit of 0, as in responses.
        if check.mode == Mode::DenyAll {
            reading.limit = 0;
        }
        Self {
            rule: rule_name,
            // The domain of a limit override can be a client's text. It is therefore escaped like a
            // value, by a formatter that never hashes. `name` cuts a text to its buffer.
            domain: name(&Formatter::new(true).value(domain)),
            key,
            message: name(log.and_then(|log| log.message.as_deref()).unwrap_or("")),
            fields,
            said: finding.said(),
            hits: check.hits,
            reading,
            wait_ns: verdict.retry_after_ns,
        }
    }

    /// Writes the line to the denial log. `suppressed` is the number of lines that the throttle has
    /// dropped, as `Gate::pass` returns it.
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
            // Under `pace: strict`, a member may use only its share of a limit. This is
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

//! Formats log lines and throttles repeated messages.
//!
//! Each call site may log a few lines per window. The rest are counted, and its next line reports
//! the count. Write errors are ignored.
//!
//! `start` installs a `tracing` layer that writes each event to standard error as one line of text,
//! logfmt or JSON. Throttling keeps a fault that recurs with every request from flooding the log.
//! Fields can hold a client's text, so every format quotes and escapes them.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use gabion_observe::events;
use gabion_observe::sampling::text::is_unprintable;
use gabion_observe::verdict_log::{CUSTOM_FIELDS, DECISIONS_TARGET};
use gabion_support::throttle::DENIALS_TARGET;
use serde_json::Value;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};

use crate::config::LogFormat;
use crate::limits::{LOG_KINDS, LOG_MESSAGES_PER_WINDOW, LOG_WINDOW};

/// Starts logging to standard error. `filter` is a level (`info`) or a tracing filter; an invalid
/// one is returned as an error.
///
/// With `reference_names`, JSON lines have the field names of envoyproxy/ratelimit,
/// the *reference service*, which gabiond can replace.
pub(crate) fn start(filter: &str, format: LogFormat, reference_names: bool) -> Result<(), String> {
    let filter = quiet(filter);
    let filter = EnvFilter::try_new(&filter).map_err(|e| format!("log filter `{filter}`: {e}"))?;
    tracing_subscriber::registry()
        .with(filter)
        .with(Lines {
            format,
            reference_names,
            throttle: Mutex::new(Throttle::default()),
            started: Instant::now(),
        })
        .try_init()
        .map_err(|e| e.to_string())
}

/// Silences kube, which logs every failed request. Discovery reports the same failure once.
fn quiet(filter: &str) -> String {
    // An operator who names kube's targets gets what was asked for.
    if filter.contains("kube_") {
        return filter.to_owned();
    }
    format!("{filter},kube_client=off,kube_runtime=off")
}

/// The target of reload lines. They are not throttled here, since a reload limits their number.
pub(crate) const RELOAD_TARGET: &str = "gabiond::reload";

struct Lines {
    format: LogFormat,
    /// Whether JSON uses the reference service's field names.
    reference_names: bool,
    throttle: Mutex<Throttle>,
    /// The origin of the throttle's clock.
    started: Instant,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        // Some lines skip the throttle. Denials and reloads are limited at their source. The
        // decision log must be complete, and so must the log of events such as bans, apart from its
        // errors, which a caller can repeat.
        let target = event.metadata().target();
        let level = *event.metadata().level();
        let is_exempt = [DENIALS_TARGET, DECISIONS_TARGET, RELOAD_TARGET].contains(&target)
            || target == events::TARGET && level != tracing::Level::ERROR;
        let suppressed = if is_exempt {
            0
        } else {
            match self.pass(event.metadata().callsite()) {
                Some(suppressed) => suppressed,
                None => return,
            }
        };
        let mut time = String::with_capacity(32);
        // Writing into a string cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        let mut fields = Fields::default();
        event.record(&mut fields);
        let level = event.metadata().level().as_str();
        let mut line = line(
            self.format,
            self.reference_names,
            &time,
            level,
            event.metadata().target(),
            &fields,
            suppressed,
        );
        line.push('\n');
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    }
}

impl Lines {
    fn pass(&self, site: Identifier) -> Option<u64> {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut throttle = self.throttle.lock().unwrap_or_else(PoisonError::into_inner);
        throttle.pass(site, now_ms)
    }
}

/// The message and the fields of an event, in their order.
#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(Cow<'static, str>, Value)>,
}

impl Fields {
    fn put(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            // A rule can name its own log fields, but `tracing` needs field names at compile time.
            // They therefore arrive together in this one field.
            (CUSTOM_FIELDS, Value::String(pairs)) => {
                // The value is a JSON array of name-value pairs.
                let pairs = serde_json::from_str::<Vec<(String, String)>>(&pairs);
                let pairs = pairs.unwrap_or_default().into_iter();
                let shown = pairs.map(|(name, value)| (Cow::from(name), Value::from(value)));
                self.others.extend(shown);
            }
            (name, value) => self.others.push((Cow::from(name), value)),
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}").into());
    }
}

/// Formats one line, without the newline.
fn line(
    format: LogFormat,
    reference_names: bool,
    time: &str,
    level: &str,
    target: &str,
    fields: &Fields,
    suppressed: u64,
) -> String {
    let line = match format {
        LogFormat::Text => text(time, level, fields, suppressed),
        LogFormat::Logfmt => logfmt(time, level, target, fields, suppressed),
        LogFormat::Json if reference_names => {
            let level = level.replace("WARN", "warning").to_ascii_lowercase();
            json("@", time, &level, target, fields, suppressed)
        }
        LogFormat::Json => json("", time, level, target, fields, suppressed),
    };
    escape_unprintable(line, format)
}

/// Escapes control characters and direction overrides, which could forge or reorder lines. In JSON
/// and logfmt they are inside JSON strings, so the escape is JSON's.
fn escape_unprintable(line: String, format: LogFormat) -> String {
    if !line.contains(is_unprintable) {
        return line;
    }
    let mut escaped = String::with_capacity(line.len());
    for c in line.chars() {
        if !is_unprintable(c) {
            escaped.push(c);
            continue;
        }
        let _ = match format {
            LogFormat::Text => write!(escaped, "{}", c.escape_default()),
            LogFormat::Json | LogFormat::Logfmt => write!(escaped, "\\u{:04x}", u32::from(c)),
        };
    }
    escaped
}

fn text(time: &str, level: &str, fields: &Fields, suppressed: u64) -> String {
    let mut line = format!("{time} {level:5} {}", fields.message);
    for (name, value) in &fields.others {
        // Strings are quoted, so that a client's text cannot pass for another field.
        let _ = match value {
            Value::String(text) => write!(line, " {name}={text:?}"),
            value => write!(line, " {name}={value}"),
        };
    }
    if suppressed > 0 {
        let _ = write!(line, " ({suppressed} more like this were suppressed)");
    }
    line
}

fn logfmt(time: &str, level: &str, target: &str, fields: &Fields, suppressed: u64) -> String {
    let level = level.to_ascii_lowercase();
    let mut line = format!("ts={time} level={level} msg=");
    bare_or_quoted(&mut line, &fields.message);
    for (name, value) in &fields.others {
        let _ = write!(line, " {name}=");
        match value {
            Value::String(text) => bare_or_quoted(&mut line, text),
            value => {
                let _ = write!(line, "{value}");
            }
        }
    }
    if suppressed > 0 {
        let _ = write!(line, " suppressed_lines={suppressed}");
    }
    let _ = write!(line, " target=");
    bare_or_quoted(&mut line, target);
    line
}

/// Appends a logfmt value, quoted as a JSON string unless it is a plain word.
fn bare_or_quoted(line: &mut String, text: &str) {
    let is_plain = text
        .chars()
        .all(|c| c.is_ascii_graphic() && !matches!(c, '"' | '=' | '\\'));
    if !text.is_empty() && is_plain {
        line.push_str(text);
    } else {
        let _ = write!(line, "{}", Value::from(text));
    }
}

/// `prefix` starts the names of the time and the message.
fn json(
    prefix: &str,
    time: &str,
    level: &str,
    target: &str,
    fields: &Fields,
    suppressed: u64,
) -> String {
    let mut line = format!(
        "{{\"{prefix}timestamp\":{},\"level\":\"{level}\",\"target\":{},\"{prefix}message\":{}",
        Value::from(time),
        Value::from(target),
        Value::from(fields.message.as_str())
    );
    for (name, value) in &fields.others {
        let _ = write!(line, ",{}:{value}", Value::from(name.as_ref()));
    }
    if suppressed > 0 {
        let _ = write!(line, ",\"suppressed_lines\":{suppressed}");
    }
    line.push('}');
    line
}

/// Counts messages per call site and window.
#[derive(Default)]
struct Throttle {
    sites: HashMap<Identifier, Window>,
    /// The window that further call sites share, once `sites` has `LOG_KINDS` entries.
    others: Window,
}

#[derive(Default)]
struct Window {
    started_ms: u64,
    passed: u32,
    suppressed: u64,
}

impl Throttle {
    /// `None` suppresses the message. `Some(n)` lets it through after `n` suppressed ones.
    fn pass(&mut self, site: Identifier, now_ms: u64) -> Option<u64> {
        let known = self.sites.contains_key(&site);
        let window = if known || self.sites.len() < LOG_KINDS {
            self.sites.entry(site).or_default()
        } else {
            &mut self.others
        };
        window.pass(now_ms)
    }
}

impl Window {
    fn pass(&mut self, now_ms: u64) -> Option<u64> {
        let length_ms = u64::try_from(LOG_WINDOW.as_millis()).unwrap_or(u64::MAX);
        if now_ms.saturating_sub(self.started_ms) >= length_ms {
            self.started_ms = now_ms;
            self.passed = 0;
        }
        if self.passed >= LOG_MESSAGES_PER_WINDOW {
            self.suppressed = self.suppressed.saturating_add(1);
            return None;
        }
        self.passed += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_messages_are_suppressed_and_counted() {
        let mut window = Window::default();
        let passed = (0..1_000).filter(|_| window.pass(5).is_some()).count();
        assert_eq!(passed, 10);
        assert_eq!(window.pass(9_999), None);
        assert_eq!(window.pass(10_000), Some(991), "the count is reported once");
        assert_eq!(window.pass(10_001), Some(0));
    }

    fn event() -> Fields {
        Fields {
            message: "it is \"so\"".to_owned(),
            others: vec![
                ("key".into(), "a=b\nfake line".into()),
                ("limit".into(), 5.into()),
                ("rule".into(), "plain".into()),
            ],
        }
    }

    #[test]
    fn each_format_gives_one_parseable_line() {
        let of = |format| line(format, false, "T", "INFO", "gabion::x", &event(), 3);
        assert_eq!(
            of(LogFormat::Text),
            "T INFO  it is \"so\" key=\"a=b\\nfake line\" limit=5 rule=\"plain\" \
             (3 more like this were suppressed)"
        );
        assert_eq!(
            of(LogFormat::Logfmt),
            "ts=T level=info msg=\"it is \\\"so\\\"\" \
             key=\"a=b\\nfake line\" limit=5 rule=plain suppressed_lines=3 target=gabion::x"
        );
        let object: Value = serde_json::from_str(&of(LogFormat::Json)).unwrap();
        let expected = serde_json::json!({
            "timestamp": "T", "level": "INFO", "target": "gabion::x", "message": "it is \"so\"",
            "key": "a=b\nfake line", "limit": 5, "rule": "plain", "suppressed_lines": 3,
        });
        assert_eq!(object, expected);
    }

    #[test]
    fn every_format_escapes_control_characters_and_direction_overrides() {
        let text = "\u{fc}\n\u{1b}\u{7f}\u{85}\u{2028}\u{202e}\u{2066}";
        let fields = Fields {
            message: text.to_owned(),
            others: vec![("key".into(), text.into())],
        };
        let of = |format| line(format, false, "T", "INFO", "x", &fields, 0);
        let rust = r"ü\n\u{1b}\u{7f}\u{85}\u{2028}\u{202e}\u{2066}";
        let json = r#""ü\n\u001b\u007f\u0085\u2028\u202e\u2066""#;
        assert_eq!(
            of(LogFormat::Text),
            format!("T INFO  {rust} key=\"{rust}\"")
        );
        let logfmt = format!("ts=T level=info msg={json} key={json} target=x");
        assert_eq!(of(LogFormat::Logfmt), logfmt);
        assert!(!of(LogFormat::Json).contains(is_unprintable));
        let object: Value = serde_json::from_str(&of(LogFormat::Json)).unwrap();
        assert_eq!([&object["message"], &object["key"]], [text, text]);
    }
}

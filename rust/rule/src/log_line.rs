//! A rule's `log` option: a custom message and attributes for its denial log lines.
//!
//! Field names are validated so that they need no quoting and cannot shadow a built-in field.

use arrayvec::ArrayVec;
use serde::{Deserialize, Serialize};

use crate::duration::shorten;
use crate::error::RuleError;
use crate::limits::{MAX_LOG_FIELDS, MAX_LOG_MESSAGE_BYTES, MAX_LOG_NAME_BYTES};

/// The names and values of a log line's custom fields.
pub type LogValues<'v> = ArrayVec<(&'v str, &'v [u8]), MAX_LOG_FIELDS>;

/// The built-in fields of a denial log line.
const BUILT_IN_FIELDS: [&str; 15] = [
    "ts",
    "timestamp",
    "level",
    "target",
    "msg",
    "message",
    "rule",
    "domain",
    "key",
    "hits",
    "used",
    "limit",
    "reset_s",
    "suppressed",
    "suppressed_lines",
];

/// The custom message and fields of a rule's denial log lines, in every adapter.
///
/// `log: {message: TEXT, fields: [ATTRIBUTE, ...]}` starts each line with a message of 1 to 64
/// bytes and up to 4 attributes. An absent attribute is omitted. A field's name has 1 to 32
/// letters, digits, `_`, `-` or `.`. The option changes no verdict, so it is in neither the
/// identity of the rule's counters nor the digest by which members compare their settings.
// defines: pol-21
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct LogLine {
    /// The message. `None` selects the adapter's default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The attributes to log, before the built-in fields.
    #[serde(
        deserialize_with = "crate::config::parse::names",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub fields: Vec<String>,
}

impl LogLine {
    /// Returns every validation error.
    pub(crate) fn errors(&self) -> Vec<RuleError> {
        let mut errors = Vec::new();
        if let Some(message) = &self.message {
            let good = (1..=MAX_LOG_MESSAGE_BYTES).contains(&message.len());
            if !good || message.chars().any(char::is_control) {
                let why = format!(
                    "a message must have 1 to {MAX_LOG_MESSAGE_BYTES} bytes and no control \
                     characters"
                );
                errors.push(malformed(
                    message,
                    why,
                    "a message like \"rate limit exceeded\"",
                ));
            }
        }
        for (at, name) in self.fields.iter().enumerate() {
            if !is_field_name(name) {
                let why = format!(
                    "a field name must be 1 to {MAX_LOG_NAME_BYTES} letters, digits, _, - and ."
                );
                let hint = "the name of an attribute, or derive one with a valid name";
                errors.push(malformed(name, why, hint));
            } else if BUILT_IN_FIELDS.contains(&name.as_str()) || self.fields[..at].contains(name) {
                let why = "the log line already has this field".to_owned();
                let hint = "another attribute, or derive this one under a new name";
                errors.push(malformed(name, why, hint));
            }
        }
        if self.fields.len() > MAX_LOG_FIELDS {
            errors.push(RuleError::OutOfRange {
                setting: "log",
                text: format!("{} fields", self.fields.len()),
                why: format!("a rule can log at most {MAX_LOG_FIELDS}"),
            });
        }
        errors
    }
}

fn is_field_name(name: &str) -> bool {
    (1..=MAX_LOG_NAME_BYTES).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b))
}

fn malformed(text: &str, why: String, hint: &'static str) -> RuleError {
    RuleError::Malformed {
        setting: "log",
        text: shorten(text),
        why,
        hint,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::{Found, Resolver};
    use crate::policy::{Policy, parse_limits, policy_to_yaml};
    use crate::request::Entries;
    use crate::table::RuleTable;

    const RULES: &str = r#"
attributes:
  client_ip: {client_address: {trusted_proxies: [127.0.0.1]}}
limits:
- name: request
  domain: d
  match: request
  descriptors: []
  rate: 1r/s
  log: {message: rate limit exceeded, fields: [client_ip, user, path]}
- {name: entries, domain: d, descriptors: [{key: path}], rate: 1r/s, log: {fields: [path]}}
- {name: silent, domain: d, descriptors: [{key: x}], rate: 1r/s, log: {message: no}}
"#;

    #[test]
    fn present_attributes_are_logged_in_the_order_listed() {
        let read = parse_limits("p.yaml", RULES).unwrap();
        let printed = parse_limits("p.yaml", &policy_to_yaml(&read).unwrap()).unwrap();
        let lines = |policy: &Policy| {
            let rules = policy.rules.iter();
            rules.map(|rule| rule.log.clone()).collect::<Vec<_>>()
        };
        assert_eq!(lines(&printed), lines(&read));
        assert_eq!(
            read.rules[2].log.as_ref().unwrap().message.as_deref(),
            Some("no")
        );
        let table = RuleTable::with_attributes(read.rules, &read.attributes).unwrap();
        let source = |source_index: u16| match table
            .sources()
            .iter()
            .nth(usize::from(source_index))
            .unwrap()
        {
            b"peer" => Found::Value(b"127.0.0.1"),
            b"forwarded" => Found::Value(b"203.0.113.50"),
            b"path" => Found::Value(b"/v2/"),
            _ => Found::Absent,
        };
        let values = Resolver::new(table.attributes(), &source);
        let expected: [(&str, &[u8]); 2] = [("client_ip", b"203.0.113.50"), ("path", b"/v2/")];
        assert_eq!(table.log_values(0, &values)[..], expected);
        let entries: [(&[u8], &[u8]); 1] = [(b"path", b"/x?y")];
        let entries = Entries {
            entries: &entries,
            has_query: true,
        };
        assert_eq!(table.log_values(1, &entries)[..], [("path", &b"/x"[..])]);
        assert!(table.log_values(2, &entries).is_empty());
    }

    #[test]
    fn fields_that_the_rule_cannot_read_are_rejected() {
        let yaml = "limits:\n- {name: a, domain: d, descriptors: [{key: path}], rate: 1r/s, \
                    log: {fields: [paht]}}\n- {name: b, domain: d, match: request, rate: 1r/s, \
                    descriptors: [], log: {fields: [rule], mesage: x}}\n";
        let errors = parse_limits("p.yaml", yaml).unwrap_err();
        let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors.len(), 3, "{errors:#?}");
        assert!(
            errors[0].starts_with("p.yaml:2:79: limits[0].log: "),
            "{errors:#?}"
        );
        assert!(errors[0].contains("did you mean path?"), "{errors:#?}");
        assert!(
            errors.iter().any(|e| e.contains("did you mean message?")),
            "{errors:#?}"
        );
    }

    #[test]
    fn invalid_messages_and_field_names_are_rejected() {
        let line = |message: Option<&str>, fields: &[&str]| LogLine {
            message: message.map(str::to_owned),
            fields: fields.iter().map(|field| (*field).to_owned()).collect(),
        };
        let good = line(
            Some("rate limit exceeded"),
            &["client_ip", "path", "x-y", "a.b"],
        );
        assert_eq!(good.errors(), []);
        for bad in [
            line(Some(""), &[]),
            line(Some("a\nb"), &[]),
            line(Some(&"x".repeat(MAX_LOG_MESSAGE_BYTES + 1)), &[]),
            line(None, &["rule"]),
            line(None, &["a b"]),
            line(None, &["a=b"]),
            line(None, &[""]),
            line(None, &["a", "a"]),
            line(None, &["a", "b", "c", "d", "e"]),
        ] {
            let errors = bad.errors();
            assert_eq!(errors.len(), 1, "{bad:?}: {errors:?}");
            assert_eq!(errors[0].setting(), "log");
        }
    }
}

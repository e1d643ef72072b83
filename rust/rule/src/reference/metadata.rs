//! Converts a descriptor's `metadata` to JSON, with scalars typed as in YAML 1.1.
//!
//! In envoyproxy/ratelimit, a descriptor can have a `metadata` mapping, which is returned to Envoy
//! as dynamic metadata. Gabion's YAML parser keeps every scalar as text, so this module restores
//! the types: an unquoted `yes` becomes `true`, `0x10` becomes 16, and a quoted scalar stays a
//! string.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crate::error::RuleError;
use crate::policy::yaml::{self, Node, Pos, Value};

/// `node` as JSON. The scalars at `quoted` are strings whatever they contain.
pub(super) fn to_json(node: &Node, quoted: &BTreeSet<Pos>) -> String {
    match &node.value {
        Value::Null => "null".to_owned(),
        Value::Text(text) if quoted.contains(&node.pos) => string(text),
        Value::Text(text) => match (boolean(text), number(text)) {
            (Some(boolean), _) => boolean.to_string(),
            (_, Some(number)) => number.to_string(),
            _ => string(text),
        },
        Value::List(items) => {
            let items: Vec<_> = items.iter().map(|item| to_json(item, quoted)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Map(entries) => {
            let fields: Vec<_> = entries
                .iter()
                .map(|entry| format!("{}: {}", string(&entry.key), to_json(&entry.value, quoted)))
                .collect();
            format!("{{{}}}", fields.join(", "))
        }
    }
}

/// Validates and normalizes the `metadata` option of a native rule.
pub(crate) fn parse(text: &str) -> Result<String, RuleError> {
    match yaml::parse_first("", text.as_bytes()) {
        Ok(document) if document.root.as_map().is_some() => {
            Ok(to_json(&document.root, &document.quoted))
        }
        _ => Err(RuleError::Malformed {
            setting: "metadata",
            text: crate::duration::shorten(text),
            why: "it is not a JSON object".to_owned(),
            hint: "an object in quotes, like '{\"tier\": \"gold\"}'",
        }),
    }
}

/// Parses a YAML 1.1 boolean, ignoring case.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

/// Parses a YAML 1.1 number. `_` may group digits, and a leading 0 means octal, so `010` is 8.
fn number(text: &str) -> Option<f64> {
    if text.starts_with('_') {
        return None;
    }
    let digits = text.replace('_', "");
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)] {
        let Some(rest) = digits.strip_prefix(prefix) else {
            continue;
        };
        if let Ok(integer) = u32::from_str_radix(rest, radix) {
            return Some(integer.into());
        }
    }
    digits
        .parse()
        .ok()
        .filter(|number: &f64| number.is_finite())
}

fn string(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(out, "\\{c}"),
            _ if c.is_control() => write!(out, "\\u{:04x}", u32::from(c)),
            _ => out.write_char(c),
        };
    }
    out + "\""
}

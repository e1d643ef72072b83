//! Converts a descriptor's `metadata` to JSON, with scalars typed as in YAML 1.1.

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
            let field = |e: &yaml::Entry| string(&e.key) + ": " + &to_json(&e.value, quoted);
            let fields: Vec<_> = entries.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
    }
}

/// Validates and normalizes the `metadata` option of a native rule.
pub(crate) fn parse(text: &str) -> Result<String, RuleError> {
    let document = yaml::parse_first("", text.as_bytes()).ok();
    let document = document.filter(|document| document.root.as_map().is_some());
    let json = document.map(|document| to_json(&document.root, &document.quoted));
    json.ok_or_else(|| RuleError::Malformed {
        setting: "metadata",
        text: crate::duration::shorten(text),
        why: "it is not a JSON object".to_owned(),
        hint: "an object in quotes, like '{\"tier\": \"gold\"}'",
    })
}

pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Some(true),
        "false" | "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

fn number(text: &str) -> Option<f64> {
    let digits = text.replace('_', "");
    let integer = |(prefix, radix)| u32::from_str_radix(digits.strip_prefix(prefix)?, radix).ok();
    let radixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)];
    let number = radixes.into_iter().find_map(integer).map(f64::from);
    let number = number.or_else(|| digits.parse().ok())?;
    (number.is_finite() && !text.starts_with('_')).then_some(number)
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

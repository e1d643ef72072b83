//! Formats the values of rule options as YAML.
//!
//! The table of options in `options` calls these functions, both to print a whole policy and to
//! describe what a reload has changed. The printed text must load back to the same rule, so
//! `scalar` quotes any text that YAML could read as something else.

use std::fmt::Write as _;

use crate::condition::{Alternative, Clause, Test};
use crate::denial::Denial;
use crate::log_line::LogLine;
use crate::rule::{DescriptorPattern, ValuePattern};
use crate::spec::TiersSpec;
use crate::tier::ChargeAfter;

/// Starts each item of a block list. `summary` relies on it to put such a list on one line.
pub(super) const ITEM: &str = "\n  - ";

/// A printed value on one line, cut to 200 characters for a log. `None` gives `none`.
pub(crate) fn summary(value: Option<String>) -> String {
    let mut value = value.unwrap_or_else(|| "none".to_owned());
    if let Some(items) = value.strip_prefix(ITEM) {
        value = format!("[{}]", items.replace(ITEM, ", "));
    }
    if let Some((end, _)) = value.char_indices().nth(200) {
        value.replace_range(end.., "...");
    }
    value
}

/// A rule's `descriptors`. An empty list is printed too, for a rule that has a single counter.
pub(crate) fn descriptors(entries: &[DescriptorPattern]) -> String {
    block(entries.iter().map(descriptor)).unwrap_or_else(|| "[]".to_owned())
}

fn descriptor(entry: &DescriptorPattern) -> String {
    let mut fields = vec![("key", bytes(&entry.key))];
    if entry.value != ValuePattern::Any {
        fields.push(("value", bytes(&entry.value.text())));
    }
    if let Some(fallback) = &entry.fallback {
        fields.push(("fallback", bytes(&fallback.value)));
        if !fallback.known.is_empty() {
            fields.push((
                "known",
                list(fallback.known.iter().map(|value| bytes(value))),
            ));
        }
    }
    if entry.shared {
        fields.push(("shared", "true".to_owned()));
    }
    mapping(fields)
}

pub(crate) fn conditions(alternatives: &[Alternative]) -> Option<String> {
    block(
        alternatives
            .iter()
            .map(|alternative| mapping(alternative.clauses.iter().map(clause))),
    )
}

/// The key and the value of a clause.
fn clause(clause: &Clause) -> (String, String) {
    let test = match &clause.test {
        Test::Like(patterns) => list(patterns.iter().map(|pattern| bytes(&pattern.text()))),
        Test::Within(networks) => {
            let entries = networks.entries().iter().map(|entry| scalar(entry));
            mapping([("networks", list(entries))])
        }
    };
    (bytes(&clause.key), test)
}

pub(crate) fn tiers(tiers: &TiersSpec) -> String {
    let rates = tiers
        .rates
        .iter()
        .map(|(value, rate)| (bytes(value), scalar(rate)));
    mapping([("by", bytes(&tiers.by)), ("rates", mapping(rates))])
}

pub(crate) fn charge(charge: &ChargeAfter) -> String {
    let mut fields = vec![("after", "response".to_owned())];
    if !charge.statuses.is_empty() {
        let statuses = charge.statuses.iter().map(|status| bytes(&status.text()));
        fields.push(("status", list(statuses)));
    }
    if let Some(switch) = &charge.switch {
        fields.push((switch.word(), scalar(&switch.flag.name)));
    }
    mapping(fields)
}

pub(crate) fn log(log: &LogLine) -> String {
    let mut fields = Vec::new();
    if let Some(message) = &log.message {
        fields.push(("message", scalar(message)));
    }
    if let Some(names) = names(&log.fields) {
        fields.push(("fields", names));
    }
    mapping(fields)
}

pub(crate) fn headers(denial: &Denial) -> Option<String> {
    if denial.headers.is_empty() {
        return None;
    }
    Some(mapping(
        denial
            .headers
            .iter()
            .map(|(name, value)| (scalar(name), scalar(value))),
    ))
}

pub(crate) fn names(names: &[String]) -> Option<String> {
    if names.is_empty() {
        return None;
    }
    Some(list(names.iter().map(|name| scalar(name))))
}

/// A block list; `None` without items.
fn block(items: impl Iterator<Item = String>) -> Option<String> {
    let block = items.fold(String::new(), |block, item| block + ITEM + &item);
    (!block.is_empty()).then_some(block)
}

/// A flow mapping.
fn mapping(entries: impl IntoIterator<Item = (impl std::fmt::Display, String)>) -> String {
    let entries: Vec<_> = entries
        .into_iter()
        .map(|(key, value)| format!("{key}: {value}"))
        .collect();
    format!("{{{}}}", entries.join(", "))
}

fn bytes(text: &[u8]) -> String {
    scalar(&String::from_utf8_lossy(text))
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Formats a YAML scalar, in double quotes unless it is unambiguous without them.
///
/// The keywords are quoted because other YAML readers take them for null or booleans. Outside
/// ASCII, only letters and digits are printed as they are, so that invisible characters and line
/// separators are escaped.
pub(crate) fn scalar(text: &str) -> String {
    let keywords = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    let is_bare = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/' | '.'));
    if is_bare && !keywords.contains(&text.to_ascii_lowercase().as_str()) {
        return text.to_owned();
    }
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            ' '..='~' => out.push(c),
            _ if c.is_control() || !c.is_alphanumeric() => {
                let _ = write!(out, "\\U{:08x}", u32::from(c));
            }
            _ => out.push(c),
        }
    }
    out.push('"');
    out
}

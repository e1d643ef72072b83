//! Formats the values of rule options as YAML.

use std::fmt::Write as _;

use crate::condition::{Alternative, Clause, Test};
use crate::denial::Denial;
use crate::log_line::LogLine;
use crate::rule::{DescriptorPattern, ValuePattern};
use crate::spec::TiersSpec;
use crate::tier::ChargeAfter;

/// Starts each item of a block list.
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

pub(crate) fn descriptors(entries: &[DescriptorPattern]) -> String {
    let entry = |entry: &DescriptorPattern| {
        let fallback = entry.fallback.as_ref();
        let known = fallback.map(|f| &f.known).filter(|known| !known.is_empty());
        let any = entry.value == ValuePattern::Any;
        mapping([
            ("key", Some(bytes(&entry.key))),
            ("value", (!any).then(|| bytes(&entry.value.text()))),
            ("fallback", fallback.map(|f| bytes(&f.value))),
            ("known", known.map(|all| list(all.iter().map(|k| bytes(k))))),
            ("shared", entry.shared.then(|| "true".to_owned())),
        ])
    };
    block(entries.iter().map(entry)).unwrap_or_else(|| "[]".to_owned())
}

pub(crate) fn conditions(alternatives: &[Alternative]) -> Option<String> {
    let clause = |clause: &Clause| {
        let test = match &clause.test {
            Test::Like(patterns) => list(patterns.iter().map(|p| bytes(&p.text()))),
            Test::Within(networks) => {
                let entries = networks.entries().iter().map(|entry| scalar(entry));
                mapping([("networks", Some(list(entries)))])
            }
        };
        (bytes(&clause.key), Some(test))
    };
    block(
        alternatives
            .iter()
            .map(|a| mapping(a.clauses.iter().map(clause))),
    )
}

pub(crate) fn tiers(tiers: &TiersSpec) -> String {
    let rates = tiers.rates.iter();
    let rates = mapping(rates.map(|(value, rate)| (bytes(value), Some(scalar(rate)))));
    format!("{{by: {}, rates: {rates}}}", bytes(&tiers.by))
}

pub(crate) fn charge(charge: &ChargeAfter) -> String {
    let statuses = charge.statuses.iter().map(|status| bytes(&status.text()));
    let status = (!charge.statuses.is_empty()).then(|| list(statuses));
    let flag = charge.switch.iter();
    let flag = flag.map(|switch| (switch.word(), Some(scalar(&switch.flag.name))));
    let entries = [("after", Some("response".to_owned())), ("status", status)];
    mapping(entries.into_iter().chain(flag))
}

pub(crate) fn log(log: &LogLine) -> String {
    let message = log.message.as_deref().map(scalar);
    mapping([("message", message), ("fields", names(&log.fields))])
}

pub(crate) fn headers(denial: &Denial) -> Option<String> {
    let headers = denial.headers.iter();
    let headers = headers.map(|(name, value)| (scalar(name), Some(scalar(value))));
    (!denial.headers.is_empty()).then(|| mapping(headers))
}

pub(crate) fn names(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| list(names.iter().map(|name| scalar(name))))
}

fn block(items: impl Iterator<Item = String>) -> Option<String> {
    let block = items.fold(String::new(), |block, item| block + ITEM + &item);
    (!block.is_empty()).then_some(block)
}

/// A flow mapping of the entries that have a value.
fn mapping(entries: impl IntoIterator<Item = (impl std::fmt::Display, Option<String>)>) -> String {
    let entries = entries.into_iter();
    let entries = entries.filter_map(|(key, value)| Some(format!("{key}: {}", value?)));
    format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
}

fn bytes(text: &[u8]) -> String {
    scalar(&String::from_utf8_lossy(text))
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Formats a YAML scalar, in double quotes unless it is unambiguous without them.
pub(crate) fn scalar(text: &str) -> String {
    let bare = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/' | '.');
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let empty = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    if starts && text.chars().all(bare) && !empty.contains(&text.to_ascii_lowercase().as_str()) {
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

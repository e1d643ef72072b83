//! Reads a rule's structured options: conditions, tiers, `charge`, `queue`, fallbacks, `log` and
//! the denial response.
//!
//! These options are lists or mappings in YAML, or consist of several keys, so each has a reader of
//! its own. The policy reader calls them for each rule. A reader adds an invalid value to
//! `Problems`, at the value's own position, and carries on, so one load reports all mistakes.
//! `spec` later checks how the options combine.

use super::attributes::read_networks;
use super::flags::{self, FlagSpec};
use super::reader::{MapReader, Problems};
use super::yaml::{Entry, Node};
use crate::attributes::notation::Subject;
use crate::attributes::{Glob, Networks};
use crate::condition::{Alternative, Clause, Test};
use crate::denial::Denial;
use crate::duration::shorten;
use crate::log_line::LogLine;
use crate::queue::{parse_fair_by, parse_size, parse_timeout};
use crate::rule::Fallback;
use crate::spec::{RuleSpec, TiersSpec};
use crate::tier::ChargeAfter;

/// Reads `only_if` or `except_if`: a list of mappings from attribute to test.
// spec: pol-7
pub(super) fn read_conditions(
    map: &mut MapReader<'_, '_>,
    key: &'static str,
    problems: &Problems,
) -> Vec<Alternative> {
    let path = map.path_of(key);
    let mut alternatives = Vec::new();
    for (index, item) in map.list(key).unwrap_or_default().iter().enumerate() {
        let path = format!("{path}[{index}]");
        let Some(entries) = item.as_map().filter(|entries| !entries.is_empty()) else {
            let kind = match item.as_map() {
                Some(_) => "an empty mapping",
                None => item.kind(),
            };
            let message = format!(
                "expected a mapping of attributes to patterns, like {{path: \"/api/*\"}}, found \
                 {kind}"
            );
            problems.at(item.pos, &path, message);
            continue;
        };
        let mut clauses = Vec::new();
        for entry in entries {
            let path = format!("{path}.{}", shorten(&entry.key));
            if let Some(test) = read_test(key, entry, &path, problems) {
                let key = entry.key.clone().into_bytes();
                clauses.push(Clause { key, test });
            }
        }
        alternatives.push(Alternative { clauses });
    }
    alternatives
}

/// Reads the test of one attribute: a pattern, a list of patterns, or `{networks: [...]}`. The
/// attribute's name decides which notations a pattern may use, such as `4xx` for a status.
fn read_test(
    setting: &'static str,
    entry: &Entry,
    path: &str,
    problems: &Problems,
) -> Option<Test> {
    let value = &entry.value;
    if value.is_null() {
        problems.at(
            value.pos,
            path,
            "a pattern is expected; write \"\" for an absent attribute, \"*\" for any value",
        );
        return None;
    }
    if value.as_map().is_some() {
        return read_within(value, path, problems).map(Test::Within);
    }
    let mut patterns = Vec::new();
    for (path, node) in one_or_more(value, path) {
        let Some(text) = node.as_text() else {
            problems.expected(node, &path, "a pattern");
            continue;
        };
        match Glob::parse_for(setting, Subject::of(entry.key.as_bytes()), text) {
            Ok(pattern) => patterns.push(pattern),
            Err(error) => problems.at(node.pos, &path, error.to_string()),
        }
    }
    if patterns.is_empty() {
        // In any other case, each item has already been reported as invalid.
        if value.as_list().is_some_and(<[Node]>::is_empty) {
            problems.at(value.pos, path, "the list is empty; it would never match");
        }
        return None;
    }
    Some(Test::Like(patterns))
}

/// A node, or the items of a list, each with its path.
fn one_or_more<'n>(node: &'n Node, path: &str) -> Vec<(String, &'n Node)> {
    match node.as_list() {
        Some(items) => {
            let items = items.iter().enumerate();
            items
                .map(|(at, item)| (format!("{path}[{at}]"), item))
                .collect()
        }
        None => vec![(path.to_owned(), node)],
    }
}

/// Reads `{networks: [...]}`, which tests whether an address is in one of the networks.
fn read_within(node: &Node, path: &str, problems: &Problems) -> Option<Networks> {
    let mut map = MapReader::new(node, path, problems)?;
    if map.node("networks").is_none() {
        map.problem(
            "networks",
            "this key is required; write patterns directly, without a mapping",
        );
        map.finish();
        return None;
    }
    let networks = read_networks(&mut map, "networks", problems);
    if networks
        .as_ref()
        .is_some_and(|all| all.entries().is_empty())
    {
        map.problem("networks", "the list is empty; it would never match");
    }
    map.finish();
    networks
}

/// Reads `tiers` and `limit_from: ATTRIBUTE`.
///
/// `tiers` selects one of several rates by an attribute's value, and `limit_from` names an
/// attribute whose value is itself the limit. With `limit_from` alone, the rule gets tiers without
/// any rates.
// spec: pol-24
pub(super) fn read_tiers(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<TiersSpec> {
    let listed = read_listed_tiers(map, problems);
    let Some(name) = map.text("limit_from") else {
        return listed;
    };
    if name.is_empty() {
        map.problem("limit_from", "it is empty; name an attribute");
        return listed;
    }
    let mut tiers = listed.unwrap_or_else(|| TiersSpec {
        by: name.into(),
        rates: Vec::new(),
    });
    // `TiersSpec` has no field for `limit_from`, so it is stored as an entry with an empty value,
    // which no tier can have.
    tiers.rates.push((Vec::new(), name.to_owned()));
    Some(tiers)
}

/// Reads `tiers: {by: ATTRIBUTE, rates: {VALUE: RATE}}`.
// spec: pol-14
fn read_listed_tiers(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<TiersSpec> {
    let mut tiers = map.map("tiers")?;
    let by = tiers.required_text("by").unwrap_or_default().to_owned();
    let path = tiers.path_of("rates");
    let mut rates = Vec::new();
    match tiers.node("rates").map(|node| (node, node.as_map())) {
        Some((_, Some(entries))) => {
            for entry in entries {
                match entry.value.as_text() {
                    Some(_) if entry.key.is_empty() => problems.at(
                        entry.pos,
                        &path,
                        "a tier's value is empty; the rule's own rate applies to such requests",
                    ),
                    Some(rate) => rates.push((entry.key.clone().into_bytes(), rate.to_owned())),
                    None => {
                        let path = format!("{path}.{}", shorten(&entry.key));
                        problems.expected(&entry.value, &path, "a rate");
                    }
                }
            }
        }
        Some((node, None)) => problems.expected(node, &path, "a mapping of values to rates"),
        None => tiers.problem("rates", "this key is required: a rate for each value"),
    }
    tiers.finish();
    Some(TiersSpec {
        by: by.into_bytes(),
        rates,
    })
}

/// Reads `charge: {after: response, status: [...]}`.
///
/// The option defers a charge until the response, and `status` restricts it to some responses.
/// `after: request` is what a rule does without the option, so it gives `None`.
// spec: pol-16, pol-17
pub(super) fn read_charge(
    map: &mut MapReader<'_, '_>,
    flags: &[FlagSpec],
    problems: &Problems,
) -> Option<ChargeAfter> {
    let mut charge = map.map("charge")?;
    let after = if charge.has("after") {
        charge.word("after", &["request", "response"])
    } else {
        charge.problem("after", "this key is required: request or response");
        None
    };
    let path = charge.path_of("status");
    let mut statuses = Vec::new();
    let listed = charge.node("status");
    for (path, node) in listed.map_or_else(Vec::new, |node| one_or_more(node, &path)) {
        let Some(text) = node.as_text() else {
            problems.expected(node, &path, "a status like 401 or 5*");
            continue;
        };
        match Glob::parse_for("status", Subject::Status, text) {
            Ok(pattern) => statuses.push(pattern),
            Err(error) => problems.at(node.pos, &path, error.to_string()),
        }
    }
    if statuses.len() > crate::limits::MAX_PATTERNS {
        charge.problem("status", "too many patterns");
    }
    let switch = flags::read_switch(&mut charge, flags, problems);
    if after == Some("request") && (listed.is_some() || switch.is_some()) {
        charge.problem(
            "after",
            "status and flags require after: response; change it, or leave them out",
        );
    }
    charge.finish();
    (after == Some("response")).then_some(ChargeAfter { statuses, switch })
}

/// Reads `queue: {size: N, timeout: TIME, fair_by: ATTRIBUTE}`.
pub(super) fn read_queue(map: &mut MapReader<'_, '_>, spec: &mut RuleSpec) {
    let Some(mut queue) = map.map("queue") else {
        return;
    };
    // A size that is missing or invalid counts as 0, so that it is reported only once.
    spec.queue_size = Some(0);
    if let Some(text) = queue.required_text("size") {
        match parse_size(text) {
            Ok(size) => spec.queue_size = Some(size),
            Err(error) => queue.problem("size", error.to_string()),
        }
    }
    match queue.text("timeout").map(parse_timeout).transpose() {
        Ok(timeout_ns) => spec.queue_timeout_ns = timeout_ns,
        Err(error) => queue.problem("timeout", error.to_string()),
    }
    match queue.text("fair_by").map(parse_fair_by).transpose() {
        Ok(name) => spec.queue_fair_by = name,
        Err(error) => queue.problem("fair_by", error.to_string()),
    }
    queue.finish();
    // The rule can also give these two settings as keys of its own, beside `queue`.
    if spec.queue_fair_by.is_some() && map.has("queue_fair_by") {
        map.problem(
            "queue_fair_by",
            "the queue has fair_by; keep one of the two",
        );
    }
    if spec.queue_timeout_ns.is_some() && map.has("queue_timeout") {
        map.problem(
            "queue_timeout",
            "the queue has a timeout; keep one of the two",
        );
    }
}

/// Reads `fallback` and `known` of a descriptor. A request is counted under the fallback value if
/// its own is absent, or if there is a `known` list that lacks it.
// spec: pol-6
pub(super) fn read_fallback(entry: &mut MapReader<'_, '_>) -> Option<Fallback> {
    let value = entry.text("fallback");
    let known = entry.texts("known");
    if value.is_none() && known.is_some() {
        entry.problem("known", "it requires fallback; add one or leave it out");
    }
    let known = known.unwrap_or_default().into_iter();
    Some(Fallback {
        value: value?.as_bytes().to_vec(),
        known: known.map(|text| text.as_bytes().to_vec()).collect(),
    })
}

/// Reads `log: {message: TEXT, fields: [ATTRIBUTE]}`.
// spec: pol-21
pub(super) fn read_log(map: &mut MapReader<'_, '_>) -> Option<LogLine> {
    let mut log = map.map("log")?;
    let fields = log.texts("fields").unwrap_or_default();
    let line = LogLine {
        message: log.text("message").map(str::to_owned),
        fields: fields.into_iter().map(str::to_owned).collect(),
    };
    log.finish();
    (line != LogLine::default()).then_some(line)
}

/// Reads `raw_body`, `raw_body_type` and `raw_headers`, which make up the response to a denied
/// request. Headers need no body.
pub(super) fn read_denial(map: &mut MapReader<'_, '_>, problems: &Problems) -> Option<Denial> {
    let body = map.text("raw_body");
    let content_type = map.text("raw_body_type");
    // `has` avoids a second error for a `raw_body` of the wrong type.
    if body.is_none() && content_type.is_some() && !map.has("raw_body") {
        map.problem(
            "raw_body_type",
            "it requires raw_body; add one or leave it out",
        );
    }
    let mut denial = None;
    if let Some(body) = body {
        match Denial::new(body, content_type) {
            Ok(made) => denial = Some(made),
            Err(error) => map.problem(error.setting(), error.to_string()),
        }
    }
    let path = map.path_of("raw_headers");
    let Some(headers) = map.node("raw_headers") else {
        return denial;
    };
    let Some(entries) = headers.as_map() else {
        problems.expected(headers, &path, "a mapping of headers");
        return denial;
    };
    let mut with_headers = denial.unwrap_or_default();
    for entry in entries {
        let path = format!("{path}.{}", shorten(&entry.key));
        let Some(value) = entry.value.as_text() else {
            problems.expected(&entry.value, &path, "a value");
            continue;
        };
        if let Err(error) = with_headers.add_header(&entry.key, value) {
            problems.at(entry.pos, &path, error.to_string());
        }
    }
    (with_headers != Denial::default()).then_some(with_headers)
}

#[cfg(test)]
mod tests;

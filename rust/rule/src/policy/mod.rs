//! Parses the text of a policy file into validated rules.
//!
//! A policy file is one YAML document. `limits` is a list of rules, each a mapping of the options
//! in [`crate::options`]. Three sections are optional: `flags` declares run-time switches,
//! `attributes` declares values that are derived from a request, and `events` names a receiver of
//! events. Each item of a rule's `descriptors` has a `key`, and optionally `value`, `shared`,
//! `fallback` and `known`. Scalars are read as written, without type coercion, and a key without a
//! value counts as absent.
//!
//! Any error rejects the whole file. Each error gives the file, line, column and key path, and
//! suggests a correction for a misspelling. All errors of a well-formed document are reported
//! together: the first 64 in full, and the rest as a count. YAML parsing stops at its first error.
// defines: rule-16, rule-17

use crate::attributes::Attributes;
use crate::error::{Notice, NoticeKind, RuleError};
use crate::limits::MAX_RULES;
use crate::options::{Draft, Input, OPTIONS};
use crate::precedence::never_match;
use crate::price;
use crate::queue;
use crate::receiver::Receiver;
use crate::rule::Rule;
use crate::shared_ban;
use crate::spec::{DescriptorSpec, RuleSpec};

mod advice;
pub(crate) mod attributes;
pub(crate) mod cursor;
mod de;
pub(crate) mod error;
mod export;
mod flags;
pub(crate) mod lookup;
pub(crate) mod print;
pub(crate) mod reader;
pub mod toml;
pub mod values;
mod vocabulary;
pub mod yaml;

pub use attributes::attributes_to_yaml;
pub use de::keys_of;
pub use error::PolicyError;
pub use export::{flags_to_yaml, policy_to_yaml, to_yaml};
pub use flags::{FlagSpec, declared};
pub use reader::{MapReader, Problems};
use vocabulary::{
    read_charge, read_conditions, read_denial, read_fallback, read_log, read_queue, read_tiers,
};
use yaml::{Node, Pos};

/// The contents of a policy file, in the order written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The derived attributes.
    pub attributes: Attributes,
    /// The rules.
    pub rules: Vec<Rule>,
    /// The declared flags.
    pub flags: Vec<FlagSpec>,
    /// The server that the section `events` names.
    pub receiver: Option<Receiver>,
    /// Warnings and notes for the operator.
    pub notices: Vec<Notice>,
}

/// Parses a policy file: a mapping whose only keys are those of [`read_limits`].
///
/// # Errors
/// Every error found, in file order.
pub fn parse_limits(file_name: &str, yaml: &str) -> Result<Policy, Vec<PolicyError>> {
    let root = yaml::parse(file_name, yaml)?;
    let problems = Problems::new(file_name);
    let mut policy = Policy::default();
    if let Some(mut map) = MapReader::new(&root, "", &problems) {
        if map.node("limits").is_none() {
            map.problem(
                "limits",
                "this key is required; write limits: [] for no rules",
            );
        }
        policy = read_limits(&mut map, &problems);
        map.finish();
    }
    if problems.is_empty() {
        Ok(policy)
    } else {
        Err(problems.into_errors())
    }
}

/// Parses a rule file according to its name: `.toml` as a container registry's configuration, with
/// [`crate::registry::parse`], and anything else with [`parse_limits`].
///
/// # Errors
/// Every error found, in file order.
// spec: attr-11
pub fn parse_file(file_name: &str, text: &str) -> Result<Policy, Vec<PolicyError>> {
    let suffix = file_name.rsplit('.').next().unwrap_or_default();
    if suffix.eq_ignore_ascii_case("toml") {
        crate::registry::parse(file_name, text)
    } else {
        parse_limits(file_name, text)
    }
}

/// Reads the keys `limits`, `flags`, `attributes` and `events` of a larger document, treating
/// absent keys as empty. Errors, including conflicts between rules, go to `problems`, and the
/// result is meaningful only if there are none.
pub fn read_limits(map: &mut MapReader<'_, '_>, problems: &Problems) -> Policy {
    // Attributes and flags come first, because rules refer to them.
    let attributes = attributes::read_attributes(map, problems);
    let receiver = Receiver::read(map, problems);
    let flags = flags::read_flags(map, problems);
    let path = map.path_of("limits");
    let items = map.list("limits").unwrap_or_default();
    if let Some(excess) = items.get(MAX_RULES) {
        let error = RuleError::TooManyRules {
            count: items.len(),
            most: MAX_RULES,
        };
        problems.at(excess.pos, &path, error.to_string());
        return Policy::default();
    }
    let mut rules = Vec::with_capacity(items.len());
    // `lookalikes` warns about values that look like patterns, and about misspelt lookups.
    let mut notices = crate::lookalikes::of_attributes(&attributes);
    for (index, item) in items.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if let Some((rule, rule_notices)) = read_rule(item, &path, &flags, problems) {
            // A cost can take its weights from a lookup, which must exist and hold numbers.
            price::check_weights(item, &path, &rule, &attributes, problems);
            rules.push(rule);
            notices.extend(rule_notices);
        }
    }
    for error in crate::conflicts::check_conflicts(&rules) {
        // A conflict without a place of its own is reported at the start of the file.
        let nowhere = Pos { line: 1, column: 1 };
        let place = error
            .place()
            .cloned()
            .unwrap_or_else(|| problems.place(nowhere));
        problems.report(place, &path, error.to_string(), None);
    }
    notices.extend(crate::lookalikes::of_limits(&rules, &attributes));
    for (later, earlier) in never_match(&rules) {
        notices.push(Notice::never_matches(&rules[later], &rules[earlier]));
    }
    Policy {
        attributes,
        rules,
        flags,
        receiver,
        notices,
    }
}

/// [`Draft::build`], with the checks that hold only for a policy file.
///
/// The rule must be able to read the attribute by which its queue is shared fairly. A fixed cost or
/// estimate that is read before admission must not exceed every limit of the rule, since no request
/// could then be admitted.
fn build(draft: &Draft, node: &Node) -> Result<(Rule, Vec<Notice>), Vec<RuleError>> {
    let (rule, notices) = draft.build()?;
    // The error points at the key that was used: `queue_fair_by`, or `fair_by` inside `queue`.
    let setting = match node.get("queue_fair_by") {
        Some(_) => "queue_fair_by",
        None => "queue",
    };
    queue::check_fair_by(&rule, setting).map_err(|error| vec![error])?;
    if let Some((kind, price::Price::Fixed(hits))) = price::Price::on_arrival(&rule)
        && let Some(why) = crate::amounts::warning(&rule, kind.key(), *hits)
    {
        let setting = kind.key();
        let text = hits.to_string();
        return Err(vec![RuleError::OutOfRange { setting, text, why }]);
    }
    Ok((rule, notices))
}

/// Reads and validates one item of `limits`. Returns `None` after reporting its errors.
///
/// The loop passes the scalar options to the draft. The `Structured` options, such as lists and
/// mappings, are then read one by one. A `ban` gets a warning if many clients share its counter.
fn read_rule(
    node: &Node,
    path: &str,
    flags: &[FlagSpec],
    problems: &Problems,
) -> Option<(Rule, Vec<Notice>)> {
    let mut map = MapReader::new(node, path, problems)?;
    let mut draft = Draft::default();
    draft.spec.name = map.text("name").unwrap_or_default().to_owned();
    for option in OPTIONS {
        if matches!(option.input, Input::Structured) {
            continue;
        }
        // YAML may also write a queue as a mapping, and `notify` as a list.
        if option.key == "queue"
            && map
                .node("queue")
                .is_some_and(|node| node.as_map().is_some())
        {
            read_queue(&mut map, &mut draft.spec);
        } else if option.key == "notify" {
            let shares = map.texts("notify").unwrap_or_default();
            if !shares.is_empty() {
                draft.set(option, &shares.join(","));
            }
        } else if let Some(text) = map.text(option.key) {
            draft.set(option, text);
        }
    }
    price::read(&mut map, &mut draft.spec);
    draft.spec = RuleSpec {
        place: Some(problems.place(node.pos)),
        descriptors: read_descriptors(&mut map, problems),
        replaces: names(&mut map, "replaces"),
        metric_values: names(&mut map, "metric_values"),
        switch: flags::read_switch(&mut map, flags, problems),
        only_if: read_conditions(&mut map, "only_if", problems),
        except_if: read_conditions(&mut map, "except_if", problems),
        tiers: read_tiers(&mut map, problems),
        last: map.bool("last").unwrap_or(false),
        charge: read_charge(&mut map, flags, problems),
        denial: read_denial(&mut map, problems),
        log: read_log(&mut map),
        ..draft.spec
    };
    let built = build(&draft, node);
    if let Err(errors) = &built {
        for error in errors {
            // A value of the wrong type was already reported, so do not also report it as missing.
            let missing = matches!(error, RuleError::Missing { .. });
            if missing && problems.has_at(&map.path_of(error.setting())) {
                continue;
            }
            report(&map, node, problems, error);
        }
    }
    map.finish();
    let (rule, mut notices) = built.ok()?;
    // Point each warning at the value that it is about, instead of the start of the rule.
    for notice in &mut notices {
        if let NoticeKind::PlainText { value, .. } = &notice.kind {
            notice.place = Some(problems.place(position_of(node, value).unwrap_or(node.pos)));
        }
    }
    if rule.ban_seconds.is_some() && shared_ban::has_shared_counter(&rule) {
        notices.push(shared_ban::notice(&rule));
    }
    Some((rule, notices))
}

/// Reports a rule's error at the most precise position: the text that it quotes, or else its
/// setting, or else the rule.
fn report(map: &MapReader<'_, '_>, node: &Node, problems: &Problems, error: &RuleError) {
    let setting = error.setting();
    let value = node.get(setting);
    let named = match error {
        RuleError::NeverSeen { key, .. } => value.and_then(|value| position_of(value, key)),
        RuleError::Malformed { text, .. } => value.and_then(|value| position_of(value, text)),
        _ => None,
    };
    let pos = named.or(value.map(|value| value.pos)).unwrap_or(node.pos);
    attributes::report(problems, pos, &map.path_of(setting), error);
}

/// The position of the first key or scalar equal to `text`, at or below `node`.
fn position_of(node: &Node, text: &str) -> Option<Pos> {
    if node.as_text() == Some(text) {
        return Some(node.pos);
    }
    for entry in node.as_map().unwrap_or_default() {
        if entry.key == text {
            return Some(entry.pos);
        }
        if let Some(pos) = position_of(&entry.value, text) {
            return Some(pos);
        }
    }
    node.as_list()?
        .iter()
        .find_map(|item| position_of(item, text))
}

fn names(map: &mut MapReader<'_, '_>, key: &'static str) -> Vec<String> {
    let texts = map.texts(key).unwrap_or_default();
    texts.into_iter().map(str::to_owned).collect()
}

fn read_descriptors(map: &mut MapReader<'_, '_>, problems: &Problems) -> Vec<DescriptorSpec> {
    let path = map.path_of("descriptors");
    let mut specs = Vec::new();
    let items = map.list("descriptors").unwrap_or_default();
    for (index, item) in items.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let Some(mut entry) = MapReader::new(item, &path, problems) else {
            continue;
        };
        let key = entry.required_text("key");
        let value = entry.text("value");
        let shared = entry.bool("shared").unwrap_or(false);
        let fallback = read_fallback(&mut entry);
        entry.finish();
        if let Some(key) = key {
            specs.push(DescriptorSpec {
                key: key.as_bytes().to_vec(),
                value: value.map(|v| v.as_bytes().to_vec()),
                shared,
                fallback,
            });
        }
    }
    specs
}

#[cfg(test)]
mod tests;

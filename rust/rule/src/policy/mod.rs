//! Parses the text of a policy file, which is one YAML document, into validated rules. Scalars are
//! read as written, without type coercion, and a key without a value counts as absent.
//!
//! Any error rejects the whole file. Each error gives the file, line, column and key path, and
//! suggests a correction for a misspelling. Reading stops at the first error of syntax, and at the
//! first value that is invalid by itself. Other errors are reported together: the first 64 in full,
//! and the rest as a count.
// defines: rule-16, rule-17

use serde::{Deserialize, Serialize};

use crate::attributes::Attributes;
use crate::config::RuleConfig;
use crate::error::{Notice, RuleError};
use crate::limits::MAX_RULES;
use crate::precedence::never_match;
use crate::receiver::Receiver;
use crate::rule::Rule;

mod advice;
mod attributes;
pub(crate) mod cursor;
mod de;
pub(crate) mod error;
mod events;
pub(crate) mod export;
mod flags;
mod limits;
pub(crate) mod lookup;
pub(crate) mod reader;
pub mod toml;
pub mod values;
pub mod yaml;

use attributes::AttributeConfig;
use cursor::Cursor;
pub use de::keys_of;
pub use error::PolicyError;
use events::EventsConfig;
pub use export::policy_to_yaml;
use flags::FlagConfig;
pub use flags::{FlagSpec, declared};
pub use reader::{MapReader, Problems};
use values::Entries;
use yaml::Pos;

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
    // The rules are counted first, because each takes far more memory than its text.
    let items = map
        .node("limits")
        .and_then(|limits| limits.as_list())
        .unwrap_or_default();
    if let Some(excess) = items.get(MAX_RULES) {
        let error = RuleError::TooManyRules {
            count: items.len(),
            most: MAX_RULES,
        };
        problems.at(excess.pos, &map.path_of("limits"), error.to_string());
        // The other sections are not read, but are not unknown either.
        for key in keys_of::<PolicyConfig>() {
            map.has(key);
        }
        return Policy::default();
    }
    match map.fields::<PolicyConfig>() {
        Some(config) => config.build(&map.cursor),
        None => Policy::default(),
    }
}

/// The sections of a policy file, in the order in which they are printed.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct PolicyConfig {
    #[serde(skip_serializing_if = "Entries::is_empty")]
    attributes: Entries<AttributeConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    events: Option<EventsConfig>,
    #[serde(skip_serializing_if = "Entries::is_empty")]
    flags: Entries<Option<FlagConfig>>,
    limits: Vec<RuleConfig>,
}

impl PolicyConfig {
    /// Builds the policy that was read from `document`, where its errors are reported.
    fn build(self, document: &Cursor<'_, '_>) -> Policy {
        let attributes = attributes::build(self.attributes, &document.key("attributes"));
        let receiver = self
            .events
            .and_then(|events| events.build(&document.key("events")));
        let flags = flags::build(self.flags, &document.key("flags"));
        // `lookalikes` warns about values that look like patterns, and about misspelt lookups.
        let mut notices = crate::lookalikes::of_attributes(&attributes);
        let section = document.key("limits");
        let mut rules = Vec::with_capacity(self.limits.len());
        for (index, config) in self.limits.into_iter().enumerate() {
            if let Some((rule, rule_notices)) =
                limits::build_rule(config, &section.item(index), &flags, &attributes)
            {
                rules.push(rule);
                notices.extend(rule_notices);
            }
        }
        for error in crate::conflicts::check_conflicts(&rules) {
            // A conflict without a place of its own is reported at the start of the file.
            let start = document.problems.place(Pos { line: 1, column: 1 });
            let place = error.place().cloned().unwrap_or(start);
            document
                .problems
                .report(place, &section.path, error.to_string(), None);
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

    fn of(policy: &Policy) -> PolicyConfig {
        let mut config = PolicyConfig {
            events: policy.receiver.as_ref().map(EventsConfig::of),
            limits: policy.rules.iter().map(RuleConfig::of).collect(),
            ..PolicyConfig::default()
        };
        for attribute in policy.attributes.iter() {
            let declaration = AttributeConfig::of(&attribute.derivation);
            config
                .attributes
                .0
                .push((attribute.name.clone(), declaration));
        }
        for flag in &policy.flags {
            config
                .flags
                .0
                .push((flag.name.clone(), Some(FlagConfig::of(flag))));
        }
        config
    }
}

#[cfg(test)]
mod tests;

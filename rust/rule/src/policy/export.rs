//! Prints a policy as YAML.
//!
//! Defaults are omitted. Loading the output gives equal rules, apart from their source
//! locations.

use std::fmt::Write as _;

use super::Policy;
use super::attributes::attributes_to_yaml;
use super::flags::FlagSpec;
use super::print::{ITEM, scalar};
use crate::options::OPTIONS;
use crate::receiver::Receiver;
use crate::rule::Rule;

/// Prints a whole policy file.
pub fn policy_to_yaml(policy: &Policy) -> String {
    let mut out = attributes_to_yaml(&policy.attributes);
    out.extend(policy.receiver.as_ref().map(Receiver::to_yaml));
    out + &flags_to_yaml(&policy.flags) + &to_yaml(&policy.rules)
}

/// Prints the `limits:` section. Invalid UTF-8 in a value is replaced, since YAML cannot hold it.
pub fn to_yaml(rules: &[Rule]) -> String {
    if rules.is_empty() {
        return "limits: []\n".to_owned();
    }
    let mut out = String::from("limits:\n");
    for rule in rules {
        let _ = writeln!(out, "- name: {}", scalar(&rule.name));
        for option in OPTIONS {
            if let Some(value) = option.unless_default(rule) {
                let space = if value.starts_with(ITEM) { "" } else { " " };
                let _ = writeln!(out, "  {}:{space}{value}", option.key);
            }
        }
    }
    out
}

/// Prints the `flags:` section, or an empty string if there are none.
pub fn flags_to_yaml(flags: &[FlagSpec]) -> String {
    if flags.is_empty() {
        return String::new();
    }
    let mut out = String::from("flags:\n");
    for flag in flags {
        let by = flag.by.as_ref();
        let by = by.map_or(String::new(), |by| format!(", by: {}", scalar(by)));
        let name = scalar(&flag.name);
        let default = scalar(&flag.default.to_string());
        let _ = writeln!(out, "  {name}: {{default: {default}{by}}}");
    }
    out
}

//! Prints a policy as YAML, and single options on one line.

use std::fmt::Write as _;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_saphyr::SerializeError;

use super::yaml::{self, Entry, Node, Value};
use super::{Policy, PolicyConfig, keys_of};
use crate::attributes::Derivation;
use crate::scalar::quoted_if_needed;

/// Prints a policy file, without the options that have their default. Loading the output gives
/// equal rules, apart from where they were written.
///
/// # Errors
/// The message of the YAML library, if it cannot print a value.
pub fn policy_to_yaml(policy: &Policy) -> Result<String, String> {
    match to_yaml(&PolicyConfig::of(policy)) {
        Ok(yaml) => Ok(preset_dates(policy) + &yaml),
        Err(error) => Err(format!("the policy cannot be printed: {error}")),
    }
}

/// A comment with the date of each built-in list of proxies that can become outdated.
fn preset_dates(policy: &Policy) -> String {
    let mut comments = String::new();
    for attribute in policy.attributes.iter() {
        if let Derivation::ClientAddress {
            trusted_proxies, ..
        } = &attribute.derivation
        {
            for (name, as_of) in trusted_proxies.dated_presets() {
                // Writing to a string cannot fail.
                let _ = writeln!(comments, "# preset:{name} as published on {as_of}");
            }
        }
    }
    comments
}

fn to_yaml(settings: &impl Serialize) -> Result<String, SerializeError> {
    // A folded text could change the spaces and line ends of a `raw_body`.
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(settings, options)
}

/// The keys that a struct of settings prints, in their order, each with its value on one line.
pub(crate) fn one_line_values<T: Serialize + DeserializeOwned>(
    settings: &T,
) -> Vec<(&'static str, String)> {
    let printed = to_yaml(settings)
        .ok()
        .and_then(|text| yaml::parse("", &text).ok());
    debug_assert!(printed.is_some(), "printed settings load again");
    let mut values = Vec::new();
    for &key in keys_of::<T>() {
        if let Some(value) = printed.as_ref().and_then(|mapping| mapping.get(key)) {
            values.push((key, one_line(value)));
        }
    }
    values
}

/// A value in YAML's flow style.
fn one_line(node: &Node) -> String {
    match &node.value {
        Value::Null => "null".to_owned(),
        Value::Text(text) if text == "true" || text == "false" => text.clone(),
        Value::Text(text) => quoted_if_needed(text),
        Value::List(items) => {
            let items = Vec::from_iter(items.iter().map(one_line));
            format!("[{}]", items.join(", "))
        }
        Value::Map(entries) => {
            let mut texts = Vec::new();
            for Entry { key, value, .. } in entries {
                texts.push(format!("{}: {}", quoted_if_needed(key), one_line(value)));
            }
            format!("{{{}}}", texts.join(", "))
        }
    }
}

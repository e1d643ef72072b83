//! The error for an invalid directive, as `nginx -t` prints it: directive, value, problem and fix.

use std::fmt::Display;

use thiserror::Error;

/// Why a configuration was rejected. The running configuration stays active.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("\"{directive}\"{}: {why}", value_suffix(value))]
pub struct ConfError {
    /// The directive.
    pub directive: String,
    /// The value that is wrong; empty when the directive as a whole is.
    pub value: String,
    /// What is wrong, and what to write instead.
    pub why: String,
}

fn value_suffix(value: &str) -> String {
    match value {
        "" => String::new(),
        _ => format!(" value \"{value}\""),
    }
}

/// The end of a message that suggests the nearest name, if there is one.
pub(crate) fn did_you_mean(nearest: Option<impl Display>) -> String {
    match nearest {
        Some(name) => format!("; did you mean {name}?"),
        None => String::new(),
    }
}

/// Several errors as one message.
pub(crate) fn joined(errors: impl Iterator<Item = impl Display>) -> String {
    let lines: Vec<String> = errors.map(|error| error.to_string()).collect();
    lines.join("; ")
}

impl ConfError {
    /// An error about one value.
    pub fn new(directive: &str, value: impl Into<String>, why: impl Into<String>) -> Self {
        ConfError {
            directive: directive.to_owned(),
            value: value.into(),
            why: why.into(),
        }
    }
}

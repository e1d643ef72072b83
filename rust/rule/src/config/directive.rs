//! Reads a rule's options from `key=value` words, as nginx's directives write them.

use super::RuleConfig;
use crate::policy::Problems;
use crate::policy::cursor::Cursor;
use crate::policy::yaml::{Entry, Node, Pos, Value};

/// The options that a directive writes as `key=value`, with the meaning that they have in YAML.
pub const DIRECTIVE_OPTIONS: [&str; 22] = [
    "domain",
    "limiter",
    "rate",
    "window",
    "bucket",
    "sliding",
    "burst",
    "concurrency",
    "queue",
    "queue_timeout",
    "queue_fair_by",
    "reserve",
    "delay",
    "ban",
    "ban_after",
    "notify",
    "cardinality",
    "mode",
    "pace",
    "members",
    "error_budget",
    "overdraft",
];

/// An option whose value is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct OptionError {
    /// The option's name.
    pub key: String,
    /// What is wrong and what to write. It starts with the option's name.
    pub message: String,
}

impl RuleConfig {
    /// Reads options from their names and texts.
    ///
    /// # Errors
    /// The first option that is unknown or invalid.
    pub fn from_options(options: &[(&str, &str)]) -> Result<RuleConfig, OptionError> {
        // The caller knows where each word was written, so the values need no positions.
        let pos = Pos { line: 0, column: 0 };
        let entries = options.iter().map(|&(key, text)| Entry {
            key: key.to_owned(),
            pos,
            value: Node {
                pos,
                value: Value::Text(text.to_owned()),
            },
        });
        let mapping = Node {
            pos,
            value: Value::Map(entries.collect()),
        };
        let problems = Problems::new("");
        let config = Cursor::new(&mapping, String::new(), &problems).read();
        let Some(error) = problems.into_errors().into_iter().next() else {
            return Ok(config.unwrap_or_default());
        };
        let mut message = error.explanation();
        // The other messages start with the value, such as "dryrun is not one of".
        if !message.starts_with(&format!("{}=", error.key)) {
            message = format!("{}={message}", error.key);
        }
        Err(OptionError {
            key: error.key,
            message,
        })
    }
}

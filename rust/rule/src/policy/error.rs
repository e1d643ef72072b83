//! The error type for policy files.

use std::fmt;

use crate::error::Place;

/// An error in a policy file. Any error rejects the whole file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct PolicyError {
    /// The file, line and column.
    pub place: Place,
    /// Path of the key, like `limits[2].rate`; empty for the document.
    pub key: String,
    /// What is wrong and what to write.
    pub message: String,
    /// The key or word that was probably meant.
    pub suggestion: Option<String>,
}

/// Ends a truncated list of errors with an entry that gives the number left out, if any were.
pub(crate) fn note_omitted(errors: &mut Vec<PolicyError>, more: usize) {
    if more == 0 {
        return;
    }
    if let Some(last) = errors.last() {
        errors.push(PolicyError {
            place: last.place.clone(),
            key: String::new(),
            message: format!("{more} more errors after this one are not shown"),
            suggestion: None,
        });
    }
}

impl fmt::Display for PolicyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.place)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.explanation())
    }
}

impl PolicyError {
    /// The message with its suggestion.
    pub(crate) fn explanation(&self) -> String {
        match &self.suggestion {
            Some(word) => format!("{}; did you mean {word}?", self.message),
            None => self.message.clone(),
        }
    }
}

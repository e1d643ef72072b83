//! Errors from loading a configuration.
//!
//! The start, `gabiond check` and a reload all show these to the operator, so each message names
//! the file and, where it can, says what to do.

use std::io;

use gabion_rule::policy::PolicyError;
use thiserror::Error;

/// Why a configuration was rejected.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{path}: the file cannot be read: {error}. Check that it exists and is readable")]
    Unreadable {
        /// The file.
        path: String,
        /// The I/O error.
        error: io::Error,
    },
    /// The path is not a regular file.
    #[error("{path}: this is {what}, not a file; name the YAML file in it")]
    NotAFile {
        /// The path.
        path: String,
        /// The kind of object, such as "a directory".
        what: &'static str,
    },
    /// The file exceeds the size limit.
    #[error("{path}: the file is too large: {bytes} bytes, and the limit is {most}")]
    TooLarge {
        /// The path.
        path: String,
        /// The file's size.
        bytes: u64,
        /// The limit, in bytes.
        most: u64,
    },
    /// Errors in the content, in order, each with its location.
    #[error("{}", lines(.0))]
    Faults(Vec<PolicyError>),
}

/// Formats errors one per line.
pub(crate) fn lines(errors: impl IntoIterator<Item = impl ToString>) -> String {
    let lines = errors.into_iter().map(|error| error.to_string());
    Vec::from_iter(lines).join("\n")
}

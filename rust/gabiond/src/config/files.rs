//! Reads the files that a configuration refers to, with a size limit.
//!
//! The reading itself is in `gabion_support::files`, and this module turns its errors into
//! `ConfigError`. The limit keeps a wrong path, such as that of a log, from filling memory.

use std::path::Path;

use gabion_support::files::FileError;

use super::error::ConfigError;
use crate::limits::CONFIG_BYTES;

/// The bytes of the configuration file.
pub(super) fn read_config(path: &Path) -> Result<Vec<u8>, ConfigError> {
    read_bounded(path, CONFIG_BYTES)
}

/// The content of a text file of at most `most` bytes, without its byte-order mark.
pub(crate) fn read_bounded(path: &Path, most: u64) -> Result<Vec<u8>, ConfigError> {
    gabion_support::files::read(path, most).map_err(|error| {
        let path = path.display().to_string();
        match error {
            FileError::Unreadable(error) => ConfigError::Unreadable { path, error },
            FileError::NotAFile(what) => ConfigError::NotAFile { path, what },
            FileError::TooLarge(bytes, most) => ConfigError::TooLarge { path, bytes, most },
        }
    })
}

/// If `path` is a TOML file of rules, the YAML of a configuration that only names that file in
/// `rules_file`. This lets an operator give such a file in place of a configuration.
pub(super) fn toml_as_yaml(path: &Path) -> Option<String> {
    let is_toml = path.extension()?.eq_ignore_ascii_case("toml");
    let name = path.file_name()?.to_str()?;
    // In single-quoted YAML, a quote is escaped by doubling it.
    is_toml.then(|| format!("rules_file: '{}'\n", name.replace('\'', "''")))
}

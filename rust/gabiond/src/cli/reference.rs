//! `gabiond import`: converts the rule files of envoyproxy/ratelimit to Gabion's own YAML.
//!
//! gabiond can serve those files as they are. An operator converts them in order to use options
//! that only Gabion's format has. The command reads the directory with the same code as the server,
//! and changes no file.

use std::path::PathBuf;

use gabion_rule::policy::policy_to_yaml;
use gabion_rule::reference::Options;

use crate::config::{Reading, read_directory};

/// Convert a directory of envoyproxy/ratelimit files to native YAML.
#[derive(Debug, clap::Args)]
pub(super) struct Import {
    /// The directory that holds the YAML files.
    directory: PathBuf,
    #[command(flatten)]
    how: super::ReferenceArgs,
}

impl Import {
    /// Returns the YAML, preceded by any notices as comments.
    ///
    /// # Errors
    /// Every error in the files, each with its location.
    pub(super) fn run(self) -> Result<String, String> {
        let reading = Reading {
            ignore_dot_files: self.how.ignore_dot_files,
            options: Options {
                merge_domains: self.how.merge_domains,
                ..Options::default()
            },
        };
        let found = read_directory(&self.directory, reading).map_err(|e| e.to_string())?;
        let policy_notices = found.policy.notices.iter().map(ToString::to_string);
        let notes: String = found
            .notices
            .into_iter()
            .chain(policy_notices)
            .map(|note| format!("# note: {}\n", note.replace(char::is_control, " ")))
            .collect();
        Ok(notes + &policy_to_yaml(&found.policy)?)
    }
}

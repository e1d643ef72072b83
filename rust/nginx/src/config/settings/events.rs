//! `gabion_events_url` and its files, which stand for the section `events` of a policy.
//!
//! These directives serve a site without a rules file. They can come in any order, so they are only
//! collected while parsing.

use std::path::PathBuf;

use gabion_rule::receiver::Receiver;

use super::Settings;
use crate::config::error::ConfError;

pub(super) const URL: &str = "gabion_events_url";
pub(super) const TOKEN_FILE: &str = "gabion_events_token_file";
pub(super) const CA_FILE: &str = "gabion_events_ca_file";

/// The directives so far.
#[derive(Debug, Default)]
pub(super) struct Directives {
    receiver: Option<Receiver>,
    token_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
}

impl Directives {
    /// Applies one of the three directives. An error does not repeat the arguments, since a URL can
    /// hold a secret.
    pub(super) fn apply(&mut self, name: &str, args: &[&str]) -> Result<(), ConfError> {
        let &[text] = args else {
            return Err(ConfError::new(name, "", "exactly one value is expected"));
        };
        let was_given = match name {
            TOKEN_FILE => self.token_file.replace(text.into()).is_some(),
            CA_FILE => self.ca_file.replace(text.into()).is_some(),
            // `gabion_events_url`.
            _ => {
                let receiver = Receiver::new(text).map_err(|why| ConfError::new(name, "", why))?;
                self.receiver.replace(receiver).is_some()
            }
        };
        if was_given {
            let why = "it was given already; keep one of the two, which serves http and stream";
            return Err(ConfError::new(name, "", why));
        }
        Ok(())
    }

    /// Refuses a token file or a CA file without a URL. Call it after the last directive.
    pub(super) fn check(&self) -> Result<(), ConfError> {
        if self.receiver.is_none() && (self.token_file.is_some() || self.ca_file.is_some()) {
            let why = "it is missing, although a file for it is given; add it";
            return Err(ConfError::new(URL, "", why));
        }
        Ok(())
    }
}

impl Settings {
    /// The receiver that the directives or the rules file name.
    pub(crate) fn receiver(&self) -> Result<Option<Receiver>, ConfError> {
        let Some(mut receiver) = self.events.receiver.clone() else {
            return Ok(self.file_receiver.clone());
        };
        if self.file_receiver.is_some() {
            let why = "gabion_rules_file has the section events too; keep one of the two";
            return Err(ConfError::new(URL, "", why));
        }
        receiver.token_file.clone_from(&self.events.token_file);
        receiver.ca_file.clone_from(&self.events.ca_file);
        Ok(Some(receiver))
    }
}

//! `gabion_events_url` and its files, which stand for the section `events` of a policy.

use std::path::PathBuf;

use gabion::rule::attributes::Attributes;
use gabion::rule::internal::receiver::Receiver;

use crate::error::ConfError;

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
    /// An error does not repeat the arguments, since a URL can hold a secret.
    pub(super) fn apply(&mut self, name: &str, args: &[&str]) -> Result<(), ConfError> {
        let &[text] = args else {
            return Err(ConfError::new(name, "", "it takes one argument"));
        };
        let was_given = match name {
            TOKEN_FILE => self.token_file.replace(text.into()).is_some(),
            CA_FILE => self.ca_file.replace(text.into()).is_some(),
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

    pub(super) fn add_to(self, attributes: &mut Attributes) -> Result<(), ConfError> {
        let Some(receiver) = self.receiver else {
            if self.token_file.is_none() && self.ca_file.is_none() {
                return Ok(());
            }
            let why = "it is missing, although a file for it is given; add it";
            return Err(ConfError::new(URL, "", why));
        };
        if Receiver::of(attributes).is_some() {
            let why = "gabion_rules_file has the section events too; keep one of the two";
            return Err(ConfError::new(URL, "", why));
        }
        let receiver = Receiver {
            token_file: self.token_file,
            ca_file: self.ca_file,
            ..receiver
        };
        receiver.add_to(attributes);
        Ok(())
    }
}

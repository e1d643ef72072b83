//! The section `events` of a policy file, which names the webhook to which events are posted.
// spec: evt-7

use serde::{Deserialize, Serialize};

use super::cursor::Cursor;
use super::lookup::path_text;
use crate::receiver::Receiver;

/// See [`Receiver`]. It has no `Debug`, because a webhook's URL often holds a secret.
#[derive(Deserialize, Serialize)]
pub(super) struct EventsConfig {
    url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    token_file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca_file: Option<String>,
}

impl EventsConfig {
    /// Builds the receiver that was read from `at`. Returns `None` after reporting an error.
    pub(super) fn build(self, at: &Cursor<'_, '_>) -> Option<Receiver> {
        let receiver = at.key("url").keep(Receiver::new(self.url.trim()))?;
        Some(Receiver {
            token_file: self.token_file.map(|path| at.beside_file(&path)),
            ca_file: self.ca_file.map(|path| at.beside_file(&path)),
            ..receiver
        })
    }

    pub(super) fn of(receiver: &Receiver) -> EventsConfig {
        EventsConfig {
            url: receiver.url.clone(),
            token_file: receiver.token_file.as_deref().map(path_text),
            ca_file: receiver.ca_file.as_deref().map(path_text),
        }
    }
}

//! Errors for the page to display.

use gabion_sim::live::LiveError;
use gabion_sim::scenario::ScenarioError;

/// Why an input was rejected. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// The JSON is malformed, or has an unknown name or value.
    #[error("{what}:{line}:{column}: {why}")]
    Json {
        /// What was read.
        what: &'static str,
        /// Line, from 1.
        line: usize,
        /// Column, from 1.
        column: usize,
        /// What is wrong.
        why: String,
    },
    /// A text is too long.
    #[error("{what} has {bytes} bytes; it may have {most}")]
    Long {
        /// Which text.
        what: &'static str,
        /// Its length.
        bytes: usize,
        /// The maximum length.
        most: usize,
    },
    /// The first error in the rules.
    #[error("rules:{line}:{column}: {message}")]
    Rules {
        /// Line, from 1.
        line: u32,
        /// Column, from 1.
        column: u32,
        /// What is wrong.
        message: String,
    },
    /// There is no preset of that name; `presets` lists them.
    #[error("there is no preset {0:?}")]
    NoPreset(String),
    /// The scenario is invalid.
    #[error(transparent)]
    Scenario(#[from] ScenarioError),
    /// The world rejected a command.
    #[error(transparent)]
    Live(#[from] LiveError),
}

/// Reads JSON from `text`; `what` is for messages.
///
/// # Errors
/// [`BridgeError::Json`] and [`BridgeError::Long`].
pub(crate) fn from_json<T: serde::de::DeserializeOwned>(
    what: &'static str,
    text: &str,
) -> Result<T, BridgeError> {
    let most = crate::limits::RUN_BYTES_MAX;
    if text.len() > most {
        let bytes = text.len();
        return Err(BridgeError::Long { what, bytes, most });
    }
    serde_json::from_str(text).map_err(|error| json_error(what, &error))
}

fn json_error(what: &'static str, error: &serde_json::Error) -> BridgeError {
    let place = format!(" at line {} column {}", error.line(), error.column());
    BridgeError::Json {
        what,
        line: error.line(),
        column: error.column(),
        why: error.to_string().trim_end_matches(&place).to_owned(),
    }
}

/// Serializes a value that cannot fail to: one without non-string map keys.
pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

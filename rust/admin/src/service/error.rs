//! The codes of the admin API's errors. Programs act on these, and people read the messages.

use serde_json::json;

use super::Response;
use crate::reply::Failure;

/// Why a request failed. The manual's admin API page describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ErrorCode {
    /// A parameter is missing, unknown or wrong.
    InvalidRequest,
    /// The request lacks the admin token, or has another.
    WrongToken,
    /// The request needs a token, but the member could neither read nor generate one.
    NoTokenFile,
    /// There is no such route.
    NotFound,
    UnknownRule,
    /// The rule cannot count such a key, or a masked text does not identify one.
    UnknownKey,
    UnknownFlag,
    UnknownLookup,
    /// The busiest keys were asked for, but no member samples keys.
    NotSampled,
    MethodNotAllowed,
    /// Too many keys are banned or exempted by hand.
    TooManyKeys,
    /// The cluster keeps no more grants and corrections.
    TooManyAdjustments,
    /// The id belongs to another grant or correction.
    IdInUse,
    /// The command's network may be a mistake, so the command needs `confirm=true`.
    NeedsConfirmation,
    /// The ban would stop no request.
    NoEffect,
    /// A new configuration has errors, or gossip has rejected the command.
    Refused,
    /// The member, its gossip or a lookup is not ready, and a later attempt may succeed.
    Unavailable,
    Internal,
}

impl ErrorCode {
    /// The `code` of a reply.
    pub fn name(self) -> &'static str {
        match self {
            Self::InvalidRequest => "invalid_request",
            Self::WrongToken => "wrong_token",
            Self::NoTokenFile => "no_token_file",
            Self::NotFound => "not_found",
            Self::UnknownRule => "unknown_rule",
            Self::UnknownKey => "unknown_key",
            Self::UnknownFlag => "unknown_flag",
            Self::UnknownLookup => "unknown_lookup",
            Self::NotSampled => "not_sampled",
            Self::MethodNotAllowed => "method_not_allowed",
            Self::TooManyKeys => "too_many_keys",
            Self::TooManyAdjustments => "too_many_adjustments",
            Self::IdInUse => "id_in_use",
            Self::NeedsConfirmation => "needs_confirmation",
            Self::NoEffect => "no_effect",
            Self::Refused => "refused",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }

    /// The code of an error that has no more specific one.
    pub(crate) fn of_status(status: u16) -> Self {
        match status {
            404 => Self::NotFound,
            405 => Self::MethodNotAllowed,
            401 | 403 | 409 => Self::Refused,
            503 => Self::Unavailable,
            500.. => Self::Internal,
            _ => Self::InvalidRequest,
        }
    }
}

impl Response {
    /// An error with a specific code.
    pub(crate) fn coded(status: u16, code: ErrorCode, message: impl Into<String>) -> Self {
        let failure = Failure {
            error: message.into(),
            code: Some(code.name().to_owned()),
        };
        Self::json(status, &json!(failure))
    }
}

/// Suggests a similar name, if there is one.
pub(crate) fn hint(near: Option<&str>) -> String {
    near.map_or(String::new(), |near| format!("; did you mean {near}?"))
}

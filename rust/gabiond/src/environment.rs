//! Typed access to environment variables that other projects define. An empty one counts as unset.
//!
//! These are the variables of envoyproxy/ratelimit, which gabiond can replace, and of
//! OpenTelemetry. envoyproxy/ratelimit is written in Go, so booleans and durations accept Go's
//! spellings. Every error is a message that names the variable. gabiond's own `GABION_*` settings
//! are read in `config::env` instead.

use std::fmt::Display;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::ServerName;

/// The value of a variable, unless it is unset or empty.
pub(crate) fn text(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

/// An error message that names the variable.
pub(crate) fn invalid(name: &str, why: impl Display) -> String {
    format!("environment variable {name}: {why}")
}

/// Parses a variable if it is set. `expected` describes a valid value for the error message.
pub(crate) fn parsed<T>(
    name: &str,
    expected: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, String> {
    let Some(value) = text(name) else {
        return Ok(None);
    };
    match parse(value.trim()) {
        Some(parsed) => Ok(Some(parsed)),
        None => Err(invalid(name, format!("`{value}` is not {expected}"))),
    }
}

/// A boolean in the spellings that Go programs accept.
pub(crate) fn boolean(name: &str) -> Result<Option<bool>, String> {
    parsed(name, "a boolean", |word| {
        match word.to_ascii_lowercase().as_str() {
            "1" | "t" | "true" => Some(true),
            "0" | "f" | "false" => Some(false),
            _ => None,
        }
    })
}

/// A duration. As in Go, `0` needs no unit.
pub(crate) fn duration(name: &str) -> Result<Option<Duration>, String> {
    parsed(name, "a duration such as 1m30s", |text| {
        let ns = gabion_rule::parse_duration_ns("", if text == "0" { "0s" } else { text });
        ns.ok().map(Duration::from_nanos)
    })
}

/// The host name or IP address in an environment variable.
pub(crate) fn host_name(variable: &str) -> Result<Option<ServerName<'static>>, String> {
    parsed(variable, "a host name", |name| {
        name.to_owned().try_into().ok()
    })
}

//! The YAML values `on` and `off`.
//!
//! Kubernetes, Helm and Envoy read YAML 1.1, in which these are booleans, and pass them on as
//! `true` and `false`. So in every adapter, a setting that takes `on` also takes `true`, and a
//! setting that takes `off` also takes `false`, with or without quotes. This applies only to
//! settings. The names and values that rules match are text, and are compared as written.
// defines: conf-1

/// Whether a value is `on` or `true`.
pub fn is_on(text: &str) -> bool {
    matches!(text, "on" | "true" | "True" | "TRUE")
}

/// Whether a value is `off` or `false`.
pub fn is_off(text: &str) -> bool {
    matches!(text, "off" | "false" | "False" | "FALSE")
}

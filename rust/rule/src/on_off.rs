//! The YAML values `on` and `off`.
//!
//! Kubernetes, Helm and Envoy read YAML 1.1, in which these are booleans, and pass them on as
//! `true` and `false`.

/// Whether a value is `on` or `true`.
// spec: conf-1
pub fn is_on(text: &str) -> bool {
    matches!(text, "on" | "true" | "True" | "TRUE")
}

/// Whether a value is `off` or `false`.
// spec: conf-1
pub fn is_off(text: &str) -> bool {
    matches!(text, "off" | "false" | "False" | "FALSE")
}

//! The setting that says how much of a rate-limit key appears in logs, metrics and admin pages.
//!
//! A key is made of a request's values, which can be credentials or personal data. The formatter of
//! keys hashes values if this setting says so, and the module `masking` hides credentials.

/// The values of `observe.values` and `gabion_observe_values`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Disclosure {
    /// Credentials are masked, except for a reader with the admin token.
    #[default]
    Masked,
    /// Logs and metrics mask nothing.
    Shown,
    /// Every value is hashed before it is stored.
    Hashed,
}

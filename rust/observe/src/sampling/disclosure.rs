//! The setting that says how much of a key, which can hold credentials or personal data, is shown.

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

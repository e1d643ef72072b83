//! The bodies of an application's calls.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::json::value::{Descriptors, Scalar};
use crate::protocol::Entry;

/// The body of `/check`.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Check {
    #[serde(default = "default_domain")]
    pub(super) domain: Cow<'static, str>,
    pub(super) attributes: AttributeSets,
    /// The only rules to apply.
    pub(super) rules: Option<Vec<String>>,
    #[serde(default = "one")]
    pub(super) cost: u64,
    /// Whether the caller promises to report the response's status.
    #[serde(default)]
    pub(super) will_report: bool,
    /// The longest wait in a queue.
    pub(super) timeout_ms: Option<u64>,
    /// False for a verdict that counts nothing, as for a call that may have been counted already.
    #[serde(default = "yes")]
    pub(super) counts: bool,
    /// The earlier checks of the same request.
    #[serde(default)]
    pub(super) after: Vec<Check>,
}

/// The body of `/finish`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Finish {
    /// The domain of the slot, if there is no `check`.
    #[serde(default = "default_domain")]
    pub(super) domain: Cow<'static, str>,
    /// The check that awaits the status.
    pub(super) check: Option<Check>,
    pub(super) slot: Option<String>,
    pub(super) status: Option<u16>,
    pub(super) cost: Option<u64>,
    /// The attributes of a price.
    #[serde(default)]
    pub(super) attributes: Attributes,
    /// False if the request was admitted, but never reached its handler.
    #[serde(default = "yes")]
    pub(super) served: bool,
}

/// The body of `/usage` and `/reset`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Key {
    #[serde(default = "default_domain")]
    pub(super) domain: Cow<'static, str>,
    pub(super) rule: String,
    pub(super) attributes: Attributes,
}

fn default_domain() -> Cow<'static, str> {
    "api".into()
}

fn one() -> u64 {
    1
}

fn yes() -> bool {
    true
}

/// An object of names and values. A value of null is left out.
#[derive(Clone, Default)]
pub(super) struct Attributes(pub(super) Vec<Entry>);

impl Attributes {
    /// Adds the `later` attributes, which replace those of the same names.
    pub(super) fn update(&mut self, later: &Attributes) {
        let is_replaced = |entry: &Entry| later.0.iter().any(|new| new.key == entry.key);
        self.0.retain(|entry| !is_replaced(entry));
        self.0.extend_from_slice(&later.0);
    }
}

/// One object of attributes, or a list of them.
#[derive(Clone)]
pub(super) struct AttributeSets(pub(super) Vec<Attributes>);

impl<'de> Deserialize<'de> for AttributeSets {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(SetsVisitor).map(AttributeSets)
    }
}

impl<'de> Deserialize<'de> for Attributes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut sets = from.deserialize_map(SetsVisitor)?;
        sets.pop()
            .ok_or_else(|| D::Error::missing_field("attributes"))
    }
}

struct SetsVisitor;

impl<'de> Visitor<'de> for SetsVisitor {
    type Value = Vec<Attributes>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"attributes, such as {"user": "ann"}"#)
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
        let mut entries = Vec::new();
        while let Some((key, Scalar(value))) = map.next_entry::<String, _>()? {
            if let Some(value) = value {
                let key = key.into();
                entries.push(Entry { key, value });
            }
        }
        Ok(vec![Attributes(entries)])
    }

    fn visit_seq<S: SeqAccess<'de>>(self, list: S) -> Result<Self::Value, S::Error> {
        let Descriptors(sets) = Descriptors(Vec::new()).visit_seq(list)?;
        Ok(sets)
    }
}

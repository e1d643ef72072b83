//! Reads and writes conditions, and lists of patterns or networks.
//!
//! Each item of a list is parsed as it is read, so that an error points at that item.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_saphyr::{FlowMap, FlowSeq};

use crate::attributes::notation::Subject;
use crate::attributes::{Glob, Networks};
use crate::condition::{Alternative, Clause, Test};
use crate::error::RuleError;
use crate::policy::values::{Entries, parsed};

const NEVER_MATCHES: &str = "the list is empty; it would never match";

/// Reads a single value, and converts its text with the function.
struct Item<F>(F);

impl<'d, T, F: Fn(&str) -> Result<T, RuleError>> DeserializeSeed<'d> for Item<F> {
    type Value = T;

    fn deserialize<D: Deserializer<'d>>(self, from: D) -> Result<T, D::Error> {
        parsed(from, self.0)
    }
}

/// Reads a single value or a list, and converts each text with the function.
struct Items<F>(F);

impl<'d, T, F: Fn(&str) -> Result<T, RuleError>> Visitor<'d> for Items<F> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
        Ok(vec![self.0(text).map_err(E::custom)?])
    }

    fn visit_seq<A: SeqAccess<'d>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(Item(&self.0))? {
            items.push(item);
        }
        Ok(items)
    }
}

/// Reads `charge.status`.
pub(super) fn statuses<'d, D: Deserializer<'d>>(from: D) -> Result<Vec<Glob>, D::Error> {
    from.deserialize_any(Items(|text: &str| {
        Glob::parse_for("status", Subject::Status, text)
    }))
}

/// The value of `trusted_proxies`, which may also name lookups.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(crate) struct TrustedProxies(pub(crate) Networks);

impl<'d> Deserialize<'d> for TrustedProxies {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        networks("trusted_proxies", from).map(TrustedProxies)
    }
}

// spec: attr-3
fn networks<'d, D: Deserializer<'d>>(setting: &'static str, from: D) -> Result<Networks, D::Error> {
    let entries = from.deserialize_any(Items(|text: &str| {
        parse_networks(setting, &[text]).map(|_| text.to_owned())
    }))?;
    parse_networks(setting, &entries).map_err(Error::custom)
}

fn parse_networks(
    setting: &'static str,
    entries: &[impl AsRef<str>],
) -> Result<Networks, RuleError> {
    Networks::parse(setting, entries).map_err(|mut errors| {
        let (_, first) = errors.swap_remove(0);
        first
    })
}

fn some_networks<'d, D: Deserializer<'d>>(from: D) -> Result<Networks, D::Error> {
    let networks = networks("networks", from)?;
    if networks.entries().is_empty() {
        return Err(Error::custom(NEVER_MATCHES));
    }
    Ok(networks)
}

/// A test of whether an address is in one of some networks.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Within {
    #[serde(deserialize_with = "some_networks")]
    networks: Networks,
}

/// Reads the test of one attribute: a pattern, a list of patterns, or `{networks: [...]}`. The
/// attribute decides which notations a pattern may use, such as `4xx` for a status.
struct TestOf(Subject);

impl TestOf {
    fn patterns(self) -> Items<impl Fn(&str) -> Result<Glob, RuleError>> {
        Items(move |text: &str| Glob::parse_for("pattern", self.0, text))
    }
}

impl<'d> DeserializeSeed<'d> for TestOf {
    type Value = Test;

    fn deserialize<D: Deserializer<'d>>(self, from: D) -> Result<Test, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'d> Visitor<'d> for TestOf {
    type Value = Test;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a pattern")
    }

    fn visit_unit<E: Error>(self) -> Result<Test, E> {
        Err(E::custom(
            "a pattern is expected; write \"\" for an absent attribute, \"*\" for any value",
        ))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Test, E> {
        self.patterns().visit_str(text).map(Test::Like)
    }

    fn visit_seq<A: SeqAccess<'d>>(self, list: A) -> Result<Test, A::Error> {
        let patterns = self.patterns().visit_seq(list)?;
        if patterns.is_empty() {
            return Err(Error::custom(NEVER_MATCHES));
        }
        Ok(Test::Like(patterns))
    }

    fn visit_map<A: MapAccess<'d>>(self, mapping: A) -> Result<Test, A::Error> {
        let within = Within::deserialize(MapAccessDeserializer::new(mapping))?;
        Ok(Test::Within(within.networks))
    }
}

// spec: pol-7
impl<'d> Deserialize<'d> for Alternative {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(AlternativeVisitor)
    }
}

struct AlternativeVisitor;

impl AlternativeVisitor {
    const EXPECTED: &str = "a mapping of attributes to patterns, like {path: \"/api/*\"}";
}

impl<'d> Visitor<'d> for AlternativeVisitor {
    type Value = Alternative;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::EXPECTED)
    }

    fn visit_map<A: MapAccess<'d>>(self, mut mapping: A) -> Result<Alternative, A::Error> {
        let mut clauses = Vec::new();
        while let Some(attribute) = mapping.next_key::<String>()? {
            let key = attribute.into_bytes();
            let test = mapping.next_value_seed(TestOf(Subject::of(&key)))?;
            clauses.push(Clause { key, test });
        }
        if clauses.is_empty() {
            let message = format!("expected {}, found an empty mapping", Self::EXPECTED);
            return Err(Error::custom(message));
        }
        Ok(Alternative { clauses })
    }
}

impl Serialize for Alternative {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut tests = Vec::new();
        for Clause { key, test } in &self.clauses {
            tests.push((String::from_utf8_lossy(key).into_owned(), test));
        }
        FlowMap(Entries(tests)).serialize(to)
    }
}

impl Serialize for Test {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Test::Like(patterns) => patterns.serialize(to),
            Test::Within(networks) => {
                let networks = networks.clone();
                Within { networks }.serialize(to)
            }
        }
    }
}

impl Serialize for Glob {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&String::from_utf8_lossy(&self.text()))
    }
}

impl Serialize for Networks {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        FlowSeq(self.entries()).serialize(to)
    }
}

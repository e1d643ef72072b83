//! Finds the names that a JSON object has twice.
//!
//! In a list such as `{"ann": "pro", "ann": "free"}` the names are keys, so a repeat deserves a
//! warning. A parsed `Value` keeps only the last member with a name, so this module walks the text
//! a second time, with a serde visitor that builds no values.

use std::collections::HashSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// The repeated names of all objects in a valid document.
pub(super) fn repeated_names(text: &[u8]) -> HashSet<String> {
    let mut names = HashSet::new();
    // The parser of the value reports any error.
    let _ = Search(&mut names).deserialize(&mut serde_json::Deserializer::from_slice(text));
    names
}

/// Visits a value and everything in it, and adds repeated names to the set. Scalars are ignored.
struct Search<'n>(&'n mut HashSet<String>);

impl<'de> DeserializeSeed<'de> for Search<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let mut seen = HashSet::<String>::new();
        while let Some(name) = members.next_key()? {
            self.0.extend(seen.replace(name));
            members.next_value_seed(Search(self.0))?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(Search(self.0))?.is_some() {}
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }
}

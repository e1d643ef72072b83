//! Opens a JSON value one level at a time.
//!
//! A parsed document takes about fifteen times the memory of its text. So a value stays a slice of
//! the text until something reads it, and an array's items are visited one by one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use serde_json::{Error, Result};

/// A value, with its name if it is a member of an object.
#[derive(Clone, Copy)]
pub(super) struct Node<'t> {
    pub(super) value: &'t RawValue,
    pub(super) name: Option<&'t str>,
    /// Whether its object has an earlier member of that name, which it replaces.
    pub(super) is_repeated: bool,
}

impl<'t> Node<'t> {
    pub(super) fn unnamed(value: &'t RawValue) -> Self {
        Node {
            value,
            name: None,
            is_repeated: false,
        }
    }

    pub(super) fn is_array(self) -> bool {
        self.value.get().starts_with('[')
    }

    pub(super) fn is_object(self) -> bool {
        self.value.get().starts_with('{')
    }

    /// Visits the items of an array or the members of an object.
    pub(super) fn each_child(self, visit: &mut dyn FnMut(Node<'_>) -> Result<()>) -> Result<()> {
        if self.is_array() {
            let mut items = Items { visit, error: None };
            let outcome = self.value.deserialize_seq(&mut items);
            items.error.map_or(outcome, Err)
        } else if self.is_object() {
            Object::deserialize(self.value)?
                .members()
                .try_for_each(visit)
        } else {
            Ok(())
        }
    }
}

/// The members of an object, sorted by name.
#[derive(Default)]
pub(super) struct Object<'t>(BTreeMap<Cow<'t, str>, (&'t RawValue, bool)>);

impl Object<'_> {
    pub(super) fn members(&self) -> impl Iterator<Item = Node<'_>> + Clone {
        self.0.iter().map(|(name, &(value, is_repeated))| Node {
            value,
            name: Some(name),
            is_repeated,
        })
    }
}

impl<'t> Deserialize<'t> for Object<'t> {
    fn deserialize<D: Deserializer<'t>>(from: D) -> std::result::Result<Self, D::Error> {
        from.deserialize_map(Object::default())
    }
}

/// A name that is copied only if it has escapes.
#[derive(Deserialize)]
struct Name<'t>(#[serde(borrow)] Cow<'t, str>);

impl<'t> Visitor<'t> for Object<'t> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'t>>(mut self, mut all: A) -> std::result::Result<Self, A::Error> {
        while let Some((Name(name), value)) = all.next_entry()? {
            self.0
                .entry(name)
                .and_modify(|earlier| *earlier = (value, true))
                .or_insert((value, false));
        }
        Ok(self)
    }
}

struct Items<'v> {
    visit: &'v mut dyn FnMut(Node<'_>) -> Result<()>,
    /// The error of `visit`, which the parser's own type of error cannot carry unchanged.
    error: Option<Error>,
}

impl<'t> Visitor<'t> for &mut Items<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> std::result::Result<(), A::Error> {
        while let Some(value) = items.next_element()? {
            if let Err(error) = (self.visit)(Node::unnamed(value)) {
                self.error = Some(error);
                return Err(A::Error::custom("an item was refused"));
            }
        }
        Ok(())
    }
}

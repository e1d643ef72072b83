//! The types through which rules read a request's attributes.
//!
//! Rules read raw and derived attributes through `Values`, so the same evaluation works for a whole
//! request and for the key-value entries of one descriptor.

use std::net::IpAddr;

use crate::normal_form::Readings;

/// The result of looking up an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found<'a> {
    /// Its value, never empty.
    Value(&'a [u8]),
    /// The request does not have the attribute.
    Absent,
    /// It could not be evaluated.
    Failed,
}

impl<'a> Found<'a> {
    /// Wraps a value, treating an empty one as absent.
    #[inline]
    pub fn of(value: &'a [u8]) -> Found<'a> {
        if value.is_empty() {
            Found::Absent
        } else {
            Found::Value(value)
        }
    }

    /// The value; `None` when it is absent or could not be evaluated.
    #[inline]
    pub fn value(self) -> Option<&'a [u8]> {
        match self {
            Found::Value(value) => Some(value),
            Found::Absent | Found::Failed => None,
        }
    }
}

/// A resolved attribute name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum AttributeRef {
    /// A raw attribute, by its index in [`super::SourceNames`].
    Source(u16),
    /// The raw attribute `path`, by its index there. Its value is in its normal form.
    Path(u16),
    /// A derived attribute, by its index in the configuration.
    Derived(u8),
}

impl AttributeRef {
    /// The raw attribute that has this name and index.
    pub fn raw(name: &[u8], source_index: u16) -> AttributeRef {
        if name == PATH {
            AttributeRef::Path(source_index)
        } else {
            AttributeRef::Source(source_index)
        }
    }
}

/// The name of the attribute that holds a request's path.
pub(crate) const PATH: &[u8] = b"path";

/// How the client has spelt a path.
#[derive(Clone, Copy, Debug)]
pub enum SentPath<'p> {
    /// The attribute's value is the path's only reading.
    AsValue,
    /// The path has only this reading, which nginx has since rewritten.
    Rewritten(&'p [u8]),
    /// Servers read it in different ways.
    Unusual(&'p Readings),
    /// The attribute's value is the text as it was sent, and has not been normalized.
    Unexamined,
}

/// The raw and derived attributes of one request.
pub trait Values {
    /// Looks up an attribute. Implementations may use its name or its precomputed reference.
    fn value(&self, name: &[u8], at: AttributeRef) -> Found<'_>;

    /// How the client has spelt the attribute `path`, which the request has.
    fn sent_path(&self, _at: AttributeRef) -> SentPath<'_> {
        SentPath::Unexamined
    }

    /// The address that a `client_address` has found, before it was cut to any prefix.
    fn whole_address(&self, _at: AttributeRef) -> Option<IpAddr> {
        None
    }

    /// Whether a lookup of networks was given the address of a trusted proxy.
    fn looks_up_proxy(&self, _at: AttributeRef) -> bool {
        false
    }
}

//! The types through which rules read a request's attributes.
//!
//! Rules read raw and derived attributes through `Values`, so the same evaluation works for a whole
//! request and for the key-value entries of one descriptor.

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
    /// A derived attribute, by its index in the configuration.
    Derived(u8),
}

/// The raw and derived attributes of one request.
pub trait Values {
    /// Looks up an attribute. Implementations may use its name or its precomputed reference.
    fn value(&self, name: &[u8], at: AttributeRef) -> Found<'_>;

    /// The standard spelling of a path or host, such as `/login` for `/%6cogin`; `None` if the
    /// value is spelt so already, or the attribute is neither.
    fn normal_form(&self, _name: &[u8], _at: AttributeRef) -> Option<&[u8]> {
        None
    }
}

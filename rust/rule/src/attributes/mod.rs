//! Request attributes: raw ones that the adapter supplies, and ones derived from them.
//!
//! A derived attribute is the client's address behind proxies, a captured part of another value, or
//! the result of a table lookup. All adapters share this code, so they derive the same values.
//! Cycles are rejected at load time, and deriving takes bounded time and does not allocate.
//!
//! The clauses cited as `spec: attr-N` are in `docs/spec/attributes.md`.

pub(crate) mod address;
mod bound;
mod client;
mod derived;
/// Unstable.
#[doc(hidden)]
pub mod given;
pub(crate) mod glob;
pub(crate) mod join;
pub(crate) mod list;
pub(crate) mod networks;
pub(crate) mod notation;
mod presets;
mod resolve;
pub(crate) mod scope;
pub(crate) mod value;

pub use bound::{BoundAttributes, SourceNames};
pub use derived::{Attribute, Attributes, Derivation, LookupTable};
pub use glob::Glob;
pub use networks::Networks;
pub use resolve::{Resolver, Source};
pub use value::{AttributeRef, Found};

#[cfg(test)]
mod tests;

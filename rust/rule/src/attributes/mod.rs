//! The attributes of a request. The adapter supplies the *raw* attributes, such as `path`, and a
//! policy computes *derived* attributes from them. All adapters share this code, so they derive the
//! same values.
//!
//! A derived attribute shadows a raw one of the same name. Its inputs may be raw or derived, and
//! may be declared in any order, but cycles are rejected. A configuration has at most 64 across all
//! its files, and two files may declare the same one identically.
//!
//! [`Attributes`] holds the declarations, [`BoundAttributes`] resolves their names when a policy
//! loads, and a [`Resolver`] computes the values of one request. Each value is computed lazily, at
//! most once, in bounded time and without allocating. An empty value is absent. If an input is
//! absent or cannot be evaluated, so is the result.
// defines: attr-1

pub(crate) mod address;
mod bound;
mod client;
mod derived;
pub mod given;
pub(crate) mod glob;
pub(crate) mod join;
pub(crate) mod list;
pub(crate) mod networks;
mod normalize;
pub(crate) mod notation;
mod path;
mod presets;
mod resolve;
pub(crate) mod scope;
pub(crate) mod value;

pub use bound::{BoundAttributes, SourceNames};
pub use derived::{Attribute, Attributes, Derivation, LookupTable};
pub use glob::Glob;
pub use networks::Networks;
pub use resolve::{Resolver, Source};
pub use value::{AttributeRef, Found, SentPath};

#[cfg(test)]
mod tests;

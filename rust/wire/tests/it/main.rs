//! The codec, through the crate's public API.

mod common;
mod corpus;
mod hostile;
mod keys;
mod roundtrip;
mod sizes;

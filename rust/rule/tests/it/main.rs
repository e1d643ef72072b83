//! Policies and matching, through the crate's public API.

mod many_rules;
mod patterns;
mod spellings;

//! Policies and matching, through the crate's public API.

mod client_keys;
mod common;
mod defaults;
mod many_rules;
mod normal_forms;
mod patterns;
mod spellings;

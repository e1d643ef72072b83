//! An Envoy dynamic module: an HTTP filter that limits requests inside Envoy's worker threads.
//!
//! The module runs a cluster member, so Envoy needs no rate limit service. The `gabion` crate makes
//! the decisions, and this crate translates between it and Envoy.

#![deny(unsafe_code)]

mod admin;
mod background;
mod body_buffer;
mod command_line;
mod config;
mod costs;
#[allow(unsafe_code)] // the C ABI
mod ffi;
mod log;
mod members;
mod response;
mod source;
mod stats;
mod stream;
mod token_usage;

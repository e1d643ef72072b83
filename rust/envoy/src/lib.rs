//! An Envoy dynamic module: an HTTP filter that limits requests inside Envoy's worker threads.
//!
//! Envoy loads this crate as a shared library. The library runs a member of a Gabion cluster, which
//! keeps its own counters and exchanges counts with other members, so Envoy needs no rate limit
//! service. The `gabion` crate makes the decisions, and this crate translates between it and Envoy.
//!
//! `ffi` has the hooks that Envoy calls, and wraps Envoy's callbacks. `config` reads the YAML of a
//! filter or a route, `members` starts and reloads the member that a filter uses, and `stream`
//! follows one request from its headers to its end.

#![deny(unsafe_code)]

mod admin;
mod background;
mod body_room;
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

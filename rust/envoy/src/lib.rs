//! An Envoy dynamic module: an HTTP filter that is a cluster member, and decides in the worker.
//!
//! `ffi` is the border with Envoy. `config` reads a filter's or route's YAML, `members` ties the
//! life of a member to that of its filters, and `stream` follows one request.

#![deny(unsafe_code)]

mod admin;
mod background;
mod body_room;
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

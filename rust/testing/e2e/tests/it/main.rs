//! Real Envoy and nginx in front of real members.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod changes;
mod clients;
mod drawn;
mod examples;
mod guides;
mod module;
mod operations;
mod overrides;
mod ports;
mod service;
mod whole;

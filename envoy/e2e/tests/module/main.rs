//! The Envoy module in a real Envoy.
#![allow(clippy::unwrap_used)] // helpers of tests

mod cluster;
mod configuration;
mod in_flight;
mod proxy;
mod recipes;
mod requests;
mod restarts;

//! Behaviour of the module in real nginx: each test starts its own, in a folder of its own, on
//! reserved ports. `tools/nginx-module test` builds what they need and runs them.
#![forbid(unsafe_code)]

use gabion_testkit::raw as http;

mod adapter;
mod common;
mod migrate;
mod operate;
mod reference;
mod start;
mod tasks;

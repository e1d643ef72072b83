//! Runs real members in network namespaces and injects faults between them.
//!
//! Each scenario builds a bridge, a namespace per member, a packet filter and optionally a relay,
//! and removes them when it ends. Every wait has a deadline. Traffic stays inside those namespaces:
//! [`net::Net::new`] refuses to run in the host's network.
#![forbid(unsafe_code)]
// Floats are used for reported figures, where the last bits do not matter.
#![allow(clippy::cast_precision_loss)]

pub mod checks;
mod client;
pub mod command;
pub mod error;
pub mod lab;
pub mod limits;
pub mod member;
pub mod net;
pub mod nginx;
pub mod relay;
pub mod scenarios;
pub mod storm;

pub use error::LabError;

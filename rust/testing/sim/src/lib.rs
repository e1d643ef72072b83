//! A deterministic simulator of a cluster, with virtual time, an unreliable network and invariant
//! checkers.
//!
//! Members run the production pipeline, table, pump, node and poll schedule. A *world* is one
//! simulated cluster. *True time* is its reference clock, which members' clocks may deviate from.
//! Checkers compare members' counts with the *truth*, a record of every admitted hit. A *plant* is
//! an injected bug that proves that a checker can fail. The same seed always gives the same trace.
//!
//! How to run it: `docs/dev/simulator.md`.
#![forbid(unsafe_code)]

mod adapter;
mod bound;
mod budget;
mod check;
pub mod clock;
pub mod config;
pub mod differential;
pub mod exact;
pub mod flock;
mod forms;
mod inflict;
pub mod internal;
pub mod live;
mod load;
pub mod mem;
pub mod member;
pub mod network;
pub mod orders;
pub mod record;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod shrink;
pub mod slots;
pub mod swarm;
pub mod trace;
pub mod truth;
mod watch;
mod world;
pub mod year;

pub use check::Violation;
pub use world::{Answer, Report, World, ms};

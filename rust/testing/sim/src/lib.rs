//! A deterministic simulator of a cluster, with virtual time, an unreliable network and invariant
//! checkers.
//!
//! Members run the production pipeline, table, pump, node and poll schedule. A *world* is one
//! simulated cluster. *True time* is its reference clock, which members' clocks may deviate from.
//! Checkers compare members' counts with the *truth*, a record of every admitted hit. A *plant* is
//! an injected bug that proves that a checker can fail. The same seed always gives the same trace.
//!
//! Sockets, concurrent workers and rule selection are not simulated. `docs/dev/simulator.md` says
//! how to run the simulator. For a scripted case, start from `tests/it/scenarios.rs`.
//!
//! # Checkers
//!
//! - `truth`, `early-denial`, `starve`, `converge`, `bounds` and `strict` check counts and denials,
//!   and `check.rs` describes them.
//! - `orders`: resets and flags agree once faults end.
//! - `bound`: the excess stays within the reported bound. This checker skips token buckets,
//!   weighted windows, forwarding, full tables, and the window after a restart, sleep or clock
//!   step.
//! - `wake`: a driver that its adapter wakes polls within 1 ms of urgent hits. The seed decides
//!   which members wake their driver for every urgent hit, as gabiond does, and which members only
//!   after an idle period, as nginx does.
//! - `budget`: traffic and memory stay within the budgets of `budget.rs`.
//! - `panic`: nothing panics, even on corrupt unsigned frames.
//! - `same-trace`: one seed in eight runs twice, with identical results.
//!
//! Each seed also runs a workload against `gabion-oracle`, an independent textbook limiter, which
//! looks for wrong denials, wrong remaining quota and excess above the bound (`--oracle`). And each
//! seed restarts members while they hold slots (`--in-flight`): no cost may be charged twice, or
//! lost without a crash.
#![forbid(unsafe_code)]

mod adapter;
mod bound;
mod budget;
mod check;
pub mod clock;
pub mod config;
pub mod control_commands;
mod deferral;
pub mod differential;
pub mod exact;
pub mod flock;
mod forms;
pub mod in_flight;
mod inflict;
pub mod live;
mod load;
pub mod mem;
pub mod member;
pub mod network;
pub mod queues;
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

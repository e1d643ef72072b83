//! Moves counts between the counter table and the gossip node.
//!
//! Each turn announces the local counts of dirty rows to the node, writes remote totals into the
//! table, and scrubs a slice of the table. Announced hits survive the eviction of their row as a
//! *base*, within a memory bound. An announced count never exceeds what this incarnation admitted,
//! and the work per turn is bounded.
//!
//! The crate does no I/O, so the driver and the simulator run the same code. See
//! `docs/spec/pump.md`.
#![forbid(unsafe_code)]

mod bases;
mod buckets;
mod counters;
pub mod limits;
mod pace;
mod pump;
mod replay;
mod rewind;
mod shares;

pub use counters::{Counters, Joined, LOCAL};
pub use limits::Tunables;
pub use pump::{Pump, PumpStats, Turn};

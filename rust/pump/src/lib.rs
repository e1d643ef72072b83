//! Moves counts between the counter table and the gossip node.
//!
//! Each *turn* of the driver's loop passes (*announces*) the local counts of changed rows to the
//! node, writes remote totals into the table, and scans (*scrubs*) a slice of the table for expired
//! rows and missed changes. Counts and totals are cumulative per key and epoch. Announced hits
//! survive the eviction of their row as a *base*, within a memory bound. An announced count never
//! exceeds what this incarnation (run of the member) has counted. Budgets bound the work per turn,
//! except for key resets and a change of incarnation.
//!
//! The crate does no I/O, so the driver and the simulator run the same code. See
//! `docs/spec/pump.md`.
#![forbid(unsafe_code)]

mod bases;
mod buckets;
mod counters;
mod courier;
mod denials;
mod grants;
pub mod internal;
pub mod limits;
mod phase;
mod pump;
mod rates;
mod replay;
mod rewind;
mod scrub;
mod shares;
mod slots;
mod timeline;

pub use counters::{Counters, Joined, LOCAL};
#[doc(hidden)]
pub use grants::{Command, Grants};
pub use limits::Tunables;
pub use pump::{Pump, PumpStats, Turn};
#[doc(hidden)]
pub use slots::{InFlight, Leases};

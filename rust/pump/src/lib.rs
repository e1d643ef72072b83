//! Moves counts between the counter table, which requests charge, and the gossip node, which
//! replicates the counts.
//!
//! Requests never talk to the node. The gossip thread (the *driver*) calls [`Pump::turn`] in a loop
//! instead. Each *turn* passes (*announces*) the local counts of changed rows to the node, writes
//! the peers' totals into the table, and scans (*scrubs*) a slice of the table for expired rows and
//! missed changes.
//!
//! Counts and totals are cumulative per key and epoch. Announced hits survive the eviction of their
//! row as a base, within a memory bound. An announced count never exceeds what this incarnation has
//! counted. Budgets bound the work per turn, except for key resets and a change of incarnation.
//!
//! The crate does no I/O, so the driver and the simulator run the same code. A key's *debt* is the
//! tokens of a token bucket that are spent and not yet refilled, in
//! [ticks](gabion_admit::GcraPlan). A *replay* computes it from all members' hits. The other terms
//! are those of [`gabion_node`] and [`gabion_table`].
#![forbid(unsafe_code)]

mod bases;
mod buckets;
mod counters;
mod courier;
mod denials;
mod grants;
mod limits;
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
pub use courier::{Fate, Lessor};
pub use grants::{Command, Grants};
pub use limits::Tunables;
pub use phase::{Connection, Phase, READY_WITHOUT_PEERS_NS, Readiness};
pub use pump::reload::Reload;
pub use pump::{Pump, PumpStats, Turn};
pub use slots::{InFlight, Leases};

//! The protocol machine: cells, links, emission, repair, cluster clock.
//!
//! I own replication: every count this member knows of itself and of others, what is published
//! when, the eras and flags that operators set, the links to peers and their acks, repair by
//! digests, and the offset of the cluster clock. I am sans-I/O: [`Node::handle`] takes what
//! happened, [`Node::poll_transmit`] gives frames, [`Node::poll_effect`] gives consequences,
//! [`Node::next_deadline`] says when to come back. Specified in `docs/spec/links.md`,
//! `docs/spec/repair.md`, `docs/spec/dissemination.md`, `docs/spec/time.md`,
//! `docs/spec/orders.md`.
//!
//! I promise: a count never exceeds what its origin published; counts converge once links heal;
//! everything is bounded, and what is dropped is counted under a stable name ([`NodeStats`]).
//!
//! I never read a clock, a socket or entropy, never decide a request, never know a table.
#![forbid(unsafe_code)]

mod api;
mod bound;
mod clock;
mod compaction;
mod context;
mod flows;
mod forwarding;
mod frame;
mod incarnation;
mod limiters;
pub mod limits;
mod membership;
mod memory;
mod node;
mod outbox;
mod registers;
mod repair;
mod replication;
mod resets;
mod retirement;
mod slot;
mod stalls;
mod stats;
mod store;
#[cfg(test)]
mod testing;

pub use api::{Config, Count, Effect, Input, LimiterSpec, Note, Now, PeerView};
pub use bound::{bound_at_rest_hits, share_hits, Bounds, RuleBound, REST_TURN_NS};
pub use incarnation::dated_incarnation;
pub use limits::{Fanout, Tunables};
pub use membership::differences::Differences;
pub use membership::standing::Standing;
pub use node::bases::Base;
pub use node::Node;
pub use registers::{OrderError, Reach};
pub use replication::catch_up::Progress;
pub use slot::{Record, Slot};
pub use stats::NodeStats;
pub use store::Refused;

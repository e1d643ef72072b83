//! Gabion's replication protocol, as a deterministic state machine without I/O.
//!
//! A [`Node`] holds every count that one member knows, its own and its peers'. It decides when to
//! publish them, maintains links to peers, repairs differences by comparing digests, replicates
//! resets and flags, and synchronises the cluster clock. It does not decide requests.
//!
//! The caller supplies time, datagrams and randomness. It passes events to [`Node::handle`], sends
//! the frames from [`Node::poll_transmit`], applies the results of [`Node::poll_effect`], and calls
//! again at [`Node::next_deadline`].
//!
//! A peer's copy of a count never exceeds what its origin published, and counts converge once links
//! heal. Memory is bounded, and [`NodeStats`] counts whatever is dropped. What members of different
//! releases must agree on is in `docs/spec`, with the encoding in `wire.md`.
//!
//! # Terms
//!
//! - An *origin* is one run of a member: its node id and incarnation.
//! - A *limiter* is a rule's set of counters, and an *epoch* is one of its time buckets.
//! - A *cell* holds every origin's count for one limiter, epoch and key. A *row* is one of those
//!   counts in transit.
//! - An *epoch group* holds the cells of one limiter and epoch, which expire together.
//! - A *link* is the state for one peer address. Its session is *proven* (verified) once the peer
//!   has echoed a nonce.
//! - A *register* is a replicated setting: a reset generation, a flag or a tombstone. A
//!   *tombstone* records a key reset, a retired origin, or a removed limiter whose counts are kept.
//! - To *publish* a row is to release it for sending. The *dirty log* lists this member's published
//!   rows in order, and each link sends from it.
//! - A *digest* is the row count and hash of one origin's counts in an epoch group. A *whole*
//!   digest covers all origins.
//! - An *archive* is one count per key that replaces the counts of retired (departed) origins.
//! - The *driver* is the loop that calls the node, and a *turn* is one pass of it. The *pump* moves
//!   counts between the node and the *table*, the counters that decide requests.
#![forbid(unsafe_code)]

mod api;
mod bound;
mod channel;
mod chore;
mod clock;
mod compaction;
mod context;
mod denials;
mod differences;
mod due;
mod flows;
mod forwarding;
mod frame;
mod incarnation;
mod interval;
mod key_limits;
mod limiters;
pub mod limits;
mod membership;
mod memory;
mod node;
mod outbox;
pub mod ownership;
mod registers;
mod renumbering;
mod repair;
mod replication;
mod resets;
mod retirement;
mod stalls;
mod stats;
mod store;
#[cfg(test)]
mod testing;

pub use api::{Config, Count, Effect, Input, LimiterSpec, Note, Now, PeerView};
pub use bound::{Bounds, RuleBound, bound_at_rest_hits};
pub use differences::Differences;
pub use incarnation::dated_incarnation;
pub use interval::{Interval, Record};
pub use limits::{Fanout, Tunables};
pub use membership::address::canonical;
pub use membership::allowlist::FormerPeer;
pub use node::Node;
pub use node::crashes::LAPSES;
pub use node::exports::{LOSS_MARK, STOPS, Source, SourceStanding};
pub use node::lifetime::SavedQuotas;
pub use node::parcels::{Arrival, CarriesSurveys, Peer, Respondent, SurveyArrival};
pub use node::reload::Settings;
pub use node::saved::Base;
pub use ownership::waiting::{Waiter, waiters};
pub use registers::{ControlError, NameSource, Reach};
pub use renumbering::Renumbering;
pub use replication::catch_up::Progress;
pub use replication::deferred::DEFERRAL_NS;
pub use replication::emit::share_hits;
pub use stats::NodeStats;
pub use store::Refused;

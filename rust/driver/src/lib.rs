//! Runs a member's pump and gossip node on a background thread, over a UDP socket.
//!
//! The node is the gossip state machine, and the pump moves counts between it and the counter
//! table. Neither does I/O, so the driver supplies the socket, timers, the cluster clock,
//! randomness and the state file. It survives socket errors and panics. Decisions do not wait for
//! its loop, since they share only the table, a few atomics and a wake-up signal with it.
//!
//! One iteration of the loop is a *turn*. The protocol's terms are defined in [`gabion_node`].
#![forbid(unsafe_code)]

mod address;
mod batch;
mod bell;
mod blueprint;
mod changes;
mod clock;
mod cluster;
mod commands;
mod discovery;
mod driver;
mod entropy;
mod error;
mod exact;
mod exports;
mod health;
pub mod limits;
mod lookups;
mod memory;
mod monitor;
mod port;
mod replace;
mod resets;
mod shared;
mod snapshots;
mod socket;
mod state;
mod stats;
mod status;
mod survey;
#[cfg(test)]
mod tests;
mod turn;
mod view;
mod wake;

pub use bell::Bell;
pub use blueprint::DriverConfig;
pub use clock::{ClusterClock, monotonic_now};
pub use cluster::{ClusterId, node_id_from_seed};
pub use commands::{ControlConfig, ControlError, Registers};
pub use driver::{DriverHandle, spawn, spawn_persistent};
pub use entropy::{new_incarnation, random_incarnation, random_node_id};
pub use error::{ClusterIdError, DriverError};
pub use exact::ExactLink;
pub use exports::{Billing, Circumstances, KnownKeys, StateLoss};
pub use memory::{memory_bound, size_tunables};
pub use monitor::{Hosting, Terms};
pub use replace::{Next, Replacer};
pub use resets::ResetListener;
pub use state::store::{companions, create_directory, with_suffix};
pub use state::{
    KeySecret, LEASES_INFIX, Persistence, StateFault, StateFile, StateMetric, StateStatus,
    StatusWords,
};
pub use stats::{DriverSnapshot, DriverStats, RuleName, RuleNames};
pub use status::{
    Departure, DiscoveryStatus, ExportStatus, FormerKeys, GossipStatus, Lag, LookupDifference,
    NamedCounts, PeerBehind, PeerStatus, RuleDifference, UnknownRule, read_leniently,
};
pub use survey::{Gap, Reporter, Responder, Survey};
pub use view::{bound_json, unpacked};
pub use wake::HitWaker;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use gabion_node::internal::NameSource;

pub use crate::bell::Bell;
pub use crate::exports::{Billing, Circumstances, KnownKeys, StateLoss};
pub use crate::monitor::{Hosting, Terms};
pub use crate::resets::ResetListener;
pub use crate::state::LEASES_INFIX;
pub use crate::state::store::{companions, create_directory, with_suffix};
pub use crate::status::{
    Departure, DiscoveryStatus, ExportStatus, FormerKeys, GossipStatus, Lag, LookupDifference,
    NamedCounts, PeerBehind, PeerStatus, RuleDifference, UnknownRule, read_leniently,
};
pub use crate::survey::{Gap, Reporter, Responder, Survey};

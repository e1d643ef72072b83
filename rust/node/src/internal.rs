//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::node::parcels::{Arrival, Parcels, Peer};
pub use crate::ownership::attempts::Attempts;

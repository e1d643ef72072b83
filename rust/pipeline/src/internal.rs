//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub mod activity;
pub mod caller;
pub mod clients;
pub mod idle;
pub mod leases;
pub mod lifecycle;
pub mod prices;
pub mod run;
pub mod thresholds;

pub use crate::own_limit::standing_of;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

mod deferral;
pub mod in_flight;
pub mod queues;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub mod period;
pub mod queue;

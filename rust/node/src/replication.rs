//! Replication: when own counts are published, the log that links send from, and snapshots.

pub(crate) mod catch_up;
pub(crate) mod emit;
pub(crate) mod log;
mod marks;
pub(crate) mod passed;
pub(crate) mod snapshot;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::bell::{Bell, Listens};
pub use crate::exact::Instructs;
pub use crate::lookups::Compares;
pub use crate::monitor::{Hosting, Monitored, Terms};
pub use crate::replace::Switches;
pub use crate::survey::{Gap, Reporter, Survey, Surveys};

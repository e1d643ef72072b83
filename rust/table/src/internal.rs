//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::census::Census;
pub use crate::denied::key_limits::{KeyLimits, BYTES_WITH_LIMITS};
pub use crate::denied::manual::{manual_of, ManualKeys};
pub use crate::denied::totals::Totals;
pub use crate::in_flight::export::Holders;
pub use crate::in_flight::overflow::Overflow;
pub use crate::in_flight::watch::Watch;
pub use crate::raw::mapped::map_file;

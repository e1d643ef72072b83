//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::denied::key_limits::BYTES_WITH_LIMITS;
pub use crate::denied::manual::manual_of;
pub use crate::losses::Loss;
pub use crate::raw::mapped::map_file;

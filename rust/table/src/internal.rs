//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::denied::clients::{BYTES_WITH_CLIENTS, Hold};
pub use crate::denied::manual::manual_of;
pub use crate::losses::Loss;
pub use crate::raw::heap;
pub use crate::raw::mapped::map_file;

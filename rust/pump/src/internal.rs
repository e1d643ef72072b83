//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::courier::{Fate, Lessor};
pub use crate::grants::Instruction;
pub use crate::phase::{Connection, Phase, READY_AT_LAST_NS, READY_WITHOUT_PEERS_NS, Readiness};
pub use crate::pump::reload::Reload;

//! Records that the local counts belong to a new incarnation, the identity under which a member
//! replicates its counts.
//!
//! Peers retire an incarnation that seems to have left for good, so a member that was in fact still
//! running must take a new one. It is stored in the table's header, because the table can outlive
//! the driver, as in an nginx reload. spec: rep-25

use crate::Table;
use crate::layout::{AT_INCARNATION, AT_RENEWED};
use crate::mem::Mem;

/// The latest change of a member's incarnation; all zero when there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Renewal {
    /// Cluster time of the change.
    pub at_ns: u64,
    /// The new incarnation.
    pub incarnation: u64,
}

impl<M: Mem> Table<M> {
    /// What [`Table::set_renewal`] recorded, here or in the table that this one inherited from.
    pub fn renewal(&self) -> Renewal {
        Renewal {
            incarnation: self.mem.load(AT_INCARNATION),
            at_ns: self.mem.load(AT_RENEWED),
        }
    }

    /// Records a change of incarnation. The driver calls it once no row holds local counts of the
    /// previous incarnation.
    pub fn set_renewal(&self, renewal: Renewal) {
        self.mem.swap(AT_RENEWED, renewal.at_ns);
        self.mem.swap(AT_INCARNATION, renewal.incarnation);
    }
}

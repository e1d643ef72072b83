//! Stores a member's new incarnation, which it must take if peers have retired the old one. It is
//! in the header, because the table can outlive the driver, as in an nginx reload. spec: rep-25

use crate::Table;
use crate::layout::{AT_INCARNATION, AT_RENEWED};
use crate::mem::Mem;
use gabion_rule::ClusterTime;

/// The latest change of a member's incarnation; all zero when there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Renewal {
    /// The time of the change.
    pub at: ClusterTime,
    /// The new incarnation.
    pub incarnation: u64,
}

impl<M: Mem> Table<M> {
    /// What [`Table::set_renewal`] recorded, here or in the table that this one inherited from.
    pub fn renewal(&self) -> Renewal {
        Renewal {
            incarnation: self.mem.load(AT_INCARNATION),
            at: ClusterTime::from_nanos(self.mem.load(AT_RENEWED)),
        }
    }

    /// Records a change of incarnation. The driver calls it once no row holds local counts of the
    /// previous incarnation.
    pub fn set_renewal(&self, renewal: Renewal) {
        self.mem.swap(AT_RENEWED, renewal.at.as_nanos());
        self.mem.swap(AT_INCARNATION, renewal.incarnation);
    }
}

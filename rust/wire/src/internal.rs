//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::envelope::{Envelope, Piece};
pub use crate::former::{read_former, write_former, FormerKey};
pub use crate::lookups::{read_lookups, write_lookups, LookupDigest};
pub use crate::manual::{read_manual, ManualBytes, ManualEntry};
pub use crate::names::{read_names, write_names};
pub use crate::parcels::{read_parcels, write_parcels, Answer, Parcel, Release};
pub use crate::status::LeaseRole;
pub use crate::status::{
    RELEASE, RELEASE_WITH_CLIENTS, RELEASE_WITH_DETOURS, RELEASE_WITH_NAMES, RELEASE_WITH_PERIODS,
    RELEASE_WITH_TENANTS,
};
pub use crate::survey::{BusyKey, Question, Surveying};

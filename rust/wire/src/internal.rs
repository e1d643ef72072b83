//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::envelope::{Envelope, Piece};
pub use crate::former::{FormerKey, read_former, write_former};
pub use crate::lookups::{LookupDigest, read_lookups, write_lookups};
pub use crate::manual::{ManualBytes, ManualEntry, read_manual};
pub use crate::names::{read_names, write_names};
pub use crate::parcels::{Answer, Parcel, Release, read_parcels, write_parcels};
pub use crate::status::LeaseRole;
pub use crate::status::{
    RELEASE, RELEASE_WITH_ALLOWLIST, RELEASE_WITH_CLIENTS, RELEASE_WITH_DETOURS,
    RELEASE_WITH_NAMES, RELEASE_WITH_PERIODS, RELEASE_WITH_TENANTS,
};
pub use crate::survey::{BusyKey, Question, Surveying};

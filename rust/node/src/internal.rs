//! Items that only Gabion's own crates use. They are unstable: any release may change them.
//!
//! The modules that define these items are private. Re-exporting them here, and not at the crate's
//! root, keeps them apart from the public API that releases must preserve.

pub use crate::membership::address::canonical;
pub use crate::node::crashes::LAPSES;
pub use crate::node::exports::{LOSS_MARK, STOPS, Source, Standing};
pub use crate::node::lifetime::SavedQuotas;
pub use crate::node::parcels::{Arrival, CarriesSurveys, Peer, Respondent, SurveyArrival};
pub use crate::node::reload::Settings;
pub use crate::ownership::waiting::{Waiter, has_unfair_peer, waiters};
pub use crate::registers::NameSource;
pub use crate::renumbering::Renumbering;
pub use crate::replication::deferred::DEFERRAL_NS;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::node::corrections::Corrections;
pub use crate::node::lookups::Lookups;
pub use crate::node::manual::ManualOrders;
pub use crate::node::parcels::{Arrival, Parcels, Peer};
pub use crate::node::reload::{Reloads, Settings};
pub use crate::node::rests::Rests;
pub use crate::node::surveys::{CarriesSurveys, Respondent, SurveyArrival};
pub use crate::ownership::attempts::Attempts;
pub use crate::ownership::reload::Reloads as OwnershipReloads;
pub use crate::ownership::waiting::{waiters, Waiter, Waiting};
pub use crate::renumbering::Renumbering;

//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::membership::address::canonical;
pub use crate::node::exports::{LOSS_MARK, Source, Standing};
pub use crate::node::parcels::{Arrival, Peer};
pub use crate::node::reload::Settings;
pub use crate::node::stops::STOPS;
pub use crate::node::surveys::{CarriesSurveys, Respondent, SurveyArrival};
pub use crate::ownership::waiting::{Waiter, has_unfair_peer, waiters};
pub use crate::registers::NameSource;
pub use crate::renumbering::Renumbering;
pub use crate::replication::deferred::DEFERRAL_NS;

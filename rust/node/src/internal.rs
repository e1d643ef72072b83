//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub use crate::membership::address::canonical;
pub use crate::node::exports::{LOSS_MARK, STOPS, Source, Standing};
pub use crate::node::parcels::{Arrival, CarriesSurveys, Peer, Respondent, SurveyArrival};
pub use crate::node::reload::Settings;
pub use crate::ownership::waiting::{Waiter, has_unfair_peer, waiters};
pub use crate::registers::NameSource;
pub use crate::renumbering::Renumbering;
pub use crate::replication::deferred::DEFERRAL_NS;

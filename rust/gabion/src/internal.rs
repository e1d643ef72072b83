//! Items that only Gabion's own crates use. They are unstable: any release may change them.

pub mod admin;
pub mod billing;
pub mod cost;
pub mod deferrable;
pub mod events;
pub mod explain;
pub mod heap;
pub mod history;
pub mod http;
pub mod lookups;
pub mod masking;
pub mod member;
pub mod overrides;
pub mod survey;
pub mod unmatched;
pub mod usage_csv;
pub mod watch;
pub mod zero_hits;

#[cfg(feature = "exact")]
pub use crate::exact::parked::{acquire, with_margin};
pub use crate::in_flight::flight::Flight;
#[cfg(feature = "exact")]
pub use crate::limiter::proxy::footprint::Footprint;
pub use crate::queues::names as queue_names;
pub use crate::runtime::changes::losses as reload_losses;

/// The text of each `rules_file`, by path.
pub type RuleFiles = std::collections::BTreeMap<std::path::PathBuf, Vec<u8>>;

//! A member's settings, as serde structs that every adapter fills.
//!
//! gabiond and the Envoy module deserialize them from YAML. Environment variables and nginx's
//! directives are first inserted into such a tree by [`overlay`], so a setting has the same syntax,
//! range and default everywhere.

mod discovery;
mod gossip;
mod headers;
mod member;
pub mod overlay;
mod rules_file;
mod startup;
mod storage;
pub mod values;

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use discovery::Discovery;
pub use gossip::{Gossip, GossipConfig};
pub use headers::{ResponseHeaders, When, not_one_of};
pub(crate) use member::rule_needing_ordinal;
pub use member::{ExactTimeout, MemberConfig, RuntimeConfig, Seeds, SettingNames};
pub use rules_file::policy;
#[cfg(feature = "exact")]
pub(crate) use rules_file::{is_same_flag, policy_with};
pub use startup::StartupSettings;
#[cfg(feature = "exact")]
pub(crate) use startup::is_of_gossip;
pub use storage::{StorageConfig, TABLE_BYTES_DEFAULT, check_counter_secret, default_state_file};

/// The text of each `rules_file`, by path.
pub type RuleFiles = BTreeMap<PathBuf, Vec<u8>>;

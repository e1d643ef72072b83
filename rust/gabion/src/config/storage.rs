//! The section `storage`: the memory for counts, and the file that keeps them over a restart.

use std::path::{Path, PathBuf};

use gabion_driver::StateFile;
use gabion_node::limits::MAX_PEERS;
use gabion_rule::on_off::is_off;
use gabion_support::state_directory;
use serde::Deserialize;

use super::Gossip;
use super::values::{size, time};

/// The default of `storage.table_bytes`.
pub const TABLE_BYTES_DEFAULT: u64 = 64 << 20;
const INTERVAL_MIN: u64 = *StateFile::INTERVALS_NS.start();
const INTERVAL_MAX: u64 = *StateFile::INTERVALS_NS.end();

/// The keys of `storage` that every adapter has.
#[derive(Clone, Debug, Deserialize)]
#[serde(default)]
pub struct StorageConfig {
    /// The memory of the counter table. nginx has its zones instead.
    #[serde(deserialize_with = "size::<{ 64 << 10 }, { 1 << 40 }, _, _>")]
    pub table_bytes: u64,
    state_file: StatePath,
    #[serde(deserialize_with = "time::<INTERVAL_MIN, INTERVAL_MAX, _, _>")]
    state_interval: Option<u64>,
    /// The most counts (one key in one time bucket) that gossip tracks. By default it follows from
    /// the table's size.
    #[serde(deserialize_with = "size::<1_024, { 1 << 31 }, _, _>")]
    pub max_cells: Option<u32>,
    #[serde(deserialize_with = "size::<0, { u32::MAX as u64 }, _, _>")]
    peer_capacity: usize,
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self {
            table_bytes: TABLE_BYTES_DEFAULT,
            state_file: StatePath::Default,
            state_interval: None,
            max_cells: None,
            peer_capacity: 0,
        }
    }
}

impl StorageConfig {
    /// The state file; `None` if it is `off`. A relative path starts at `base`.
    pub fn state_file(&self, base: &Path, default: Option<&StateFile>) -> Option<StateFile> {
        let file = match &self.state_file {
            StatePath::Default => default?.clone(),
            StatePath::Off => return None,
            StatePath::File(path) => StateFile::new(base.join(path), None),
        };
        Some(file.with_interval(self.state_interval))
    }

    /// Whether `state_interval` is set although `state_file` is `off`.
    pub fn has_unused_interval(&self) -> bool {
        self.state_interval.is_some() && matches!(self.state_file, StatePath::Off)
    }

    /// The most Kubernetes endpoints that become peers. Other limiters write 0 for "no limit", so 0
    /// keeps the default.
    pub fn peers_max(&self) -> Option<usize> {
        (self.peer_capacity > 0).then_some(self.peer_capacity.min(MAX_PEERS))
    }

    /// What to say about a `peer_capacity` that [`StorageConfig::peers_max`] lowers.
    pub fn peer_capacity_notice(&self) -> Option<String> {
        (self.peer_capacity > MAX_PEERS)
            .then(|| format!("above the maximum of {MAX_PEERS} peers; {MAX_PEERS} is used"))
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "String")]
enum StatePath {
    Default,
    Off,
    File(PathBuf),
}

impl TryFrom<String> for StatePath {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.is_empty() || text.ends_with('/') {
            Err("expected a file such as /var/lib/gabion/state, or off")
        } else if is_off(&text) {
            Ok(Self::Off)
        } else {
            Ok(Self::File(text.into()))
        }
    }
}

/// The state file of a member of `program` whose configuration names none. It is named after the
/// paths of that configuration, and after a `name` if one process can have several members.
pub fn default_state_file(program: &str, name: &str, sources: &[&Path]) -> StateFile {
    let mut identity = name.to_owned();
    for source in sources {
        // Symbolic links stay as they are, since Kubernetes points them elsewhere at each update.
        let source = std::path::absolute(source).unwrap_or_else(|_| source.into());
        identity.push('\0');
        identity.push_str(&source.to_string_lossy());
    }
    StateFile::by_default(&state_directory::path(), program, &identity)
}

/// Checks that a member with these settings can use the quotas in its state file.
///
/// # Errors
/// The file has quotas under another counter secret. The text says what to do.
pub fn check_counter_secret(
    gossip: Option<&Gossip>,
    file: Option<&StateFile>,
) -> Result<(), String> {
    let Some(file) = file else {
        return Ok(());
    };
    let shared = gossip.map(|gossip| crate::cluster::hasher(&gossip.cluster, gossip.key_secret));
    file.check_secret(shared.as_ref(), "gossip.key_secret_file")
}

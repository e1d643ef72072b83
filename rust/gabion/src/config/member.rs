//! Reads the storage settings of gabiond and the Envoy module, and detects changed settings that
//! need a restart.
//!
//! `Storage` has the size of the counter table, and the file in which counts are saved.
//!
//! A reload cannot apply some settings, such as the gossip address. A running process keeps the
//! `StartupSettings` that it started with. At each reload it compares them with those of the new
//! configuration, so that it can tell the operator which changes are waiting for a restart.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::Path;

use gabion_driver::StateFile;
use gabion_rule::policy::MapReader;

use crate::config::{self, Gossip, TABLE_BYTES, TABLE_BYTES_DEFAULT};
use crate::settings::Tuning;

/// The section `storage`.
pub struct Storage {
    /// The memory of the counter table.
    pub table_bytes: u64,
    /// Where counts are saved.
    pub state_file: Option<StateFile>,
    /// The limits on gossip's memory that this section sets, such as `max_cells`.
    pub tuning: Tuning,
}

impl Storage {
    /// Reads the section from a document. A relative path starts at `base`. `read_adapter_keys`
    /// reads the keys of this section that only the calling program has. Warnings are added to
    /// `notices`.
    pub fn read(
        document: &mut MapReader<'_, '_>,
        base: &Path,
        default_state_file: Option<StateFile>,
        notices: &mut Vec<String>,
        read_adapter_keys: impl FnOnce(&mut MapReader<'_, '_>, &mut Vec<String>),
    ) -> Storage {
        let mut storage = Storage {
            table_bytes: TABLE_BYTES_DEFAULT,
            state_file: default_state_file,
            tuning: Tuning::default(),
        };
        if let Some(mut map) = document.map("storage") {
            let table_bytes = map.size_bytes("table_bytes", TABLE_BYTES);
            storage.table_bytes = table_bytes.unwrap_or(TABLE_BYTES_DEFAULT);
            read_adapter_keys(&mut map, notices);
            storage.state_file = config::state_file(&mut map, base, storage.state_file, notices);
            storage.tuning = config::tuning(&mut map, "storage.", notices);
            map.finish();
        }
        storage
    }
}

/// The name of each setting that takes effect only at start-up, with a hash of its value.
#[derive(Clone, Debug, Default)]
pub struct StartupSettings(Vec<(&'static str, u64)>);

impl StartupSettings {
    /// The start-up settings that every member has.
    pub fn new(gossip: Option<&Gossip>, file: Option<&StateFile>) -> Self {
        let cluster = gossip.map(|gossip| format!("{:?}", gossip.cluster));
        let key_secret = gossip.map(|gossip| gossip.key_secret);
        let self_addr = gossip.map(|gossip| gossip.discovery.self_addr);
        // A default path follows the configuration's, which differs in `gabiond check --diff`.
        let path = file.map(|file| (!file.is_default()).then_some(&file.path));
        StartupSettings::default()
            .with("storage.state_file", path)
            .with("storage.state_interval", file.map(|file| file.interval))
            .with("gossip", gossip.is_some())
            .with("gossip.bind", gossip.map(|gossip| gossip.bind))
            .with("gossip.cluster_id", cluster)
            .with("gossip.key_secret_file", key_secret)
            .with("discovery.self_addr", self_addr)
    }

    /// Adds a setting. Only a hash of its value is kept, so the value can be a secret.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Hash) -> Self {
        let mut hash = DefaultHasher::new();
        value.hash(&mut hash);
        self.0.push((name, hash.finish()));
        self
    }

    /// The names of the settings that differ. Both lists must have been built in the same order,
    /// since they are compared by position.
    pub fn differences(&self, other: &Self) -> Vec<&'static str> {
        let pairs = self.0.iter().zip(&other.0);
        let changed = pairs.filter(|(was, is)| was != is);
        let mut names: Vec<_> = changed.map(|((name, _), _)| *name).collect();
        if names.contains(&"gossip") {
            // Turning gossip on or off changes all of its settings; report only that.
            names.retain(|name| *name == "gossip" || !is_of_gossip(name));
        }
        names
    }
}

/// Whether a start-up setting belongs to gossip.
pub(crate) fn is_of_gossip(name: &str) -> bool {
    name.starts_with("gossip") || name.starts_with("discovery.")
}

//! Detects changed settings that need a restart.
//!
//! A reload cannot apply some settings, such as the gossip address. A running process compares the
//! settings that it started with to those of each new configuration, so that it can tell the
//! operator which changes are waiting.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use gabion_driver::StateFile;

use super::Gossip;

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

//! `storage.state_file` and `storage.state_interval`.
//!
//! They are kept outside [`Config`], which callers build as a literal and so cannot gain a field.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use gabion::driver::{ClusterId, StateFile};
use gabion::rule::policy::MapReader;

use super::{Config, Discovery, Gossip};

#[derive(Clone, Debug, Default)]
pub(crate) struct StateSettings {
    pub(crate) file: Option<StateFile>,
    /// Gossip is not configured, and `Config::gossip` only describes the file's driver.
    pub(crate) standalone: bool,
}

/// A configuration with its state file.
#[derive(Debug)]
pub struct FullConfig {
    pub(crate) config: Config,
    pub(crate) state: StateSettings,
}

impl From<Config> for FullConfig {
    fn from(config: Config) -> Self {
        Self {
            config,
            state: StateSettings::default(),
        }
    }
}

impl FullConfig {
    pub(crate) fn without_state(self) -> Config {
        let Self { mut config, state } = self;
        config.gossip.take_if(|_| state.standalone);
        if state.file.is_some() {
            let notice = "storage.state_file is ignored; use FullConfig and Member::start_full";
            config.notices.push(notice.to_owned());
        }
        config
    }
}

/// Reads both settings. A relative path starts at `base`, the configuration's directory.
pub(super) fn read(
    storage: &mut MapReader<'_, '_>,
    base: &Path,
    notices: &mut Vec<String>,
) -> Option<StateFile> {
    let interval_ns = storage.duration_ns("state_interval", StateFile::INTERVALS_NS);
    let Some(path) = storage.text("state_file") else {
        if interval_ns.is_some() {
            notices.push("storage.state_interval has no effect without state_file".to_owned());
        }
        return None;
    };
    if path.is_empty() || path.ends_with('/') {
        storage.problem(
            "state_file",
            "expected a file such as /var/lib/gabion/state, or off",
        );
    }
    let file = (path != "off").then(|| StateFile::new(base.join(path), interval_ns));
    file.inspect(|file| notices.extend(file.warning()))
}

/// Settings for a driver that has no peers and binds no socket.
pub(super) fn standalone_driver() -> Gossip {
    Gossip {
        bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        cluster: ClusterId::from_hash(0),
        keys: None,
        key_secret: None,
        tunables: gabion::node::Tunables::default(),
        error_budget_ppm: None,
        discovery: Discovery::default(),
    }
}

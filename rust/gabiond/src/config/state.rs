//! `storage.state_file`, `storage.state_interval`, the timeout of exact rules and forward auth.
//!
//! They are kept outside [`Config`], which callers build as a literal and so cannot gain a field.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gabion::driver::{ClusterId, StateFile};
use gabion::exact::Timeout;
use gabion::internal::masking::Disclosure;

use super::{Config, Discovery, ForwardAuth, Gossip};

/// On a LAN, this lets a request that lapses be answered within Envoy's default timeout of 20 ms.
pub(super) const EXACT_TIMEOUT_MIN_NS: u64 = 15_000_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct StateSettings {
    pub(crate) file: Option<StateFile>,
    /// Gossip is not configured, and `Config::gossip` only describes the file's driver.
    pub(crate) standalone: bool,
    /// `observe.values`, of which `Config` holds only whether values are hashed.
    pub(crate) disclosure: Disclosure,
    /// `None` unless it is set.
    pub(super) exact_timeout: Option<Timeout>,
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
}

impl StateSettings {
    pub(crate) fn exact_timeout(&self) -> Timeout {
        let default = Timeout::new(EXACT_TIMEOUT_MIN_NS, Timeout::default().max_ns);
        self.exact_timeout.unwrap_or(default)
    }
}

/// A configuration with its state file, the timeout of exact rules and forward auth.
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
        if state.standalone {
            config.gossip = None;
        }
        if state.file.is_some() {
            config.notices.push(ignored("storage.state_file"));
        }
        if state.exact_timeout.is_some() {
            config.notices.push(ignored("the exact timeout"));
        }
        if state.forward_auth.is_some() {
            let notice = "forward_auth is ignored; only the gabiond program serves it";
            config.notices.push(notice.to_owned());
        }
        config
    }
}

fn ignored(what: &str) -> String {
    format!("{what} is ignored; use FullConfig and Member::start_full")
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

//! The settings that came after [`Config`] was released: the state file, the timeout of exact
//! rules, the masking of values and forward auth.
//!
//! Callers build a `Config` as a literal, so it cannot gain a field. [`FullConfig`] pairs it with
//! these settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use gabion::exact::Timeout;
use gabion_driver::{ClusterId, StateFile};
use gabion_observe::masking::Disclosure;

use super::{Config, Discovery, ForwardAuth, Gossip};

/// The default of the shortest wait for the owner of an exact key, which is the one member that
/// decides the key. On a LAN, a request whose owner is silent can then be decided locally within
/// Envoy's default timeout of 20 ms.
pub(super) const EXACT_TIMEOUT_MIN_NS: u64 = 15_000_000;

/// The settings that a `FullConfig` adds to its `Config`.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateSettings {
    /// The file in which counters survive a restart.
    pub(crate) file: Option<StateFile>,
    /// Gossip is not configured, and `Config::gossip` only describes the *driver*, the gossip
    /// thread, which also saves the state file.
    pub(crate) standalone: bool,
    /// `observe.values`, of which `Config` holds only whether values are hashed.
    pub(crate) disclosure: Disclosure,
    /// The range of the wait for a key's owner, under a rule with `pace: exact`; `None` unless it
    /// is set.
    pub(super) exact_timeout: Option<Timeout>,
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
    /// No traces are sent, even if an `OTEL_*` variable names a collector. Only the demo sets it.
    pub(crate) never_traces: bool,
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
    /// Checks that it would not start the quotas in its state file again.
    pub(crate) fn check_counter_secret(&self) -> Result<(), String> {
        let gossip = if self.state.standalone {
            None
        } else {
            self.config.gossip.as_ref()
        };
        gabion::config::check_counter_secret(gossip, self.state.file.as_ref())
    }

    /// Reduces this to a [`Config`], with a notice for the settings that are lost.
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

/// Settings for a gossip thread that only saves the state file. It has no peers and binds no
/// socket.
pub(super) fn standalone_driver() -> Gossip {
    Gossip {
        bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        cluster: ClusterId::from_hash(0),
        keys: None,
        key_secret: None,
        tunables: gabion_node::Tunables::default(),
        error_budget_ppm: None,
        discovery: Discovery::default(),
    }
}

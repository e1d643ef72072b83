//! Starts a cluster member: peer discovery and the gossip thread.
//!
//! A [`Cluster`] is what the operator configures, and a [`Host`] is what the process supplies. The
//! runtime starts a member with its limiter, and nginx starts a member in the worker that runs
//! gossip.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gabion_admin::control::Registry;
use gabion_discovery::{
    DnsPeers, FilePeers, ListedPeers, MergedPeers, PeerAddress, PeerDiscovery, PeerSet,
};
use gabion_driver::{
    ClusterClock, ClusterId, ControlConfig, DriverConfig, DriverError, DriverHandle, KeySecret,
    Persistence, Replacer, StateFile, new_incarnation, node_id_from_seed, random_node_id,
};
use gabion_node::{FormerPeer, Tunables};
use gabion_pump::Counters;
use gabion_rule::KeyHasher;
use gabion_support::files;
use gabion_wire::KeyRing;

use crate::specs::TableSpecs;

/// The address of a driver without a cluster, which only keeps a state file, queues or requests in
/// flight. It is never bound.
pub const STANDALONE: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The default cluster id.
pub(crate) fn default_id() -> ClusterId {
    ClusterId::parse("gabion").unwrap_or_else(|_| ClusterId::from_hash(0))
}

/// The hasher that turns a request's values into counter keys. All members of a cluster must use
/// the same hasher, or their counts for one client would not add up.
pub fn hasher(id: &ClusterId, secret: Option<[u8; 16]>) -> KeyHasher {
    match secret {
        Some(secret) => KeyHasher::new(secret),
        None => KeyHasher::derived_from_cluster(id.text()),
    }
}

/// Chooses the secret with which a member hashes counter keys: its cluster's, or else the secret in
/// its state file, or else `random`. Saved counts can be found only under the secret that hashed
/// their keys.
pub fn key_secret(
    shared: Option<KeyHasher>,
    file: Option<&StateFile>,
    random: [u8; 16],
) -> KeySecret {
    match shared {
        Some(hasher) => KeySecret::Shared(hasher),
        None => KeySecret::Generated(file.and_then(StateFile::stored_secret).unwrap_or(random)),
    }
}

/// The sources of a member's peers. Their answers are combined.
#[derive(Default)]
pub struct Peers {
    /// Single peers, by address or by host name.
    pub listed: Vec<PeerAddress>,
    /// Names that resolve to any number of peers.
    pub dns: Vec<PeerAddress>,
    /// A file with one peer on each line.
    pub file: Option<PathBuf>,
    /// Any other source, such as Kubernetes.
    pub other: Option<Box<dyn PeerDiscovery>>,
    /// The peers of a previous driver, used until every source has answered.
    #[doc(hidden)]
    pub remembered: PeerSet,
    /// The hosts that a previous driver accepted, which stay on the allowlist for a while.
    #[doc(hidden)]
    pub former: Vec<FormerPeer>,
}

impl Peers {
    /// How many peers to expect before discovery has answered.
    #[doc(hidden)]
    pub fn expected(&self) -> u32 {
        u32::try_from(self.listed.len() + self.dns.len()).unwrap_or(u32::MAX)
    }

    /// Combines the sources into one.
    #[doc(hidden)]
    pub fn discovery(mut self) -> Box<dyn PeerDiscovery> {
        let mut sources = Vec::from_iter(self.other);
        if !self.dns.is_empty() {
            sources.push(Box::new(DnsPeers::many(self.dns)));
        }
        if let Some(path) = self.file {
            sources.push(Box::new(FilePeers::new(path)));
        }
        if sources.is_empty() && self.listed.iter().all(|peer| peer.socket_addr().is_some()) {
            self.remembered.clear(); // there is no answer to wait for
        }
        // With no source at all, an empty list is added, which answers that there are no peers.
        if !self.listed.is_empty() || sources.is_empty() {
            sources.push(Box::new(ListedPeers::new(self.listed)));
        }
        Box::new(MergedPeers::new(sources).remembering(self.remembered))
    }
}

/// How a member joins its cluster.
pub struct Cluster {
    /// The UDP address of gossip.
    pub bind: SocketAddr,
    /// This member's address as discovery names it, if that is not `bind`.
    pub self_addr: Option<SocketAddr>,
    /// Members share counts only within one cluster.
    pub id: ClusterId,
    /// The keys that authenticate gossip.
    pub keys: Option<KeyRing>,
    /// The secret that counter keys are hashed with; derived from `id` by default.
    pub key_secret: Option<[u8; 16]>,
    /// Protocol settings.
    pub tunables: Tunables,
    /// Where to find the other members.
    pub peers: Peers,
    /// A text from which the member's id is derived, so that the id is the same after a restart.
    pub node_id_seed: Option<String>,
    /// Makes the protocol's random choices reproducible.
    pub rng_seed: Option<u64>,
}

/// The state that a driver shares with the process that hosts it.
pub struct Host {
    /// The id by which peers know this member, unless [`Cluster::node_id_seed`] is set.
    pub node: u64,
    /// Identifies this run of the member to its peers. It lasts as long as the table's memory, so a
    /// new value tells them that the member has restarted.
    pub incarnation: u64,
    /// Rises whenever another driver takes over the same table, as when nginx moves gossip to
    /// another worker. The incarnation then stays the same, but the sequence numbers of its packets
    /// start over.
    pub session: u32,
    /// The clock that decisions read.
    pub clock: Arc<ClusterClock>,
    /// Receives each change of the offset by which the driver aligns that clock with the cluster,
    /// in nanoseconds.
    pub on_offset: Option<Box<dyn Fn(i64) + Send>>,
    /// The operators' commands (counter resets and flag changes) that are known so far, and the
    /// callback that receives new commands.
    pub control: ControlConfig,
    /// Where counts are saved.
    pub persistence: Option<Persistence>,
}

impl Host {
    /// A process with a new table, whose decisions read `clock` and `registry`. The registry has
    /// the operators' commands, and gets those that arrive from peers.
    pub fn new(clock: &Arc<ClusterClock>, registry: &Arc<Registry>) -> Self {
        let registry = Arc::clone(registry);
        Self {
            node: random_node_id(),
            incarnation: new_incarnation(),
            session: 1,
            clock: Arc::clone(clock),
            on_offset: None,
            control: ControlConfig {
                on_command: Some(Box::new(move |command| registry.take(command))),
                ..ControlConfig::default()
            },
            persistence: None,
        }
    }
}

impl Cluster {
    /// The default cluster, without peers or authentication.
    pub fn new(bind: SocketAddr) -> Self {
        Self {
            bind,
            self_addr: None,
            id: default_id(),
            keys: None,
            key_secret: None,
            tunables: Tunables::default(),
            peers: Peers::default(),
            node_id_seed: None,
            rng_seed: None,
        }
    }

    /// Authenticates gossip with the keys in this file, as `gabiond keygen` writes it.
    ///
    /// # Errors
    /// The file cannot be read, or holds no valid keys.
    pub fn read_keys(&mut self, path: impl AsRef<Path>) -> Result<(), String> {
        self.keys = Some(files::named(path.as_ref(), files::key_ring)?);
        Ok(())
    }

    /// Takes [`Cluster::key_secret`] from this file.
    ///
    /// # Errors
    /// The file cannot be read, or holds no valid secret.
    pub fn read_key_secret(&mut self, path: impl AsRef<Path>) -> Result<(), String> {
        self.key_secret = Some(files::named(path.as_ref(), files::key_secret)?);
        Ok(())
    }

    /// Returns a copy of these settings. The sources of peers cannot be cloned, so they move to the
    /// copy.
    pub(crate) fn take_peers(&mut self) -> Self {
        Self {
            id: self.id.clone(),
            keys: self.keys.clone(),
            tunables: self.tunables.clone(),
            peers: std::mem::take(&mut self.peers),
            node_id_seed: self.node_id_seed.clone(),
            ..*self
        }
    }

    /// The hasher that decisions must use for their counts to be shared.
    #[doc(hidden)]
    pub fn hasher(&self) -> KeyHasher {
        hasher(&self.id, self.key_secret)
    }

    /// Starts replicating `table` on a new thread. An address that is in use is retried.
    ///
    /// Returns the handle of that thread, and the `Replacer` through which a reload gives it new
    /// rules and a new table.
    ///
    /// # Errors
    /// The system provides no thread or event loop.
    #[doc(hidden)]
    pub fn start<T: Counters + Send + Sync + 'static>(
        self,
        table: Arc<T>,
        specs: &TableSpecs,
        host: Host,
    ) -> Result<(DriverHandle, Replacer<T>), DriverError> {
        let hasher = self.hasher();
        let config = DriverConfig {
            bind: self.bind,
            self_addr: self.self_addr,
            node: self
                .node_id_seed
                .as_deref()
                .map_or(host.node, node_id_from_seed),
            incarnation: host.incarnation,
            session: host.session,
            cluster: self.id.tag(),
            keys: self.keys,
            rule_names: specs.names.clone(),
            members_hint: self.peers.expected(),
            former_peers: self.peers.former.clone(),
            discovery: self.peers.discovery(),
            node_tunables: self.tunables,
            pump_tunables: gabion_pump::Tunables::default(),
            rng_seed: self.rng_seed,
            clock: host.clock,
            on_offset: host.on_offset,
            control: host.control,
        };
        // The driver has two parts, and each has its own description of the rules. The *pump* moves
        // counts between the table and gossip, and gossip knows each rule as a *limiter*.
        let rules = specs.pump.clone();
        let limiters = specs.limiters.clone();
        let (driver, replacer) =
            gabion_driver::spawn_persistent(config, table, rules, limiters, host.persistence)?;
        driver.set_key_hasher(&hasher);
        Ok((driver, replacer))
    }

    /// As [`Cluster::start`], but returns only when the state file, if any, is loaded. With
    /// `has_predecessor`, the process that this process replaces is still running. It has newer
    /// counts than the file, so it is first asked to save them.
    pub(crate) fn take_over<T: Counters + Send + Sync + 'static>(
        self,
        table: Arc<T>,
        specs: &TableSpecs,
        host: Host,
        has_predecessor: bool,
    ) -> Result<(DriverHandle, Replacer<T>), DriverError> {
        // Only a file on disk needs to be waited for. The other kind of persistence is in memory.
        let status = match &host.persistence {
            Some(persistence) if persistence.is_durable() => Some(persistence.status.clone()),
            _ => None,
        };
        if let Some(status) = &status {
            status.expect_load(has_predecessor);
        }
        let started = self.start(table, specs, host)?;
        if let Some(status) = &status {
            status.wait_until_loaded();
        }
        Ok(started)
    }
}

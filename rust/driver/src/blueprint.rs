//! The driver's configuration, from which its loop builds the node and the pump.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;

use gabion_discovery::PeerDiscovery;
use gabion_node::{Config, FormerPeer, LimiterSpec, Node};
use gabion_pump::Pump;
use gabion_rule::ControlCommand;
use gabion_table::SubSpec;
use gabion_wire::KeyRing;

use crate::clock::{ClusterClock, monotonic_now};
use crate::commands::ControlConfig;
use crate::entropy::Entropy;
use crate::memory::size_pump;
use crate::replace::Next;
use crate::stats::{DriverSnapshot, DriverStats, RuleName, RuleNames};

/// A driver's configuration.
pub struct DriverConfig {
    /// The socket's address. With port 0 the kernel chooses a port, which is reused on rebinding.
    pub bind: SocketAddr,
    /// This member's address as peers see it, if discovery names it and it is not `bind`.
    pub self_addr: Option<SocketAddr>,
    /// Node id; never 0.
    pub node: u64,
    /// Identifies this run of the member. Keep it for as long as the table's memory.
    pub incarnation: u64,
    /// Numbers the nodes of one incarnation. It must increase whenever another driver takes over
    /// the table's memory, since a new node's sequence numbers start over.
    pub session: u32,
    /// Cluster tag ([`crate::ClusterId::tag`]). Frames with another tag are dropped.
    pub cluster: u32,
    /// Signing keys. With `None`, frames are neither signed nor verified.
    pub keys: Option<KeyRing>,
    /// The rules' names for logs and status, in table order. May be empty.
    pub rule_names: Vec<String>,
    /// The source of peer addresses.
    pub discovery: Box<dyn PeerDiscovery>,
    /// The hosts that an earlier driver of this member accepted, and that stay on the allowlist.
    pub former_peers: Vec<FormerPeer>,
    /// The expected cluster size while no peer is known; 0 counts as 1.
    pub members_hint: u32,
    /// The node's tunables.
    pub node_tunables: gabion_node::Tunables,
    /// The pump's tunables.
    pub pump_tunables: gabion_pump::Tunables,
    /// A seed for repeatable random numbers. Production uses `None`, for system randomness.
    pub rng_seed: Option<u64>,
    /// The clock that decisions read. Only the driver adjusts it.
    pub clock: Arc<ClusterClock>,
    /// Called when the clock's offset from monotonic time changes, with the new offset in
    /// nanoseconds. nginx stores it in shared memory for its other workers.
    pub on_offset: Option<Box<dyn Fn(i64) + Send>>,
    /// The resets and flag changes that an operator has made earlier, and the callback for new
    /// ones.
    pub control: ControlConfig,
}

/// What is needed to build a node and a pump. A panic discards both, so this outlives the loop. See
/// `DriverConfig` for the fields.
pub(crate) struct Blueprint {
    pub(crate) bind: SocketAddr,
    pub(crate) self_addr: Option<SocketAddr>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) on_offset: Option<Box<dyn Fn(i64) + Send>>,
    pub(crate) on_command: Option<Box<dyn Fn(ControlCommand) + Send>>,
    pub(crate) names: RuleNames,
    /// The current session number, which overrides the one in `node`. Only the gossip thread uses
    /// it.
    session: Cell<u32>,
    node: Config,
    former_peers: Vec<FormerPeer>,
    pub(crate) rules: Vec<SubSpec>,
    pub(crate) members_hint: u32,
    rng_seed: Option<u64>,
    pump_tunables: gabion_pump::Tunables,
}

impl Blueprint {
    /// Splits a configuration into the blueprint and the source of peers, which runs as a task of
    /// its own.
    pub(crate) fn new(
        config: DriverConfig,
        rules: Vec<SubSpec>,
        limiters: Vec<LimiterSpec>,
    ) -> (Self, Box<dyn PeerDiscovery>) {
        let blueprint = Self {
            names: names(config.rule_names, &limiters),
            bind: config.bind,
            self_addr: config.self_addr,
            clock: config.clock,
            on_offset: config.on_offset,
            on_command: config.control.on_command,
            session: Cell::new(config.session),
            node: Config {
                node: config.node,
                incarnation: config.incarnation,
                session: config.session,
                cluster: config.cluster,
                keys: config.keys,
                limiters,
                tunables: config.node_tunables,
            },
            former_peers: config.former_peers,
            rules,
            members_hint: config.members_hint,
            rng_seed: config.rng_seed,
            pump_tunables: config.pump_tunables,
        };
        (blueprint, config.discovery)
    }

    /// Adopts a reload's rules and settings. The member's identity stays.
    pub(crate) fn replace<T>(&mut self, next: Next<T>) {
        self.names = names(next.rule_names, &next.limiters);
        self.node.limiters = next.limiters;
        self.node.keys = next.keys;
        self.node.tunables = next.node_tunables;
        self.rules = next.rules;
        self.members_hint = next.members_hint;
    }

    pub(crate) fn node_config(&self) -> Config {
        Config {
            session: self.session(),
            ..self.node.clone()
        }
    }

    /// The pump's tunables, with its capacities lowered to suit the node's memory budget.
    pub(crate) fn pump_tunables(&self) -> gabion_pump::Tunables {
        size_pump(self.pump_tunables, &self.node.tunables)
    }

    /// A new node in the current session.
    pub(crate) fn node(&self) -> Node {
        let mut node = Node::new(self.node_config(), monotonic_now());
        // Under `pace: strict` each member has a configured ordinal, which selects its share of the
        // limit. The node announces it, so that a duplicate is reported.
        node.set_ordinal(
            self.rules
                .iter()
                .find_map(|rule| rule.plan.pacing().ordinal()),
        );
        for peer in &self.former_peers {
            node.add_former_peer(*peer);
        }
        node
    }

    /// A new pump. Its first pass over the table finds every live row again. `prepare` tells the
    /// node about the pump's token buckets and the rules' eviction priorities, before any count
    /// arrives.
    pub(crate) fn pump(&self, node: &mut Node) -> Pump {
        let pump = Pump::new(&self.rules, self.members_hint, self.pump_tunables());
        pump.prepare(node);
        pump
    }

    pub(crate) fn entropy(&self) -> Entropy {
        self.rng_seed
            .map_or_else(Entropy::from_system, Entropy::from_seed)
    }

    /// Raises the session number. Needed for each new node, whose sequence numbers start over, and
    /// after a change of address.
    pub(crate) fn next_session(&self) {
        self.session.set(self.session().saturating_add(1));
    }

    pub(crate) fn session(&self) -> u32 {
        self.session.get()
    }

    /// The status that readers get until the loop has published one.
    pub(crate) fn first_snapshot(&self) -> DriverSnapshot {
        DriverSnapshot {
            node: self.node.node,
            incarnation: self.node.incarnation,
            session: self.session(),
            local_addr: None,
            rules: self.names.clone(),
            fallback_for: None,
            socket_buffers: (0, 0),
            discovered: None,
            sources: Vec::new(),
            peers: Vec::new(),
            former_peers: Vec::new(),
            unlisted_senders: Vec::new(),
            bounds: Default::default(),
            node_stats: Default::default(),
            pump_stats: Default::default(),
            stats: DriverStats::default(),
            clock_correction_ns: 0,
            taken_at: monotonic_now(),
            running: true,
        }
    }
}

/// Pairs each limiter with its rule's name, or with `rule N` if the adapter gave none.
fn names(texts: Vec<String>, limiters: &[LimiterSpec]) -> RuleNames {
    let mut texts = texts.into_iter();
    let names = limiters.iter().enumerate().map(|(i, limiter)| RuleName {
        text: texts.next().unwrap_or_else(|| format!("rule {i}")),
        digest: limiter.digest,
    });
    names.collect()
}

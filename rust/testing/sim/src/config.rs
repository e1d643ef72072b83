//! The scenario: a world's members, rules, network, loads and faults. `docs/dev/simulator.md`
//! describes its JSON form.

use gabion_admit::Plan;
use gabion_node::Tunables as NodeTunables;
use gabion_pump::Tunables as PumpTunables;
use gabion_rule::{Algorithm, Pace, RuleIdx};
use serde::{Deserialize, Serialize};

use crate::clock::ClockFault;
use crate::control_commands::ControlCommand;
use crate::forms;
use crate::network::{CALM, LinkDelay, NetworkFault};

/// A simulated rule.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SimRule {
    /// What is enforced.
    #[serde(with = "forms::AlgorithmForm")]
    pub algorithm: Algorithm,
    /// Counters its sub-table is sized for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cardinality: Option<u32>,
    /// Error budget, parts per million.
    #[serde(default = "one_percent")]
    pub error_budget_ppm: u32,
    /// How members share the limit. See also [`SimRule::exact`].
    #[serde(default, with = "forms::pace", skip_serializing_if = "is_fast")]
    pub pace: Pace,
}

fn is_fast(pace: &Pace) -> bool {
    *pace == Pace::Fast
}

fn one_percent() -> u32 {
    10_000
}

impl SimRule {
    /// A rule with the default error budget and no cardinality cap.
    pub fn new(algorithm: Algorithm) -> Self {
        SimRule {
            algorithm,
            cardinality: None,
            error_budget_ppm: one_percent(),
            pace: Pace::Fast,
        }
    }

    /// The same rule with `pace: exact`.
    pub fn exact(self) -> Self {
        SimRule {
            pace: Pace::Exact,
            ..self
        }
    }

    /// Whether its requests ask the key's owner.
    pub fn is_exact(&self) -> bool {
        self.pace == Pace::Exact
    }

    /// The pace of a decision without an owner.
    pub fn local_pace(&self) -> Pace {
        match self.is_exact() {
            true => Pace::Fast,
            false => self.pace,
        }
    }

    /// Its precomputed parameters.
    pub fn plan(&self) -> Plan {
        Plan::new(&self.algorithm)
    }
}

/// A bug that is injected to show that a checker finds it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Plant {
    /// No bug.
    #[default]
    None,
    /// A member announces twice its count. Found by `truth`.
    DoubleAnnounce,
    /// The table gets a higher remote total than the node has. Found by `truth`.
    CorruptTotals,
    /// A request that would leave fewer than 3 hits is denied. Found by `early-denial`.
    DenyEarly,
    /// Frames to member 1 vanish while no fault is active. Found by `converge`.
    DropLink,
    /// One turn in four discards a changed row before the pump sees it. Found by `starve`.
    SkipKeys,
    /// Delays depend on a randomly seeded hasher. Found by `same-trace`.
    HashOrder,
    /// Frames grow past their budget. Found by `bounds`.
    LongFrames,
    /// The node's cell cap is higher than configured. Found by `bounds`.
    LeakCells,
    /// The table does not mark charged rows dirty. Found by `starve`.
    Unmarked,
    /// The table drops a bucket when it closes. Found by `converge`.
    LostBuckets,
    /// Drivers poll only every 0.4 s, without reporting the delay. Found by `bound`.
    LateTurns,
    /// Each member takes the whole limit of a strict rule as its share. Found by `strict`.
    WholePart,
    /// Every frame is sent twice. Found by `budget`.
    TwiceFrames,
    /// Every frame counts as padded to nearly the maximum size. Found by `budget`.
    FatFrames,
    /// Each admitted hit adds spurious counters to the node. Found by `budget`.
    Hoard,
    /// One member acknowledges resets and flags without applying them. Found by `orders`.
    #[serde(rename = "deaf-to-orders")]
    DeafToCommands,
}

impl Plant {
    fn is_none(&self) -> bool {
        *self == Plant::None
    }

    /// All plants with the name the command line uses and the checkers that may find them.
    pub const ALL: [(Plant, &'static str, &'static [&'static str]); 16] = [
        (Plant::DoubleAnnounce, "double-announce", &["truth"]),
        (Plant::CorruptTotals, "corrupt-totals", &["truth"]),
        (Plant::DenyEarly, "deny-early", &["early-denial"]),
        (Plant::DropLink, "drop-link", &["converge", "starve"]),
        (
            Plant::SkipKeys,
            "skip-keys",
            &["starve", "converge", "bound"],
        ),
        (Plant::HashOrder, "hash-order", &["same-trace"]),
        (Plant::LongFrames, "long-frames", &["bounds"]),
        (Plant::LeakCells, "leak-cells", &["bounds"]),
        (
            Plant::Unmarked,
            "unmarked",
            &["starve", "converge", "bound"],
        ),
        (Plant::LostBuckets, "lost-buckets", &["converge", "starve"]),
        (Plant::LateTurns, "late-turns", &["bound"]),
        (Plant::WholePart, "whole-part", &["strict"]),
        (Plant::TwiceFrames, "twice-frames", &["budget"]),
        (Plant::FatFrames, "fat-frames", &["budget"]),
        (Plant::Hoard, "hoard", &["budget"]),
        (Plant::DeafToCommands, "deaf-to-orders", &["orders"]),
    ];
}

/// Which member a request goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Target {
    /// Any, at random.
    Any,
    /// Always this one.
    One(usize),
    /// One after the other, each for this long.
    Rotating {
        /// Time spent at one member.
        stay_ns: u64,
    },
}

/// Which key a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Keys {
    /// Always this one.
    One(u32),
    /// One of the first n, uniformly.
    Uniform(u32),
    /// Any of the first n, Zipf with exponent 1.
    Zipf(u32),
    /// A new one each time.
    Fresh,
}

/// When requests come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Arrival {
    /// Evenly spaced.
    Steady {
        /// Pause between two.
        every_ns: u64,
    },
    /// A Poisson process.
    Poisson {
        /// Mean pause.
        mean_ns: u64,
    },
    /// Evenly spaced while on, none while off.
    OnOff {
        /// Pause between two while on.
        every_ns: u64,
        /// How long on.
        on_ns: u64,
        /// How long off.
        off_ns: u64,
    },
}

/// One stream of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Load {
    /// The rule's index.
    pub rule: RuleIdx,
    /// The distribution of keys.
    pub keys: Keys,
    /// The members that receive them.
    pub target: Target,
    /// The arrival process.
    pub arrival: Arrival,
    /// Hits per request.
    pub hits: u32,
    /// First request not before this true time.
    pub from_ns: u64,
    /// No request at or after this true time.
    pub until_ns: u64,
}

/// A fault to inject, or the end of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Fault {
    /// Every link behaves like this from now on.
    Network(NetworkFault),
    /// Separates the members whose bit is set in `side` from the others.
    Partition {
        /// Bit per member.
        #[serde(with = "forms::side")]
        side: u64,
    },
    /// Cuts one direction of a link.
    OneWay {
        /// Sender.
        from: usize,
        /// Receiver.
        to: usize,
    },
    /// Cuts both directions of a link. Other members still reach both ends.
    Apart {
        /// One end.
        one: usize,
        /// The other end.
        other: usize,
    },
    /// Restores both directions of a link.
    Mend {
        /// One end.
        one: usize,
        /// The other end.
        other: usize,
    },
    /// Holds back the datagrams on one link for a while, then delivers them all at once.
    Clog {
        /// Sender.
        from: usize,
        /// Receiver.
        to: usize,
        /// For how long.
        for_ns: u64,
    },
    /// Restores all links. Clogs still last their full time.
    Heal,
    /// The process crashes, and restarts with an empty table and a new incarnation.
    Restart {
        /// The member.
        member: usize,
        /// How long it is down.
        down_ns: u64,
        /// Whether it returns at another address.
        moves: bool,
        /// How far its wall clock is ahead when it returns.
        wall_error_ns: i64,
    },
    /// Another driver takes over the member's memory: rows and incarnation kept, session + 1.
    LeaderChange {
        /// The member.
        member: usize,
    },
    /// The driver stalls while decisions continue.
    DriverStops {
        /// The member.
        member: usize,
        /// For how long.
        for_ns: u64,
    },
    /// The host sleeps: no decisions, no driver.
    Sleep {
        /// The member.
        member: usize,
        /// For how long.
        for_ns: u64,
        /// Whether its monotonic clock stops too, as in a suspend to memory.
        clock_stops: bool,
    },
    /// The driver is starved of CPU: each iteration is delayed, and datagrams queue in its socket.
    Slow {
        /// The member.
        member: usize,
        /// The delay of each iteration.
        pause_ns: u64,
        /// For how long.
        for_ns: u64,
    },
    /// The member's clock jumps, as after a live migration or a wrong correction.
    ClockStep {
        /// The member.
        member: usize,
        /// By how much, nanoseconds.
        by_ns: i64,
    },
    /// A member that was not there at the start ([`WorldConfig::later`]) starts.
    Join {
        /// The member.
        member: usize,
    },
    /// A member leaves gracefully. Discovery drops it within two seconds.
    Leave {
        /// The member.
        member: usize,
    },
    /// Discovery answers with an empty set (or with all again).
    Peers {
        /// The member.
        member: usize,
        /// Whether the set is empty.
        none: bool,
    },
}

/// A complete scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorldConfig {
    /// Everything random comes from this.
    pub seed: u64,
    /// How many members.
    pub members: usize,
    /// Their rules.
    pub rules: Vec<SimRule>,
    /// Memory of each member's table, bytes.
    pub table_bytes: usize,
    /// Frames are signed.
    pub authenticated: bool,
    /// The network's behaviour while no fault is active.
    pub calm: NetworkFault,
    /// Per-link delays, which override `calm` and network faults.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkDelay>,
    /// Delivers corrupt datagrams although frames are unsigned, as one in 65,536 passes the UDP
    /// checksum. Counts may then be arbitrary, so only panics, bounds and budgets are checked.
    #[serde(skip_serializing_if = "is_false")]
    pub damage_passes: bool,
    /// Clock errors by member; missing clocks are correct.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clocks: Vec<ClockFault>,
    /// Cluster tags by member; missing ones are 1.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clusters: Vec<u32>,
    /// Node ids by member; missing ones are drawn.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_ids: Vec<u64>,
    /// Which of `rules` a member has, in its own order; missing: all, in this order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules_at: Vec<(usize, Vec<usize>)>,
    /// Members that sign with a key the others do not have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub wrong_key: Vec<usize>,
    /// Members that start without peers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub no_peers: Vec<usize>,
    /// Members that discovery lists twice, under two addresses (dual stack, two slices).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub two_addresses: Vec<usize>,
    /// Members that are not there before a `join`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<usize>,
    /// Bounds and timings of every node.
    #[serde(with = "forms::node", skip_serializing_if = "forms::node::is_default")]
    pub node: NodeTunables,
    /// Bounds and timings of every pump.
    #[serde(with = "forms::pump", skip_serializing_if = "forms::pump::is_default")]
    pub pump: PumpTunables,
    /// Streams of requests.
    pub loads: Vec<Load>,
    /// Faults and their true times.
    #[serde(with = "forms::timed", skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<(u64, Fault)>,
    /// Control commands and their true times.
    #[serde(with = "forms::timed", skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "orders")]
    pub commands: Vec<(u64, ControlCommand)>,
    /// All members' counts must agree this long after the last fault and request.
    pub settle_ns: u64,
    /// The deadline for a hit to reach every peer while no fault is active; 0 disables the check.
    pub starve_ns: u64,
    /// Whether tables and cell stores can hold every key, so that counts must converge exactly.
    pub roomy: bool,
    /// The injected bug.
    #[serde(skip_serializing_if = "Plant::is_none")]
    pub plant: Plant,
}

/// One second, nanoseconds.
pub const SECOND: u64 = 1_000_000_000;
/// One millisecond, nanoseconds.
pub const MS: u64 = 1_000_000;
/// The default size of a simulated table.
pub const TABLE_BYTES: usize = 1 << 20;

impl WorldConfig {
    /// Whether some member starts, or starts again, with a clock that is off by more than strict
    /// rules allow for.
    pub fn has_wrong_clocks(&self) -> bool {
        let slack_ns = gabion_table::limits::CLOCK_SLACK_NS;
        let clocks = self.clocks.iter().map(|clock| clock.wall_error_ns);
        let restarts = self.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Restart { wall_error_ns, .. } => Some(*wall_error_ns),
            Fault::ClockStep { by_ns, .. } => Some(*by_ns),
            _ => None,
        });
        clocks
            .chain(restarts)
            .any(|off_ns| off_ns.unsigned_abs() * 2 > slack_ns)
    }

    /// A scenario with correct clocks, and no faults or load.
    pub fn calm(seed: u64, members: usize, rules: Vec<SimRule>) -> Self {
        WorldConfig {
            seed,
            members,
            rules,
            table_bytes: TABLE_BYTES,
            authenticated: false,
            calm: CALM,
            links: Vec::new(),
            damage_passes: false,
            clocks: Vec::new(),
            clusters: Vec::new(),
            node_ids: Vec::new(),
            rules_at: Vec::new(),
            wrong_key: Vec::new(),
            no_peers: Vec::new(),
            two_addresses: Vec::new(),
            later: Vec::new(),
            node: small_node(),
            pump: PumpTunables::default(),
            loads: Vec::new(),
            faults: Vec::new(),
            commands: Vec::new(),
            settle_ns: 10 * SECOND,
            starve_ns: 3 * SECOND,
            roomy: true,
            plant: Plant::None,
        }
    }
}

fn is_false(flag: &bool) -> bool {
    !flag
}

impl Default for WorldConfig {
    fn default() -> Self {
        WorldConfig::calm(1, 3, Vec::new())
    }
}

/// Small capacities, because a node's fixed memory dominates the cost of a seed.
pub(crate) fn small_node() -> NodeTunables {
    NodeTunables {
        max_cells: 50_000,
        max_chunks: 200_000,
        dirty_log_entries: 1 << 14,
        cold_queue_rows: 1 << 14,
        urgent_rows: 1 << 12,
        ..NodeTunables::default()
    }
}

//! The node's configuration, inputs and effects.

use std::net::SocketAddr;

use gabion_rule::{ClusterTime, Key, Monotonic, RuleIdx};
use gabion_wire::{KeyRing, Origin};

use crate::differences::Differences;
use crate::limits::Tunables;

/// The node's view of one limiter. Its position in [`Config::limiters`] is its index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimiterSpec {
    /// 64-bit name on the wire (`CounterIdentity::short`).
    pub short: u64,
    /// A digest of its limit and options, gossiped so that members can report differences.
    pub digest: u64,
    /// Length of one epoch, nanoseconds; never 0.
    pub epoch_ns: u64,
    /// Epochs that still count, the current one included.
    pub live_epochs: u32,
    /// Limit (or burst), hits.
    pub limit: u32,
    /// The error budget: how much of a key's remaining quota all members together may admit before
    /// they must replicate those hits, in parts per million.
    pub error_budget_ppm: u32,
}

impl LimiterSpec {
    /// The digest of a limiter that this member does not enforce together with its peers: a
    /// removed rule whose counts are retained, or a local one. It is not compared with theirs.
    pub const UNLISTED: u64 = u64::from_le_bytes(*b"unlisted");
}

/// The configuration of a node.
#[derive(Clone)]
pub struct Config {
    /// Node id; never 0.
    pub node: u64,
    /// Identifies this run of the member. It lasts as long as the memory that holds its counters.
    pub incarnation: u64,
    /// Increases whenever a new driver takes over those counters.
    pub session: u32,
    /// Identifies the cluster. Frames with another tag are dropped.
    pub cluster: u32,
    /// Signing keys; with `None`, frames are unsigned.
    pub keys: Option<KeyRing>,
    /// Limiters, in the order of the rule table.
    pub limiters: Vec<LimiterSpec>,
    /// Bounds and timings.
    pub tunables: Tunables,
}

/// The two clocks of a member, read once per call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// For deadlines and round trips.
    pub mono: Monotonic,
    /// For epochs.
    pub cluster: ClusterTime,
}

/// An event that the caller passes to the node.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// A datagram arrived.
    Datagram {
        /// The source address.
        from: SocketAddr,
        /// The payload.
        bytes: &'a [u8],
    },
    /// This incarnation's absolute count for one key and epoch. A lower value than before is
    /// ignored.
    Own {
        /// Which limiter.
        limiter: RuleIdx,
        /// Which key.
        key: Key,
        /// Which epoch: cluster time divided by the epoch's length.
        epoch: u64,
        /// Hits admitted in it by this incarnation.
        count: u32,
    },
    /// The complete peer set, excluding this member. Replaces the previous one.
    Peers(&'a [SocketAddr]),
    /// This member is stopping. The node publishes pending rows, sends each live peer its last
    /// frames and a leave message, and then sends that peer nothing more.
    Leave,
    /// A deadline passed.
    Tick,
}

/// An output of the node for the caller to apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The current sum over all other origins of one counter, not a delta. It is reported when it
    /// rises, and again after a clock step or [`crate::Node::renew`].
    RemoteTotal {
        /// Which limiter.
        limiter: RuleIdx,
        /// Which key.
        key: Key,
        /// Which epoch.
        epoch: u64,
        /// Sum of all origins but this incarnation.
        total: u64,
    },
    /// The correction to add to the driver's uncorrected Unix time from now on. It replaces the
    /// previous one.
    ClockOffset {
        /// The sum of all corrections that this node has made, nanoseconds.
        offset_ns: i64,
        /// True if the clock must jump at once (a step), and false if it moves gradually (a slew).
        step: bool,
    },
    /// A peer's session was verified at this address, or came back after a silence.
    PeerUp {
        /// Address frames are sent to.
        addr: SocketAddr,
        /// Its node id.
        node: u64,
        /// Its incarnation.
        incarnation: u64,
    },
    /// A peer went silent, left, restarted, or was removed from the peer set.
    PeerDown {
        /// Address frames were sent to.
        addr: SocketAddr,
        /// Its node id.
        node: u64,
    },
    /// A warning for operators, throttled to one per kind and subject per minute.
    Note(Note),
}

/// A warning for operators. [`Note::advice`] gives the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Note {
    /// Two live members use one node id. Both are counted. spec: link-13
    DuplicateNode {
        /// The id.
        node: u64,
        /// The address of a member that shares it.
        addr: SocketAddr,
    },
    /// Two live members have the same ordinal (see [`crate::Node::set_ordinal`]). Both use the same
    /// share, so more than the limit may be admitted. spec: pace-10
    DuplicateOrdinal {
        /// The ordinal.
        ordinal: u32,
        /// The other member.
        node: u64,
        /// Its address.
        addr: SocketAddr,
    },
    /// A peer has a different limit or different options for a shared limiter.
    LimitDiffers {
        /// The peer.
        node: u64,
        /// The limiter.
        limiter: RuleIdx,
        /// The peer's [`LimiterSpec::digest`].
        theirs: u64,
    },
    /// A peer's clock still differs by more than the shortest epoch after synchronisation.
    ClockSkew {
        /// The peer.
        node: u64,
        /// The peer's cluster clock minus this member's, milliseconds.
        skew_ms: i64,
    },
    /// Frames of another cluster arrive from this address.
    ForeignCluster {
        /// The source address.
        addr: SocketAddr,
    },
    /// Frames with a missing or invalid signature arrive from this address.
    BadSignature {
        /// The source address.
        addr: SocketAddr,
    },
    /// Frames from this address are ignored, because gossip has no key and the host is not on the
    /// allowlist. spec: link-5
    UnlistedSender {
        /// The source address.
        addr: SocketAddr,
    },
    /// The cell store is full and is dropping counts; raise `max_cells`.
    CellsFull,
    /// One origin has used its share of the cell store (`Tunables::origin_share_ppm`), and its
    /// counts are being dropped.
    OriginShareFull {
        /// The origin's node id.
        node: u64,
    },
    /// A peer's frames arrive, but it does not acknowledge this member's. In a full mesh, a member
    /// that reaches both relays rows to it. The warning is also given for a peer whose frames
    /// arrive only through a third member.
    OneWay {
        /// Address of the peer.
        addr: SocketAddr,
    },
    /// The limit on registers has been reached: resets of limiters, runtime flags, or tombstones.
    RegistersFull,
    /// More peers were discovered than [`crate::limits::MAX_PEERS`].
    TooManyPeers,
}

impl Note {
    /// What happened and what to do about it, for log lines.
    pub fn advice(&self) -> &'static str {
        match self {
            Note::DuplicateNode { .. } => "two members share one node id; give each its own seed",
            Note::DuplicateOrdinal { .. } => {
                "two members have the same ordinal, so pace=strict may admit more than its limit; \
                 give each its own"
            }
            Note::LimitDiffers { .. } => "members have different limits; finish the rollout",
            Note::ClockSkew { .. } => "clocks differ by over one time bucket; check NTP on both",
            Note::ForeignCluster { .. } => {
                "frames arrive from another cluster; check cluster ids and peer addresses"
            }
            Note::BadSignature { .. } => "a signature is missing or wrong; compare the key files",
            Note::UnlistedSender { .. } => {
                "an address that is not among the peers is ignored; if it is a member, list it \
                 here, or give all members a gossip key"
            }
            Note::CellsFull => "the cell store is full; raise the cell budget or shorten windows",
            Note::OriginShareFull { .. } => {
                "one member has a key flood; check the keys of its rules"
            }
            Note::OneWay { .. } => {
                "packets pass one way only, or only through a third member; check firewalls \
                 between the two"
            }
            Note::RegistersFull => {
                "too many resets or flags are stored; restart all members to drop unused ones"
            }
            Note::TooManyPeers => "more peers were discovered than this release can hold",
        }
    }
}

/// The state of one peer, for status pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// Address frames are sent to.
    pub addr: SocketAddr,
    /// Node id and incarnation, once verified.
    pub identity: Option<(u64, u64)>,
    /// Whether it is verified and was heard within the timeout.
    pub up: bool,
    /// Whether it is in the peer set, as opposed to having introduced itself.
    pub configured: bool,
    /// Whether it is up, and has recently acknowledged a frame or only just come up.
    pub hears_us: bool,
    /// Whether it is up but older than release 0.5, so that limits are not shared with it.
    pub is_outdated: bool,
    /// Whether it is up but drops flags and exemptions, as releases up to 0.5 do without a key.
    pub ignores_exemptions: bool,
    /// Smoothed round trip, nanoseconds; 0 = not measured.
    pub rtt_ns: u64,
    /// Its cluster clock minus this member's, nanoseconds, when measured.
    pub offset_ns: Option<i64>,
    /// Time since its last frame, nanoseconds.
    pub silent_ns: u64,
    /// Age of the oldest update that it has not acknowledged, nanoseconds.
    pub staleness_ns: u64,
    /// Frames that were sent to it and await an ack.
    pub in_flight: usize,
    /// Entries of the dirty log that the peer has not been sent.
    pub backlog: u64,
    /// How its limiters differ from this member's.
    pub differences: Differences,
}

/// What one origin counted for one key in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Count {
    /// The limiter's name on the wire.
    pub limiter: u64,
    /// The full epoch number.
    pub epoch: u64,
    /// The member that counted it.
    pub origin: Origin,
    /// The counter key.
    pub key: Key,
    /// Hits, or an encoded [`crate::Record`] if the epoch is a [`crate::Interval`]. Of two values
    /// for the same count, the larger is the later one.
    pub value: u32,
}

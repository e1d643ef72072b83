//! The node's fixed limits and tunable settings. Every queue and table is bounded, so that no peer
//! or client can make the node use unlimited memory or time.

/// Rate and burst limit, per source, on frames from unverified sessions (unknown senders).
pub(crate) const STRANGER_FRAMES_PER_S: u64 = 200;
/// The number of budgets that sources are hashed into.
pub(crate) const STRANGER_SOURCES: usize = 256;
/// The rate and burst limit on such frames from all sources outside the peer set together: about 10
/// ms of CPU per second.
pub const UNLISTED_FRAMES_PER_S: u64 = 2_000;
/// One millisecond in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;
/// One second in nanoseconds.
pub(crate) const SECOND: u64 = 1_000 * MS;

/// Words of a new page of the store's hash index.
pub(crate) const PAGE_WORDS_MIN: usize = 7;
/// Words at which an index page splits instead of growing.
pub(crate) const PAGE_WORDS_SPLIT: usize = 896;
/// Deepest split of the index directory: 2^20 pages.
pub(crate) const INDEX_DEPTH_MAX: u8 = 20;
/// Keys whose cells are prefetched together. It is more than the rows of one frame.
pub(crate) const PREFETCH_KEYS: usize = 96;
/// A store with fewer cells stays in the CPU's caches, and is not prefetched.
pub(crate) const PREFETCH_FROM_CELLS: u32 = 4_096;
/// Most epochs ahead of the current one that are accepted, whatever the clock skew. spec: time-5
pub const FUTURE_EPOCHS_MAX: u64 = 2;
/// Epochs older than the live ones that are still accepted and kept. spec: time-5
pub const GRACE_EPOCHS: u64 = 1;
/// The longest that this grace lasts, nanoseconds. spec: time-5
pub(crate) const GRACE_MAX_NS: u64 = 24 * 3_600 * SECOND;
/// Frames that may be unacknowledged on one link. spec: link-8
pub(crate) const MAX_IN_FLIGHT: usize = 64;
/// Most frames of published rows that one link sends before the next link's turn. spec: link-10
pub(crate) const FRAMES_IN_A_ROW: u64 = 32;
/// Unacknowledged frames after which an ack is sent immediately. spec: link-7
pub(crate) const ACK_EVERY_FRAMES: u32 = 32;
/// A frame is lost when one this many numbers later is acknowledged first. spec: link-9
pub(crate) const LOSS_GAP_FRAMES: u64 = 3;
/// Lost ranges of the dirty log one link remembers; more fall back to digest repair.
pub(crate) const MAX_RESEND_RANGES: usize = 256;
/// Rows that were published again before their ack, and whose first ages one link tracks for the
/// reported staleness; further ones share one age.
/// spec: bnd-4
pub(crate) const MAX_SUPERSEDED_ROWS: usize = 256;
/// Rows of other members that wait to be relayed on one link, to a peer that they cannot reach;
/// more fall back to digest repair.
pub(crate) const MAX_RELAY_ROWS: usize = 4_096;
/// Most queued repairs; further mismatches wait for a later digest.
pub(crate) const MAX_REPAIRS: usize = 1_024;
/// Most repair requests that one link serves at a time; the peer retries the rest.
pub(crate) const MAX_JOBS_PER_LINK: usize = 8;
/// Most effects waiting to be polled; further ones are dropped and counted. Changed totals are
/// queued separately, and are exempt.
pub(crate) const MAX_EFFECTS: usize = 1_024;
/// Most addresses in a peer set; the rest are ignored and counted.
pub const MAX_PEERS: usize = 1_024;
/// How long a host stays on the allowlist after it has left the peer set. spec: link-5
pub const FORMER_PEER_NS: u64 = 300 * SECOND;
/// Most hosts that stay on the allowlist in that way.
pub(crate) const MAX_FORMER_PEERS: usize = 4 * MAX_PEERS;
/// Most ignored senders that are named at a time. The frames of further ones are only counted.
pub(crate) const MAX_UNLISTED_SENDERS: usize = 16;
/// Most peers that this member announces as unreachable. spec: link-12
pub(crate) const MAX_UNREACHED: usize = 16;
/// Most differing limiters recorded per peer. As many limiters that only the peer has are recorded
/// too.
pub(crate) const MAX_DIFFERENCES: usize = 64;
/// Limiters a configuration may hold.
pub(crate) const MAX_LIMITERS: usize = u16::MAX as usize;
/// Replies to an unverified source total at most this many times the bytes it sent. spec: link-4
pub(crate) const UNPROVEN_REPLY_FACTOR: u64 = 3;

/// The number of reset generations that every release can hold. This release holds at least
/// [`MAX_TOMBSTONES`]. spec: ord-6
#[cfg(test)]
pub(crate) const MAX_GENERATIONS: usize = 1_024;
/// Flags a member keeps, whether it knows the flag or not. spec: ord-6
pub const MAX_FLAGS: usize = 1_024;
/// Most registers of [former keys](gabion_wire::FormerKey). State files and members of release 0.5
/// have such registers. spec: use-12
pub(crate) const MAX_FORMER_KEYS: usize = 65_536;
/// Most registers that say what an export of usage may lack, such as since when a rule is counted,
/// a time whose hits may be missing, or that a member has stopped. spec: use-8
pub(crate) const MAX_EXPORT_NOTES: usize = 16_384;
/// Most key resets (one per key and epoch) that a member with the smallest cell budget keeps. It
/// keeps as many retirements. spec: ord-15
pub const MAX_TOMBSTONES: usize = 4_096;
/// Most registers in one frame, which leaves about half of it for rows.
pub(crate) const REGISTERS_PER_FRAME: usize = 24;
/// The most bans and liftings of bans that a member stores. spec: ban-6
pub(crate) const MAX_BANS: usize = 65_536;
/// The most registers of bans, exemptions and adjustments that a member stores. spec: ban-13
pub(crate) const MAX_MANUAL: usize =
    4 * gabion_rule::manual::ACTIVE_MAX + 2 * gabion_rule::adjustment::KEPT_MAX;
/// The size of the cache of per-key limits. spec: rep-26
pub(crate) const KEY_LIMIT_ENTRIES: usize = 16_384;
/// The most keys whose denials a member offers to its peers. spec: ban-8
pub(crate) const MAX_DENIED_KEYS: usize = 8_192;

/// (limiter, origin) pairs whose rates are kept; further origins are counted as this member.
pub(crate) const FLOWS_MAX: usize = 1 << 14;
/// The length of the time intervals over which hit rates are measured.
pub(crate) const FLOW_INTERVAL_NS: u64 = 100 * MS;

/// The longest that hits far from any limit wait for the driver to collect them. spec: pmp-18
pub(crate) const DOZE_MAX_NS: u64 = 100 * MS;
/// Non-urgent rows are flushed this long before the heartbeat expires, nanoseconds. The margin
/// makes the heartbeat hold end to end, although each side's driver may sleep for 10 ms.
pub(crate) const COLD_EARLY_NS: u64 = 30 * MS;

/// How long a new node waits for counts that are still arriving before it counts as warm, that is,
/// ready to act on its counts.
pub const WARM_CATCH_UP_NS: u64 = 10 * SECOND;
/// How long a new node waits for peers that do not answer before it counts as warm.
pub(crate) const WARM_CONNECT_NS: u64 = SECOND;

/// How long the counts of a rule are kept after it is removed, nanoseconds. spec: ret-1
pub const RETENTION_NS: u64 = 24 * 3_600 * SECOND;

/// How fast cluster time returns to the hosts' clocks at most, parts per million. spec: time-7
pub const DECAY_MAX_PPM: u64 = 10_000;

/// The cluster size from which `fanout=auto` forwards; `None` for never. spec: dis-11
pub(crate) const AUTO_MEMBERS: Option<usize> = None;

/// How a member's own rows reach the others. spec: dis-11
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fanout {
    /// Chosen by cluster size. While `AUTO_MEMBERS` is `None`, that is always the mesh.
    #[default]
    Auto,
    /// Directly to every member.
    Mesh,
    /// Each round goes to at least this many random peers, which forward it. A cluster so small
    /// that a round would reach every peer uses the mesh.
    Members(u16),
}

impl Fanout {
    /// Converts a numeric setting: the peers per round, or 0 for the mesh.
    pub fn of_number(members: u64) -> Fanout {
        match u16::try_from(members).unwrap_or(u16::MAX) {
            0 => Fanout::Mesh,
            members => Fanout::Members(members),
        }
    }
}

/// The node's timings and capacities. `Default` has the production values.
#[derive(Clone, Debug)]
pub struct Tunables {
    /// How this member's own rows reach the others.
    pub fanout: Fanout,
    /// Shortest average time between two send rounds, nanoseconds.
    pub min_emit_interval_ns: u64,
    /// Frames per second that a member may send for its own updates, which spaces the send rounds.
    pub packets_per_second: u64,
    /// The longest that non-urgent rows wait, nanoseconds.
    pub heartbeat_ns: u64,
    /// Time between keepalives on a link, nanoseconds. It is independent of `heartbeat_ns`.
    pub idle_heartbeat_ns: u64,
    /// An ack is sent at most this long after the frame, nanoseconds; longer where rounds are
    /// further apart than this. spec: link-7
    pub ack_delay_ns: u64,
    /// Initial time between hellos to an address that does not answer, nanoseconds.
    pub hello_min_ns: u64,
    /// Longest time between hellos, nanoseconds.
    pub hello_max_ns: u64,
    /// A peer that is silent for this long is down, nanoseconds.
    pub peer_timeout_ns: u64,
    /// Shortest retransmission timeout, nanoseconds.
    pub rto_min_ns: u64,
    /// Longest retransmission timeout after backoff, nanoseconds.
    pub rto_max_ns: u64,
    /// Most cells (limiter, epoch, key) held.
    pub max_cells: u32,
    /// Most *chunks* held. A chunk has the counts of two remote origins for one cell, in 16 bytes.
    pub max_chunks: u32,
    /// The share of `max_cells`, in parts per million, from which a remote origin is taken to be
    /// flooding the store. In a full store, that origin's counts then evict only lower counts.
    pub origin_share_ppm: u32,
    /// Most origins (node, incarnation) known at once.
    pub max_origins: u16,
    /// Most epoch groups held at once.
    pub max_epoch_groups: u32,
    /// Entries in the dirty log of published rows (4 bytes each); rounded up to a power of two.
    pub dirty_log_entries: u32,
    /// Most non-urgent rows that may wait; beyond that, they are flushed early. Values above 2,560
    /// act as 2,560.
    pub cold_queue_rows: usize,
    /// Most urgent rows queued for one round; further ones are published immediately.
    pub urgent_rows: usize,
    /// Rows one link may send for repair per second.
    pub repair_rows_per_second: u64,
    /// Most repairs that this member runs at a time, over all peers.
    pub active_repairs: usize,
    /// First wait before the same digest is repaired again, nanoseconds (doubles to 64 times it).
    pub repair_backoff_ns: u64,
    /// Members' clocks are assumed to agree within this after synchronisation, nanoseconds.
    pub max_skew_ns: u64,
    /// A clock offset beyond this is stepped, nanoseconds. A quarter of the smallest epoch applies
    /// instead, if that is smaller.
    pub clock_step_ns: u64,
    /// How fast a smaller offset is slewed, parts per million.
    pub clock_slew_ppm: u64,
    /// Most links to addresses outside the peer set.
    pub max_provisional_links: usize,
    /// Most replies per second to unverified sources outside the peer set.
    pub unproven_replies_per_second: u64,
}

impl Default for Tunables {
    fn default() -> Self {
        Tunables {
            fanout: Fanout::Auto,
            min_emit_interval_ns: MS,
            packets_per_second: 10_000,
            heartbeat_ns: 500 * MS,
            idle_heartbeat_ns: SECOND,
            ack_delay_ns: 25 * MS,
            hello_min_ns: 100 * MS,
            hello_max_ns: SECOND,
            peer_timeout_ns: 5 * SECOND,
            rto_min_ns: 60 * MS,
            rto_max_ns: SECOND,
            max_cells: 12_000_000,
            max_chunks: 24_000_000,
            origin_share_ppm: 500_000,
            max_origins: 4_096,
            max_epoch_groups: 8_192,
            dirty_log_entries: 1 << 20,
            cold_queue_rows: 1 << 17,
            urgent_rows: 1 << 15,
            repair_rows_per_second: 50_000,
            active_repairs: 4,
            repair_backoff_ns: 2 * SECOND,
            max_skew_ns: 250 * MS,
            clock_step_ns: 250 * MS,
            clock_slew_ppm: 500,
            max_provisional_links: 64,
            unproven_replies_per_second: 100,
        }
    }
}

//! The crate's bounds and tunables. The budgets keep each turn short, since the same thread serves
//! the gossip socket.

/// A millisecond, in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;
/// Dirty rows moved into the node in one turn.
pub const DIRTY_ROWS_PER_TURN: usize = 2_048;
/// Effects taken from the node in one turn.
pub const EFFECTS_PER_TURN: usize = 4_096;
/// Rows or totals whose memory is prefetched together.
pub(crate) const PREFETCH_ROWS: usize = 64;
/// Rows the scrub visits in one turn at most (also the speed of the first pass after a start).
pub const SCRUB_ROWS_PER_TURN: usize = 2_048;
/// The time over which a pass of the scrub is spread, unless short epochs need faster passes.
pub const SCRUB_PERIOD_NS: u64 = 60_000_000_000;
/// Rows of a table carry this many bits of the epoch.
pub const EPOCH_BITS: u32 = 22;
/// The scrub passes over a table at least this many times before its epoch numbers wrap. Four would
/// be the minimum.
pub const SCRUB_PASSES_PER_WRAP: u64 = 8;
/// Pause after a turn that moved something, for a member with peers.
pub const PAUSE_BUSY_NS: u64 = 1_000_000;
/// With this many cells, a turn that moves only keys far from their limit counts as idle. Among so
/// many keys, some row has always changed.
pub(crate) const CALM_FROM_CELLS: u64 = 65_536;
/// The shortest pause, during a burst of urgent updates.
pub const PAUSE_BURST_NS: u64 = 200_000;
/// The longest pause when idle.
pub const PAUSE_IDLE_MAX_NS: u64 = 10_000_000;
/// Bases kept at once (about 64 B each). Replayed token buckets keep their bases apart, and may
/// keep as many again.
pub const BASES_MAX: usize = 65_536;
/// Remote totals that may wait for an epoch too far ahead for the table (about 40 B each). Also
/// bounds the timers of replayed token buckets, and their keys that wait for saved counts.
pub const EARLY_MAX: usize = 65_536;
/// The most effects that the pump does not handle itself, and queues for the driver. Further ones
/// stay in the node.
pub const HANDED_ON_MAX: usize = 256;

/// How often the number of members is written to the table.
pub const MEMBERS_EVERY_NS: u64 = 50_000_000;

/// If cluster time moves against monotonic time by more than this between two turns, it was
/// stepped, and rules with `pace: strict` wait for a new window, since they cannot tell what they
/// have admitted in this one.
pub const CLOCK_JUMP_NS: u64 = 200_000_000;

/// The tunables of a [`crate::Pump`]; `Default` is what production uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunables {
    /// See [`DIRTY_ROWS_PER_TURN`].
    pub dirty_rows_per_turn: usize,
    /// See [`EFFECTS_PER_TURN`].
    pub effects_per_turn: usize,
    /// See [`SCRUB_ROWS_PER_TURN`].
    pub scrub_rows_per_turn: usize,
    /// See [`SCRUB_PERIOD_NS`].
    pub scrub_period_ns: u64,
    /// See [`PAUSE_BUSY_NS`].
    pub pause_busy_ns: u64,
    /// See [`PAUSE_IDLE_MAX_NS`].
    pub pause_idle_max_ns: u64,
    /// See [`BASES_MAX`].
    pub bases_max: usize,
    /// See [`EARLY_MAX`].
    pub early_max: usize,
}

impl Default for Tunables {
    fn default() -> Self {
        Tunables {
            dirty_rows_per_turn: DIRTY_ROWS_PER_TURN,
            effects_per_turn: EFFECTS_PER_TURN,
            scrub_rows_per_turn: SCRUB_ROWS_PER_TURN,
            scrub_period_ns: SCRUB_PERIOD_NS,
            pause_busy_ns: PAUSE_BUSY_NS,
            pause_idle_max_ns: PAUSE_IDLE_MAX_NS,
            bases_max: BASES_MAX,
            early_max: EARLY_MAX,
        }
    }
}

//! The crate's bounds and tunables. The budgets keep each turn short, since the same thread serves
//! the gossip socket.

/// A millisecond, in nanoseconds.
pub(crate) const MS: u64 = 1_000_000;
/// Rows or totals whose memory is prefetched together.
pub(crate) const PREFETCH_ROWS: usize = 64;
/// Rows of a table carry this many bits of the epoch.
pub(crate) const EPOCH_BITS: u32 = 22;
/// The scrub passes over a table at least this many times before its epoch numbers wrap. Four would
/// be the minimum.
pub(crate) const SCRUB_PASSES_PER_WRAP: u64 = 8;
/// With this many cells, a turn that moves only keys far from their limit counts as idle. Among so
/// many keys, some row has always changed.
pub(crate) const CALM_FROM_CELLS: u64 = 65_536;
/// The shortest pause, during a burst of urgent updates.
pub(crate) const PAUSE_BURST_NS: u64 = 200_000;
/// The most effects that the pump does not handle itself, and queues for the driver. Further ones
/// stay in the node.
pub(crate) const HANDED_ON_MAX: usize = 256;

/// How often the number of members is written to the table.
pub(crate) const MEMBERS_EVERY_NS: u64 = 50_000_000;

/// If cluster time moves against monotonic time by more than this between two turns, it was
/// stepped, and rules with `pace: strict` wait for a new window, since they cannot tell what they
/// have admitted in this one.
pub(crate) const CLOCK_JUMP_NS: u64 = 200_000_000;

/// The tunables of a [`crate::Pump`]; `Default` is what production uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunables {
    /// Dirty rows moved into the node in one turn.
    pub dirty_rows_per_turn: usize,
    /// Effects taken from the node in one turn.
    pub effects_per_turn: usize,
    /// Rows the scrub visits in one turn at most (also the speed of the first pass after a start).
    pub scrub_rows_per_turn: usize,
    /// The time over which a pass of the scrub is spread, unless short epochs need faster passes.
    pub scrub_period_ns: u64,
    /// Pause after a turn that moved something, for a member with peers.
    pub pause_busy_ns: u64,
    /// The longest pause when idle.
    pub pause_idle_max_ns: u64,
    /// Bases kept at once (about 64 B each). Replayed token buckets keep their bases apart, and may
    /// keep as many again.
    pub bases_max: usize,
    /// Remote totals that may wait for an epoch too far ahead for the table (about 40 B each). Also
    /// bounds the timers of replayed token buckets, and their keys that wait for saved counts.
    pub early_max: usize,
}

impl Default for Tunables {
    fn default() -> Self {
        Tunables {
            dirty_rows_per_turn: 2_048,
            effects_per_turn: 4_096,
            scrub_rows_per_turn: 2_048,
            scrub_period_ns: 60_000_000_000,
            pause_busy_ns: 1_000_000,
            pause_idle_max_ns: 10_000_000,
            bases_max: 65_536,
            early_max: 65_536,
        }
    }
}

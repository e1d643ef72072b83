//! The table's bounds and tunables. Names end in their unit.

/// Private tables of at least this many bytes request huge pages. A table of the default size
/// does not, so that it becomes resident only as it fills.
pub const HUGE_FROM_BYTES: usize = 128 << 20;

/// A pool of at least this many lines exceeds the CPU caches, and is prefetched.
pub const LARGE_FROM_ROWS: usize = 1 << 17;

/// Rules a table can hold.
pub const RULES_MAX: usize = u16::MAX as usize;

/// Ways of a set.
pub const WAYS: usize = 16;

/// The most sets in a pool, so that line numbers fit in 32 bits.
pub(crate) const SETS_MAX: u64 = 1 << 27;

/// A rule may hold this percentage of its declared cardinality in rows, so that two sets of sixteen
/// ways rarely overflow.
pub(crate) const ROWS_PERCENT: u64 = 125;

/// A new key considers its second set only when the first has this many rows, per 16 ways.
pub(crate) const FIRST_SET_FILL_WAYS: usize = 12;

/// The same for capped rules, and where rows differ in length: both need evenly filled sets.
pub(crate) const FIRST_SET_FILL_WAYS_MIXED: usize = 3;

/// Lines of the longest row: that of a window with 64 closed buckets that counts in units, and so
/// needs one more word.
pub(crate) const ROW_LINES_MAX: usize = 20;

/// A rule with a cardinality uses one set for every this many rows: few enough to leave the sets
/// to other rules, and enough to find one of its rows quickly.
pub(crate) const CAPPED_ROWS_PER_SET: u64 = 3;

/// Rows that a rule at its cap samples for one to give up.
pub(crate) const CAPPED_SAMPLE_ROWS: u64 = 96;

/// A rule may evict another rule's exhausted rows if that rule holds over this many times as much
/// memory.
pub(crate) const STARVED_RATIO: u64 = 16;

/// A rule's exhausted rows may also be evicted if it holds more of the pool than this, which is
/// past the pool's rated load of 80 %.
pub(crate) const HOARDING_PERCENT: u64 = 82;

/// A window with this limit is *open*: each charge carries its own limit, and eviction ranks its
/// rows without knowing their limits. spec: adm-30
pub const OPEN_LIMIT: u32 = u32::MAX;

/// A claim that is older than this was abandoned by a killed or stopped worker.
pub(crate) const CLAIM_STALE_NS: u64 = 2_000_000_000;

/// A claim records its start time in the row's head, in units of 2^20 ns (about a millisecond).
pub(crate) const STAMP_SHIFT: u32 = 20;

/// Attempts to get a row before the hits are admitted uncounted. An attempt fails only when another
/// worker makes progress. It also bounds the table's other retries after a lost race.
pub(crate) const CLAIM_ATTEMPTS_MAX: usize = 64;

/// A head that is ahead of now by at most this many epochs still counts, even if that is longer
/// than `HEAD_AHEAD_NS`.
pub const HEAD_AHEAD_EPOCHS_MIN: u64 = 2;

/// A head that is ahead of now by at most this time still counts: it was written while this caller
/// was stalled, or by a faster clock. A head beyond both bounds is *void*, and reads as empty.
pub const HEAD_AHEAD_NS: u64 = 2_000_000_000;

/// A window accepts remote totals up to this many epochs ahead of now, from peers whose clocks are
/// ahead.
pub(crate) const REMOTE_AHEAD_EPOCHS_MAX: i64 = 2;

/// Remote totals are accepted for this many epochs after they stop counting.
pub(crate) const REMOTE_GRACE_EPOCHS: i64 = 1;

/// A new key normally evicts a row of its own rule only on its second request (the doorkeeper). A
/// request of at least limit / this many hits does so at once.
pub(crate) const DOORKEEPER_SHARE: u32 = 8;

/// When the gossip thread collects a changed row's count, it also gets the closed buckets of this
/// much time before the head's epoch, and at least one. Those may have closed since it last looked.
pub(crate) const EXPORT_LOOKBACK_NS: u64 = 25_000_000;

/// Allowance for clock skew: a rule with `pace: strict` admits only in windows that begin at least
/// this long after its counters were created. The member's hits in earlier windows are unknown.
pub const CLOCK_SLACK_NS: u64 = 250_000_000;

/// The most charges in one decision. Further ones are admitted, and counted as unknown rules.
pub const CHARGES_MAX: usize = 255;

/// Later times (after the year 2262) are treated as a broken clock.
pub(crate) const NOW_MAX_NS: u64 = 1 << 63;

/// A word further than this many epochs from now is cleared by the *scrub*, the periodic scan of
/// the table. Words store 22 bits of their epoch, and an old word would look current again once
/// those wrap. This is a quarter of that period.
pub const SCRUB_AGE_EPOCHS: i64 = 1 << 20;

/// Rows that a migration, which copies the counts to a new table at a reload, visits between two
/// pauses.
pub(crate) const CARRY_ROWS_PER_PAUSE: usize = 256;

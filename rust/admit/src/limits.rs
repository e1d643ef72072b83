//! The crate's bounds and tunables. Names end in their unit.

/// A window is divided into at most this many buckets, which bounds the length of a row.
pub(crate) const BUCKETS_MAX: u64 = 64;

/// At most this many *closed* buckets count: `strict` and `weighted` count one more than the window
/// has.
pub const CLOSED_BUCKETS_MAX: usize = 64;

/// Remote hits may push a token bucket's debt this far past its depth, to allow for replication
/// lag. Less would over-admit under load, and more would deny for longer after a partition heals.
pub(crate) const REMOTE_SLACK_NS: u64 = 20_000_000;

/// The shortest interval of a replayed token bucket; others are a power of two times as long.
pub(crate) const INTERVAL_MIN_NS: u64 = 256_000_000;

/// A replayed token bucket's interval is its epoch (its replication interval) divided by this, then
/// rounded to a valid width.
pub(crate) const INTERVALS_PER_EPOCH: u64 = 8;

/// Intervals are at most 2^this times the shortest: two years.
pub(crate) const INTERVAL_SHIFT_MAX: u32 = 28;

/// A token bucket counts at most 2^this ticks for one hit.
pub const TICK_SHIFT_MAX: u32 = 10;

/// The finest tick is 2^-this nanoseconds.
pub(crate) const TICK_FINEST_SHIFT: u32 = 2;

/// The second, in nanoseconds.
pub const SECOND_NS: u64 = 1_000_000_000;

/// The longest header value.
pub const HEADER_BYTES_MAX: usize = 1_280;

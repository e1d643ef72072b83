//! The crate's bounds and tunables. Names end in their unit.
//!
//! They serve three parts of the crate. A window counts hits in *buckets* of time, which are
//! *closed* once they have ended, and a key's counts are one *row* of the counter table. A token
//! bucket measures its debt in *ticks*, which are fractions of a hit, and its *depth* is its burst
//! in ticks. A *replayed* token bucket is replicated as hits per *slot* of time. Finally,
//! `pace: paced` gives each member a share of the remaining quota per *slice* of time.

/// A window is divided into at most this many buckets, which bounds the length of a row.
pub const BUCKETS_MAX: u64 = 64;

/// At most this many *closed* buckets count: `strict` and `weighted` count one more than the window
/// has.
pub const CLOSED_BUCKETS_MAX: usize = 64;

/// Remote hits may push a token bucket's debt this far past its depth, to allow for replication
/// lag. Less would over-admit under load, and more would deny for longer after a partition heals.
pub const REMOTE_SLACK_NS: u64 = 20_000_000;

/// The shortest slot of a replayed token bucket; others are a power of two times as long.
pub const SLOT_MIN_NS: u64 = 256_000_000;

/// A replayed token bucket's slot is its epoch (its replication interval) divided by this, then
/// rounded to a valid width.
pub(crate) const SLOTS_PER_EPOCH: u64 = 8;

/// Slots are at most 2^this times the shortest: two years.
pub(crate) const SLOT_SHIFT_MAX: u32 = 28;

/// A token bucket counts at most 2^this ticks for one hit.
pub const TICK_SHIFT_MAX: u32 = 10;

/// The finest tick is 2^-this nanoseconds.
pub const TICK_FINEST_SHIFT: u32 = 2;

/// Slices of `paced` are at least 2^this nanoseconds (2 ms).
pub const SLICE_SHIFT_MIN: u8 = 21;

/// Slices of `paced` are at most 2^this nanoseconds (1.07 s).
pub const SLICE_SHIFT_MAX: u8 = 30;

/// The second, in nanoseconds.
pub const SECOND_NS: u64 = 1_000_000_000;

/// The longest header value.
pub const HEADER_BYTES_MAX: usize = 1_280;

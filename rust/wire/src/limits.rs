//! The size and range limits of the wire format, which writers and readers both check. A cluster
//! may mix releases, so raising a limit on the contents of a frame would make older members drop
//! frames.

/// Largest frame, trailer included. Fits the IPv6 minimum MTU of 1,280 bytes with 40 bytes of IPv6
/// and 8 bytes of UDP header. spec: wire-1
pub const MAX_FRAME_BYTES: usize = 1200;

/// Bytes of the fixed part of the header: version, flags, cluster, node, incarnation.
pub(crate) const HEADER_FIXED_BYTES: usize = 22;

/// Smallest frame: the fixed part and three one-byte varints (session, seq, sent-at).
pub const MIN_FRAME_BYTES: usize = HEADER_FIXED_BYTES + 3;

/// Bytes of the trailer of a signed frame: key id and truncated HMAC.
pub const TRAILER_BYTES: usize = 1 + MAC_BYTES;

/// Bytes of the message authentication code (HMAC-SHA256 cut to 128 bits).
pub(crate) const MAC_BYTES: usize = 16;

/// Most sections in one frame, which bounds the work per frame. spec: wire-13
pub const MAX_SECTIONS_PER_FRAME: usize = 128;

/// Largest epoch, the number of a time bucket: 48 bits hold 8,900 years of 1 ms buckets.
/// spec: wire-22
pub const MAX_EPOCH: u64 = (1 << 48) - 1;

/// Largest frame sequence number: 48 bits last 89 years at 100,000 frames per second.
pub const MAX_SEQ: u64 = (1 << 48) - 1;

/// Largest send time in microseconds: year 2255 as Unix time, so that nanoseconds fit an `i64`.
pub const MAX_SENT_AT_US: u64 = (1 << 53) - 1;

/// Bytes of a counter's key, which is a hash.
pub const KEY_BYTES: usize = 12;

/// Repair compares a hash for each partition of the keys, with at most 2^20 partitions. With ten
/// million keys, that is about ten keys in each. spec: wire-42
pub const MAX_PARTITIONS_LOG2: u8 = 20;

/// Width of the replay window in frames, the newest included. spec: wire-70
pub(crate) const REPLAY_WINDOW_FRAMES: u32 = 128;

/// Most signing keys in one key ring.
pub(crate) const MAX_KEYS: usize = 8;

/// Shortest key: 128 bits.
pub(crate) const MIN_KEY_BYTES: usize = 16;

/// Longest key. HMAC hashes longer keys first, so they would be no stronger.
pub(crate) const MAX_KEY_BYTES: usize = 64;

/// Largest version of a flag: 48 bits of milliseconds last 8,900 years. spec: wire-47
pub const MAX_FLAG_VERSION: u64 = (1 << 48) - 1;

/// Largest [ordinal](crate::Section::Ordinal) of a member.
pub const MAX_ORDINAL: u32 = 65_534;

/// Largest percentage that a flag can be set to.
pub const MAX_FLAG_PERCENT: u8 = 100;

//! This crate's limits and defaults.

/// The default size of a member's table: about 2,000 counters, so that hundreds of members fit in a
/// tab.
pub const TABLE_BYTES: usize = 256 << 10;
/// Longest text of rules, bytes.
pub const RULES_BYTES_MAX: usize = 64 << 10;
/// Longest text of a run or a command, bytes.
pub const RUN_BYTES_MAX: usize = 16 << 20;
/// The default duration of a burst.
pub const BURST_OVER_NS: u64 = 20_000_000;

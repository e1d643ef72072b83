//! The bounds of a replay.
//!
//! The logs can be far larger than memory, so these constants cap what is held at once, and say
//! when data moves to temporary files. Others tune the guesses about log formats and load
//! balancers.

use std::time::Duration;

/// Nanoseconds in a second.
pub(super) const SECOND_NS: u64 = 1_000_000_000;
/// Longer lines are skipped.
pub(super) const LINE_BYTES: usize = 64 << 10;
/// After this many lines without a request, a log's format is unknown if it is the only log, or if
/// most of them resemble requests.
pub(super) const UNRECOGNISED_LINES: u64 = 1_000;
/// Lines that are read from one log before the merge chooses again.
pub(super) const BATCH_LINES: usize = 256;
/// Bytes of requests that wait to be sorted. Beyond this, the oldest second is replayed early.
pub(super) const PENDING_BYTES: usize = 512 << 20;
/// The most logs that are open at once. More are read one by one, and sorted in a temporary file.
pub(super) const OPEN_LOGS: usize = 32;
/// Bytes of requests that are sorted in memory before they move to the temporary file of
/// `OPEN_LOGS`.
pub(super) const RUN_BYTES: usize = 8 << 20;
/// How deep the fields of a JSON line may be nested.
pub(super) const JSON_DEPTH: usize = 4;
/// The most wrappers around a line, such as a pod's name and a timestamp.
pub(super) const WRAPPERS: usize = 4;
/// How far out of order the lines of a cloud service may be, beyond `--reorder`. It writes a file
/// for up to an hour, in any order.
pub(super) const CLOUD_DISORDER_NS: u64 = 3_600 * SECOND_NS;
/// If more than this percentage of the requests is skipped, the report warns and `--suggest`
/// refuses to name a limit.
pub(super) const DROPPED_PERCENT: u64 = 1;
/// If all requests come from at most this many addresses, those may be load balancers rather than
/// clients.
pub(super) const BALANCERS: usize = 16;
/// Requests that are all examined for signs of load balancers.
pub(super) const SAMPLED_FIRST_REQUESTS: u64 = 1_000;
/// One in this many later requests is examined. It is a prime, so that balancers that take turns do
/// not fall into step with the sample.
pub(super) const SAMPLED_ONE_IN: u64 = 61;
/// The first size of a counter table, which doubles as it fills.
pub(super) const TABLE_START_BYTES: usize = 1 << 20;
/// Clients whose totals are in memory. More move to temporary files.
pub(super) const RESIDENT_CLIENTS: usize = 100_000;
/// Temporary files among which clients are divided. One is in memory at a time.
pub(super) const PARTITIONS: usize = 64;
/// The most intervals of a timeline.
pub(super) const TIMELINE_INTERVALS: u64 = 200;
/// The most characters of log text in one place of a report.
pub(super) const SHOWN_CHARS: usize = 300;
/// A suggested burst is at most what a rate refills in this time.
pub(super) const SUGGESTED_BURST_S: u64 = 10;
/// The highest suggested rate.
pub(super) const SUGGESTED_HITS_PER_S: u64 = 1 << 24;
/// How often progress is redrawn on a terminal.
pub(super) const PROGRESS_TERMINAL: Duration = Duration::from_millis(500);
/// How often a line of progress is written elsewhere.
pub(super) const PROGRESS_LINES: Duration = Duration::from_secs(5);

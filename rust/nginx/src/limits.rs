//! The module's bounds and defaults, with units in their names.

/// Smallest zone: the header, the statistics and one set of rows for a few rules.
pub(crate) const ZONE_BYTES_MIN: u64 = 64 << 10;
/// Largest zone.
pub(crate) const ZONE_BYTES_MAX: u64 = 1 << 40;
/// Zones of one configuration.
pub(crate) const ZONES_MAX: usize = 4_096;
/// Rules of one configuration: directives and rules file together.
pub(crate) const RULES_MAX: usize = 65_000;
/// Rules that `gabion_limit` may name at one level. Those of `gabion_domain` are not limited.
pub(crate) const RULES_PER_REQUEST_MAX: usize = 16;
/// Bindings of one rule, which are the variables or texts that make up its key.
pub(crate) const BINDINGS_MAX: usize = 8;
/// Attributes (named values of a request that rules read) that one configuration binds to
/// variables.
pub(crate) const BINDS_MAX: usize = 128;
/// Default of `gabion_storage_max_key_bytes`: every value that nginx accepts is counted.
pub(crate) const KEY_BYTES_DEFAULT: u64 = u64::MAX;
/// Default of `gabion_storage_max_descriptor_bytes`: nginx's own buffers bound a request.
pub(crate) const DESCRIPTOR_BYTES_DEFAULT: u64 = u64::MAX;
/// Largest value of those two directives.
pub(crate) const DESCRIPTOR_BYTES_MAX: u64 = 4 << 20;
/// Largest rules file.
pub(crate) const RULES_FILE_BYTES_MAX: u64 = gabion_rule::limits::MAX_DOCUMENT_BYTES as u64;
/// Default status of a rejected request.
pub const REJECT_STATUS_DEFAULT: u16 = 429;
/// Default content type of a rejection's body.
pub(crate) const BODY_TYPE_DEFAULT: &str = "text/plain";
/// Bytes of one request value that are logged.
pub(crate) const LOGGED_VALUE_BYTES_MAX: usize = 256;
/// Bytes of a log line's text. nginx cuts lines at 2,048, and its prefix and `event=` must fit too.
pub(crate) const LOGGED_TEXT_BYTES_MAX: usize = 1_900;
/// Copies of the statistics, of which each worker uses one, so that workers do not share cache
/// lines.
pub(crate) const STAT_SHARDS: usize = 8;
/// Length of a tick of the lease's deadline, ms.
pub(crate) const LEASE_TICK_MS: u64 = 10;
/// How long a lease lasts without renewal, in ticks: 500 ms.
pub(crate) const LEASE_TERM_TICKS: u32 = 50;
/// How often a worker polls the lease, and the holder renews it.
pub(crate) const LEASE_LOOK_MS: u64 = 100;
/// How long a worker waits for its driver to shut down.
pub(crate) const LEAVE_PATIENCE_MS: u64 = 1_000;
/// Pause before a worker's gossip restarts after a panic.
pub(crate) const RETRY_AFTER_FAILURE_MS: u64 = 1_000;
/// For how long after a read the gossip worker keeps its status fresh, since more reads often
/// follow.
pub(crate) const READERS_STAY_MS: u64 = 3_000;
/// Smallest buffer for that status. It takes an eighth of the zone, within these bounds.
pub(crate) const BOARD_BYTES_MIN: u64 = 12 << 10;
/// See [`BOARD_BYTES_MIN`].
pub(crate) const BOARD_BYTES_MAX: u64 = 256 << 10;
/// Rules with a Prometheus series of their own; the rest share one.
pub(crate) const RULE_SERIES_MAX: usize = 512;
/// Peers with a Prometheus series of their own. The JSON status lists as many as fit.
pub(crate) const PEER_SERIES_MAX: usize = 256;
/// Minimum interval between log lines of one kind about uncounted requests.
pub(crate) const LOG_EVERY_S: u64 = 10;
/// Pause before a worker reconnects to the leader or looks for a list, or a new leader asks again.
pub(crate) const EXACT_RETRY_MS: u64 = 5;
/// How long a new leader waits for workers to register the grants that their requests still hold.
/// The previous leader may take [`LEASE_LOOK_MS`] to notice a reload, and keeps their connections
/// until then.
pub(crate) const EXACT_HOLDS_MS: u64 = 2 * LEASE_LOOK_MS;
/// How long a leader that stops waits for its workers to use their grants.
pub(crate) const EXACT_CLOSE_MS: u64 = 250;
/// The size of the pipe through which old workers relay hits after a reload. It is the most that
/// Linux allows any user by default.
#[cfg(feature = "ngx-module")]
pub(crate) const RELAY_BYTES: i32 = 1 << 20;
/// The most keys whose hits a worker keeps while that pipe is full.
#[cfg(feature = "ngx-module")]
pub(crate) const RELAY_BACKLOG_KEYS_MAX: usize = 1 << 18;
/// How long an exiting worker waits for newer workers that make no room in that pipe.
#[cfg(feature = "ngx-module")]
pub(crate) const RELAY_PATIENCE_MS: u64 = 5_000;
/// How long the master waits for all workers to pause. Those that have paused wait meanwhile.
#[cfg(feature = "ngx-module")]
pub(crate) const PAUSE_PATIENCE_MS: u64 = 500;
/// How long a worker pauses for a master that stands still.
#[cfg(feature = "ngx-module")]
pub(crate) const PAUSE_MAX_MS: u64 = 5_000;
/// How long the leader of a fast stop waits for the other workers' last charges. nginx kills its
/// workers about 1.5 s into such a stop.
#[cfg(feature = "ngx-module")]
pub(crate) const FAST_STOP_PATIENCE_MS: u64 = 300;
/// Bytes of one read from the socket between a worker and the leader.
pub(crate) const EXACT_READ_BYTES: usize = 4 << 10;
/// When this many bytes wait to be sent to the leader, a worker decides further requests on local
/// counts instead of making them wait.
pub(crate) const EXACT_UNSENT_BYTES_MAX: usize = 8 << 20;
/// The least memory for slots, which requests in flight hold under concurrency limits and
/// reservations.
#[cfg(feature = "ngx-module")]
pub(crate) const SLOT_BYTES_MIN: u64 = 2 << 20;
/// A `gabion_limit_zone` whose rules hold slots adds this fraction of its size to their memory.
#[cfg(feature = "ngx-module")]
pub(crate) const SLOT_ZONE_FRACTION: u64 = 8;
/// How often a worker looks for the slots of workers that have crashed.
#[cfg(feature = "ngx-module")]
pub(crate) const SLOT_REAP_MS: u64 = 250;

//! Every bound and tunable of gabiond.
//!
//! These are not rate limits, but sizes, counts and timeouts. Most names that end in `_DEFAULT`,
//! `_MIN` or `_MAX` give the default and the range of a setting, which the module `config` applies.

use std::time::Duration;

/// Default `server.max_connections`. Further connections wait in the listen backlog.
pub(crate) const CONNECTIONS_DEFAULT: usize = 65_536;
/// Maximum `server.max_connections`.
pub(crate) const CONNECTIONS_MAX: u64 = 1_000_000;
/// Default `server.max_streams_per_connection`. It is large because Envoy sends its backlog on a
/// new connection before it learns the limit.
pub(crate) const STREAMS_DEFAULT: u32 = 16_384;
/// Maximum `server.max_streams_per_connection`.
pub(crate) const STREAMS_MAX: u64 = 65_536;
/// Default `server.max_request_bytes`. `storage.max_descriptor_bytes` applies as well.
pub(crate) const REQUEST_BYTES_DEFAULT: usize = 4 << 20;
/// Maximum `server.max_request_bytes`.
pub(crate) const REQUEST_BYTES_MAX: u64 = 64 << 20;
/// Default `server.max_header_bytes`. Envoy accepts up to 8 MiB of headers from a client, and
/// tracing or `initial_metadata` copies them into the call.
pub(crate) const HEADER_BYTES_DEFAULT: u32 = 16 << 20;
/// Maximum `server.max_header_bytes`.
pub(crate) const HEADER_BYTES_MAX: u64 = 64 << 20;
/// Longest value of a request header that is used, or kept while its call waits for the message.
pub(crate) const METADATA_VALUE_BYTES: usize = 1 << 10;
/// The most bytes that a gRPC connection reads before it answers the calls in them.
pub(crate) const BATCH_BYTES: usize = 64 << 10;
/// Bytes of a request's entries that dynamic metadata repeats. Clients accept 4 MiB, and replacing
/// invalid UTF-8 can triple the size.
pub(crate) const ECHOED_BYTES: usize = 1 << 20;
/// Streams that a client of an embedded tonic server may reset before they are served. gabiond's
/// own server has no such limit, because it reads in batches.
pub(crate) const RESET_STREAMS: usize = 64;
/// Streams with HTTP/2 protocol errors after which a connection is closed. Each queues a reset
/// frame, so without a bound a client that does not read could pile them up.
pub(crate) const FAULTY_STREAMS: usize = 1_024;
/// Default `server.keepalive_interval`.
pub(crate) const KEEPALIVE_EVERY: Duration = Duration::from_secs(60);
/// Default `server.keepalive_timeout`.
pub(crate) const KEEPALIVE_ANSWER: Duration = Duration::from_secs(20);
/// Default `server.handshake_timeout`: the time for the handshake and the first bytes.
pub(crate) const FIRST_WORD: Duration = Duration::from_secs(10);
/// Default `server.idle_timeout`. A reply to a keepalive ping counts as activity.
pub(crate) const ENVOY_IDLE: Duration = Duration::from_secs(180);
/// The initial size of a call's encode and decode buffers, which grow as needed.
pub(crate) const CALL_BUFFER_BYTES: usize = 1 << 10;
/// Bytes that a stream's encoder buffers before it yields them.
pub(crate) const CALL_YIELD_BYTES: usize = 32 << 10;
/// Default `server.write_timeout`.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The minimum of every connection timeout and interval.
pub(crate) const CONNECTION_TIME_MIN_NS: u64 = 10_000_000;
/// The maximum of every connection timeout and interval: a week.
pub(crate) const CONNECTION_TIME_MAX_NS: u64 = 7 * 86_400 * 1_000_000_000;
/// Default `server.socket_mode`.
pub(crate) const SOCKET_MODE_DEFAULT: u32 = 0o660;
/// The longest Unix socket path that Linux accepts.
pub(crate) const SOCKET_PATH_BYTES: usize = 107;
/// The listen backlog of each port.
pub(crate) const BACKLOG: i32 = 4_096;
/// The largest certificate or key file.
pub(crate) const CERTIFICATE_BYTES: u64 = 1 << 20;
/// How often certificate files are polled for changes.
pub(crate) const CERTIFICATE_LOOK: Duration = Duration::from_secs(1);
/// How long before a certificate expires warnings start.
pub(crate) const CERTIFICATE_WARN: Duration = Duration::from_secs(14 * 86_400);
/// How often the expiry warning is repeated.
pub(crate) const CERTIFICATE_WARN_EVERY: Duration = Duration::from_secs(6 * 3_600);
/// The most open connections on the admin port.
pub(crate) const ADMIN_CONNECTIONS: usize = 64;
/// The idle timeout of admin connections.
pub(crate) const ADMIN_IDLE: Duration = Duration::from_secs(30);
/// The most header lines in a forward-auth call. More get 431.
pub(crate) const FORWARD_AUTH_HEADERS: usize = 1_024;
/// How long the rest of a rejected forward-auth call is read and discarded.
pub(crate) const FORWARD_AUTH_LINGER: Duration = Duration::from_secs(5);
/// The smallest read buffer that hyper accepts.
pub(crate) const HTTP1_BUFFER_BYTES_MIN: usize = 8 << 10;
/// The delay after a failed `accept`, which usually means that file descriptors ran out.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The most files in an envoyproxy/ratelimit directory. It exceeds the limit on rules.
pub(crate) const REFERENCE_FILES: usize = 1 << 17;
/// The deepest nesting of subdirectories in an envoyproxy/ratelimit directory.
pub(crate) const REFERENCE_DEPTH: usize = 16;

/// Descriptors of one request that are evaluated by default: all.
pub(crate) const DESCRIPTORS_DEFAULT: u32 = DESCRIPTORS_MAX;
/// Most descriptors in one request. A request with more is denied as too large.
pub(crate) const DESCRIPTORS_MAX: u32 = 4_096;
/// Most entries of a descriptor that is matched whole. `match: request` rules read any number.
pub(crate) const ENTRIES_MAX: usize = gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
/// Bytes of keys and values in one request by default: whatever fits in a message.
pub(crate) const DESCRIPTOR_BYTES_DEFAULT: u64 = DESCRIPTOR_BYTES_MAX;
/// Maximum `storage.max_descriptor_bytes`.
pub(crate) const DESCRIPTOR_BYTES_MAX: u64 = REQUEST_BYTES_MAX;
/// Bytes of the entries of one descriptor by default: whatever fits in a message.
pub(crate) const KEY_BYTES_DEFAULT: u64 = DESCRIPTOR_BYTES_MAX;

/// Maximum `storage.override_cardinality`.
pub(crate) const OVERRIDES_MAX: u64 = 1 << 28;

/// The memory estimate's allowance for the program, its threads and its connections.
pub(crate) const PROCESS_BYTES: u64 = 32 << 20;
/// The memory estimate's allowance for one rule, including parsing.
pub(crate) const RULE_BYTES: u64 = 4 << 10;

/// Default `drain_timeout`.
pub(crate) const DRAIN_DEFAULT: Duration = Duration::from_secs(5);
/// Maximum `drain_timeout`.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(600);

/// Messages logged per call site in one [`LOG_WINDOW`]; the rest are only counted.
pub(crate) const LOG_MESSAGES_PER_WINDOW: u32 = 10;
/// The window of [`LOG_MESSAGES_PER_WINDOW`].
pub(crate) const LOG_WINDOW: Duration = gabion_support::throttle::LOG_WINDOW;
/// Call sites that are throttled separately; any further ones share one allowance.
pub(crate) const LOG_KINDS: usize = 512;

/// Default `observe.sample`: one in this many decisions is sampled.
pub(crate) const SAMPLE_DEFAULT: u32 = gabion_observe::sampling::EVERY_DEFAULT;
/// Maximum `observe.sample`.
pub(crate) const SAMPLE_MAX: u32 = 1_000_000;
/// How often spans are sent to the collector.
pub(crate) const TRACE_EXPORT_EVERY: Duration = Duration::from_secs(1);
/// The default timeout of a span export.
pub(crate) const TRACE_EXPORT_PATIENCE: Duration = Duration::from_secs(5);
/// Default `traces.sample_every`.
pub(crate) const TRACE_SAMPLE_DEFAULT: u32 = 1_000;
/// Default `log.denials`, per rule per second.
pub(crate) const DENIALS_DEFAULT: u16 = 1;
/// Maximum `log.denials`.
pub(crate) const DENIALS_MAX: u16 = 1_000;
/// Default `observe.rule_series`. The remaining rules share one series.
pub(crate) const RULE_SERIES_DEFAULT: usize = 500;
/// Maximum `observe.rule_series`.
pub(crate) const RULE_SERIES_MAX: usize = 10_000;
/// Default `observe.value_series`. A rule's remaining values share one series.
pub(crate) const VALUE_SERIES_DEFAULT: usize = gabion_observe::values::SERIES_DEFAULT;
/// Maximum `observe.value_series`.
pub(crate) const VALUE_SERIES_MAX: usize = 100_000;
/// Peers that get metric series of their own, in the order of their addresses.
pub(crate) const PEER_SERIES_MAX: usize = 64;

/// The most limits that applications may declare.
pub(crate) const DECLARED_LIMITS_MAX: usize = 2_000;

/// How long a declared limit withstands the renewals of another release. Workers renew every 10 s.
pub(crate) const DECLARED_LIMIT_LEASE: Duration = Duration::from_secs(30);
/// How long an application's first request waits for the stored counts and those of the peers.
pub(crate) const READY_WAIT: Duration = Duration::from_secs(2);

/// Largest configuration file.
pub(crate) const CONFIG_BYTES: u64 = gabion_rule::limits::MAX_DOCUMENT_BYTES as u64;

/// How often configuration files are polled for changes.
pub(crate) const WATCH_EVERY: Duration = gabion_support::watch::EVERY;
/// Polling slows down so that it uses at most one part in this many of a core.
pub(crate) const WATCH_TIME_PART: u32 = 20;
/// Rule changes that a reload logs individually; the rest are only counted.
pub(crate) const CHANGES_LOGGED: usize = 200;
/// Default `expiry` of a rule: how long a slot that is never released stays in use. It is Envoy's
/// default `stream_idle_timeout`.
pub(crate) const SLOT_EXPIRY_NS: u64 = 300_000_000_000;
/// The successive pauses of a refund, while it waits for gossip to bring the hits that it gives
/// back, which a peer may have admitted. They add up to twice the default
/// `gossip.heartbeat_interval`.
pub(crate) const REFUND_WAITS_MS: [u64; 10] = [2, 8, 30, 60, 100, 100, 100, 100, 200, 300];
/// How many of the concurrency slots that a gRPC connection has handed out are remembered, so that
/// they can be taken back if their calls are cancelled.
pub(crate) const REVOCABLE_SLOTS: usize = 1_024;

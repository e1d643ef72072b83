//! The bounds and intervals of peer discovery.
//!
//! A source keeps its last peers while it fails, so the retry intervals only decide how soon a
//! change is seen.

/// Maximum size of a peer set. The lowest addresses are kept and the overflow is reported.
pub(crate) const MAX_PEERS: usize = 4096;
/// Maximum size of a peer file.
pub(crate) const MAX_FILE_BYTES: u64 = 1 << 20;
/// Polling interval of a peer file.
pub(crate) const FILE_POLL_MS: u64 = 1_000;
/// Polling interval of a peer file that has just changed.
pub(crate) const FILE_SETTLE_MS: u64 = 250;
/// How long a file that looks incomplete (no address, or no final newline) must stay unchanged
/// before it is accepted.
pub(crate) const FILE_UNFINISHED_MS: u64 = 3_000;
/// Shortest pause between two resolutions of a name, whatever its time to live.
pub(crate) const DNS_MIN_REFRESH_MS: u64 = 1_000;
/// Shortest pause before a resolution that gossip from an unknown host brings forward.
pub(crate) const DNS_EARLY_REFRESH_MS: u64 = 2_000;
/// Longest pause between two resolutions of a name, whatever its time to live.
pub(crate) const DNS_MAX_REFRESH_MS: u64 = 60_000;
/// First pause after a failed resolution; it doubles up to [`DNS_MAX_RETRY_MS`].
pub(crate) const DNS_MIN_RETRY_MS: u64 = 1_000;
/// Longest pause after a failed resolution.
pub(crate) const DNS_MAX_RETRY_MS: u64 = 5_000;
/// How long a name must keep returning no addresses before its peers are dropped.
pub(crate) const DNS_NEGATIVE_GRACE_MS: u64 = 30_000;
/// Time one query to one name server may take.
pub(crate) const DNS_QUERY_TIMEOUT_MS: u64 = 2_000;
/// Time one resolution, all servers and both families, may take.
pub(crate) const DNS_RESOLVE_TIMEOUT_MS: u64 = 10_000;
/// Time the A or AAAA query for one absolute name may take, including retries.
pub(crate) const DNS_FAMILY_TIMEOUT_MS: u64 = 6_500;
/// How long a name of the search list may stay unanswered before the next is queried as well.
pub(crate) const DNS_SEARCH_STAGGER_MS: u64 = 250;
/// How long a new peer list waits for its host names before the other peers are used.
pub(crate) const DNS_FIRST_ANSWER_MS: u64 = 2_500;
/// Pause between two resolutions of a name that is in the hosts file.
pub(crate) const HOSTS_REFRESH_MS: u64 = 2_000;
/// Names that one source resolves at the same time, which bounds its open sockets.
pub(crate) const MAX_CONCURRENT_RESOLUTIONS: usize = 32;
/// Minimum interval between reports of the same error.
pub(crate) const REPORT_AGAIN_MS: u64 = 60_000;
/// Minimum interval between reports of the same RBAC error, whose message is long.
pub(crate) const REPORT_ADVICE_AGAIN_MS: u64 = 3_600_000;

/// Maximum number of watched namespaces.
pub(crate) const MAX_NAMESPACES: usize = 64;
/// Maximum number of configured Services.
pub(crate) const MAX_SERVICES: usize = 256;
/// Maximum length of untrusted text in a message.
pub(crate) const MAX_TEXT_CHARS: usize = 300;
/// Initial backoff after a failed API request. It doubles up to [`KUBE_MAX_RETRY_MS`], and jitter
/// shortens it by up to half.
pub(crate) const KUBE_MIN_RETRY_MS: u64 = 500;
/// Longest pause after a request failed, unless the server asks for a longer one.
pub(crate) const KUBE_MAX_RETRY_MS: u64 = 15_000;
/// Longest pause that the server may ask for (Retry-After).
pub(crate) const KUBE_MAX_RETRY_AFTER_MS: u64 = 300_000;
/// A watch that the server ends sooner than this counts as failed: the next one waits.
pub(crate) const KUBE_SHORT_WATCH_MS: u64 = 5_000;
/// Server-side timeout of a watch, after which it is reopened.
pub(crate) const KUBE_WATCH_S: u32 = 290;
/// Idle time before TCP keepalive probes start.
pub(crate) const KUBE_KEEPALIVE_MS: u64 = 30_000;
/// Timeout for response headers.
pub(crate) const KUBE_ANSWER_MS: u64 = 30_000;
/// How long a connection may be silent: the server sends bookmarks about every minute.
pub(crate) const KUBE_SILENCE_MS: u64 = 100_000;
/// Timeout for connecting to the API server.
pub(crate) const KUBE_CONNECT_MS: u64 = 5_000;
/// Consecutive failures after which credentials are reloaded, the client rebuilt and slices
/// relisted.
pub(crate) const KUBE_FAILURES_BEFORE_RECONNECT: u32 = 5;
/// Maximum size of a list response (a slice of 100 endpoints is about 40 KB).
pub(crate) const KUBE_MAX_LIST_BYTES: u64 = 64 << 20;
/// Maximum size of a watch event; the server stores no larger object.
pub(crate) const KUBE_MAX_EVENT_BYTES: u64 = 4 << 20;

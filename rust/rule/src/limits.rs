//! Size limits and defaults for rules, descriptors and policy files.
//!
//! The bounds limit the memory and the time that a configuration can cost. Most are checked when it
//! loads, and exceeding one is then an error that names the bound.

/// Maximum rules in a configuration. Rules are indexed by `u16`, whose last value is unused.
pub const MAX_RULES: usize = 65_535;
/// Capacity of [`crate::Matches`] and of the output of [`crate::RuleTable::gather`].
pub const MAX_MATCHED_RULES: usize = 16;
/// Maximum entries in a descriptor, in a rule or a request.
pub const MAX_DESCRIPTOR_ENTRIES: usize = 32;
/// Maximum length of a descriptor key, pattern, domain or limiter name.
pub(crate) const MAX_NAME_BYTES: usize = 1024;
/// The longest value or pattern in a rule, which is more than proxies accept in a header.
pub(crate) const MAX_VALUE_BYTES: usize = 65_536;
/// Maximum combinations of exact, any and prefix lengths for one domain and set of keys. Each costs
/// a binary search per request, so this bounds the work of a match.
pub(crate) const MAX_SIGNATURES_PER_GROUP: usize = 256;
/// Maximum limiters, which are names of other rules' counters, in one rule's `replaces`.
pub(crate) const MAX_REPLACED: usize = 256;
/// Index lookups after which the search for rules that never match gives up on a set of keys with
/// more than [`MAX_SIGNATURES_PER_GROUP`] signatures.
pub(crate) const MAX_NEVER_MATCH_COMPARISONS: usize = 4_000_000;
/// Maximum buckets that count towards a window, including the current one. A sliding window is
/// divided into buckets of time, which expire one by one.
pub(crate) const MAX_LIVE_BUCKETS: u64 = 64;
/// Shortest bucket, and so the shortest window: 1 ms.
pub(crate) const MIN_BUCKET_NS: u64 = 1_000_000;
/// Longest window, and the longest time a token bucket may need to fill: 400 days.
pub const MAX_WINDOW_NS: u64 = 400 * 86_400 * 1_000_000_000;
/// A sentinel window length that means calendar months in UTC: 1 ns less than their mean length.
pub const CALENDAR_MONTH_NS: u64 = 2_629_746_000_000_000 - 1;
/// A sentinel window length that marks a `concurrency` rule, whose limit is on the requests in
/// flight. It is 7 ns more than a second, so that no ordinary window has this length.
pub(crate) const IN_FLIGHT_NS: u64 = 1_000_000_007;
/// Fastest rate of a token bucket, in hits per second.
pub const MAX_HITS_PER_SECOND: u64 = u32::MAX as u64;
/// Shortest epoch of a token bucket.
pub const MIN_TOKEN_EPOCH_NS: u64 = 1_000_000_000;
/// Maximum digits in a rate, before and after the decimal point combined.
pub(crate) const MAX_RATE_DIGITS: usize = 18;
/// Default error budget: 1%. That is the part of the remaining quota that may be used before it has
/// been replicated.
pub const DEFAULT_ERROR_BUDGET_PPM: u32 = 10_000;
/// Largest error budget: 100%.
pub(crate) const MAX_ERROR_BUDGET_PPM: u32 = 1_000_000;
/// Maximum size of a policy document.
pub const MAX_DOCUMENT_BYTES: usize = 64 << 20;
/// Maximum nodes written in a policy document. Aliases may add at most as many again.
pub(crate) const MAX_DOCUMENT_NODES: usize = 4_000_000;
/// Nodes that YAML aliases and merge keys may add to a document of any size. The bound keeps a
/// small document from expanding into a huge one.
pub(crate) const MAX_ALIAS_NODES: usize = 100_000;
/// Text bytes that aliases and merge keys may add to a document of any size.
pub(crate) const MAX_ALIAS_BYTES: usize = 4 << 20;
/// Nodes that aliases may add per written node, where that exceeds [`MAX_ALIAS_NODES`].
pub(crate) const ALIAS_NODES_PER_NODE: usize = 32;
/// Bytes that aliases may add per written node, where that exceeds [`MAX_ALIAS_BYTES`].
pub(crate) const ALIAS_BYTES_PER_NODE: usize = 512;
/// Maximum nesting depth of a YAML document as written, before aliases are expanded.
pub(crate) const MAX_DOCUMENT_DEPTH: usize = 64;
/// Maximum errors reported for one document; the rest are only counted.
pub(crate) const MAX_REPORTED_ERRORS: usize = 64;
/// How many unknown names in `replaces` get a suggestion, each of which costs a scan of all
/// limiters.
pub(crate) const MAX_SUGGESTED_LIMITERS: usize = 8;
/// Maximum flags in a configuration, equal to the number that a member stores for its cluster. A
/// flag switches rules on or off at run time.
pub const MAX_FLAGS: usize = 1_024;
/// Maximum size of a denial's body.
pub const MAX_RAW_BODY_BYTES: usize = 16 << 10;
/// Maximum length of a denial's `content-type`.
pub(crate) const MAX_CONTENT_TYPE_BYTES: usize = 128;
/// Rules with `match: request` up to which a domain's metrics count why each rule did not apply. In
/// a larger domain, they leave out the rules that its index excludes.
pub const MAX_REQUEST_RULES: usize = 256;
/// Maximum alternatives in one `only_if` or `except_if`.
pub(crate) const MAX_ALTERNATIVES: usize = 16;
/// Maximum attributes that one alternative tests.
pub(crate) const MAX_CLAUSES: usize = 16;
/// Maximum patterns for one attribute of an alternative, or statuses in a `charge`.
pub(crate) const MAX_PATTERNS: usize = 256;
/// Maximum tiers in a rule, which are the limits among which an attribute's value selects.
pub(crate) const MAX_TIERS: usize = 64;
/// Maximum values in a descriptor's `known`, the values that have a counter of their own instead of
/// the fallback's.
pub(crate) const MAX_KNOWN: usize = 4_096;
/// How many rules with `replaces`, and how many with `last`, a request tracks without allocating.
pub const MAX_STANDING: usize = 64;
/// Maximum custom headers in a denial.
pub(crate) const MAX_RAW_HEADERS: usize = 16;
/// Maximum length of a custom header's name, and of its value.
pub(crate) const MAX_RAW_HEADER_BYTES: usize = 1_024;
/// Maximum attributes in a rule's `log.fields`.
pub const MAX_LOG_FIELDS: usize = 4;
/// Maximum length of a name in `log.fields`.
pub const MAX_LOG_NAME_BYTES: usize = 32;
/// Maximum length of a rule's `log.message`.
pub const MAX_LOG_MESSAGE_BYTES: usize = 64;
/// Maximum derived attributes, which a policy computes from others, in a configuration.
pub const MAX_DERIVED_ATTRIBUTES: usize = 64;
/// Maximum raw attributes, which the adapter supplies, that a configuration refers to.
pub const MAX_SOURCE_ATTRIBUTES: usize = 4_096;
/// Maximum values in one lookup.
pub const MAX_LOOKUP_VALUES: usize = 100_000;
/// Maximum networks in a list, including those of its presets.
pub const MAX_NETWORKS: usize = 10_000;

//! The settings of the `storage` section.
//!
//! `config` reads them. The first two size the table, the fixed block of memory that holds all
//! counters. The engine applies the others to each request, whose *descriptors* are lists of
//! key-value entries. A *limit override* is a limit that a descriptor states for itself.

/// The table's size and the request size limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// Memory of the counter table, bytes.
    pub table_bytes: u64,
    /// Counters per time unit for limit overrides. 0 ignores overrides, and `None` leaves the
    /// table's size as the only bound.
    pub override_cardinality: Option<u32>,
    /// How many descriptors of a request are evaluated.
    pub max_descriptor_count: usize,
    /// The most bytes of keys and values in a request; a larger one gets `OVER_LIMIT`.
    pub max_descriptor_bytes: u64,
    /// The most bytes of keys and values in a descriptor; a larger one is skipped.
    pub max_key_bytes: u64,
}

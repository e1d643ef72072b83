//! The settings of the `storage` section.

use gabion::config::values::{number, size};
use serde::Deserialize;

use crate::limits::{self, DESCRIPTOR_BYTES_MAX, DESCRIPTORS_MAX, OVERRIDES_MAX};

/// The table's size and the request size limits.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Storage {
    /// Memory of the counter table, in bytes. That key is read with the shared settings.
    #[serde(skip)]
    pub table_bytes: u64,
    /// Counters per time unit for limit overrides. 0 ignores overrides, and `None` leaves the
    /// table's size as the only bound.
    #[serde(deserialize_with = "number::<0, OVERRIDES_MAX, _, _>")]
    pub override_cardinality: Option<u32>,
    /// How many descriptors of a request are evaluated.
    #[serde(deserialize_with = "number::<1, { DESCRIPTORS_MAX as u64 }, _, _>")]
    pub max_descriptor_count: usize,
    /// The most bytes of keys and values in a request; a larger one gets `OVER_LIMIT`.
    #[serde(deserialize_with = "size::<1, DESCRIPTOR_BYTES_MAX, _, _>")]
    pub max_descriptor_bytes: u64,
    /// The most bytes of keys and values in a descriptor; a larger one is skipped.
    #[serde(deserialize_with = "size::<1, DESCRIPTOR_BYTES_MAX, _, _>")]
    pub max_key_bytes: u64,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            table_bytes: gabion::config::TABLE_BYTES_DEFAULT,
            override_cardinality: None,
            max_descriptor_count: limits::DESCRIPTORS_DEFAULT as usize,
            max_descriptor_bytes: limits::DESCRIPTOR_BYTES_DEFAULT,
            max_key_bytes: limits::KEY_BYTES_DEFAULT,
        }
    }
}

//! The keys of limit overrides.

use crate::OverrideUnit;
use crate::key::{Key, KeyHasher};

/// The key of a descriptor under any limit of this unit, so that its usage outlasts a change of
/// limit. [`KeyHasher::override_key`] is that of release 0.2 and before.
// spec: rule-37
pub fn key(
    hasher: &KeyHasher,
    unit: OverrideUnit,
    domain: &[u8],
    entries: &[(&[u8], &[u8])],
) -> Key {
    hasher.key_of_override(unit, u64::MAX, domain, entries)
}

//! The counter keys of limit overrides. An override is a limit that a caller sends with its
//! request, such as 100 per minute, in place of a configured rule.

use crate::OverrideUnit;
use crate::key::{Key, KeyHasher};

/// The key of a descriptor under any limit of this unit, so that its usage outlasts a change of
/// limit. Release 0.2 and earlier hash the limit too, which [`KeyHasher::override_key`] still does.
/// Here `u64::MAX` takes its place.
// spec: rule-37
pub fn key(
    hasher: &KeyHasher,
    unit: OverrideUnit,
    domain: &[u8],
    entries: &[(&[u8], &[u8])],
) -> Key {
    hasher.key_of_override(unit, u64::MAX, domain, entries)
}

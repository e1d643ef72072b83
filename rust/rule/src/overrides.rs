//! The counter keys of limit overrides. An override is a limit that a caller sends with its
//! request, such as 100 per minute, in place of a configured rule.

use crate::key::{Key, KeyHasher};
use crate::{ClusterTime, OverridePeriod, OverrideUnit};

const SECOND_NS: u64 = 1_000_000_000;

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

/// The key of a descriptor in the current window of a period that is shorter than its unit.
// spec: rule-30
pub fn key_in_window(
    hasher: &KeyHasher,
    period: OverridePeriod,
    now: ClusterTime,
    domain: &[u8],
    entries: &[(&[u8], &[u8])],
) -> Key {
    let length_s = period.length_ns() / SECOND_NS;
    let start_s = period.start_ns(now) / SECOND_NS;
    // 600 s from second 1,200 are 0x0000_0258_0000_04B0. The upper half is never 0 or all ones, so
    // the word differs from every limit and from the `u64::MAX` of `key`.
    let window = (length_s << 32) | (start_s & 0xFFFF_FFFF);
    hasher.key_of_override(period.unit(), window, domain, entries)
}

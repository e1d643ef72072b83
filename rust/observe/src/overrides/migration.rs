//! Finds the stored counts of limit overrides from releases up to 0.2, which hashed the limit into
//! the counter's key. Their windows last up to a year. spec: rule-37

use gabion_rule::{Key, KeyHasher};

use super::Override;

/// The key under which a state file of those releases has this override's count; `None` if the
/// limit is not known.
pub(super) fn stored_key(call: &Override<'_>, hasher: &KeyHasher) -> Option<Key> {
    Some(hasher.override_key(call.unit, call.limit?, call.domain, call.entries))
}

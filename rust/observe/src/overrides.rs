//! Chooses the counter of a *limit override*: a descriptor (a list of `key=value` pairs) that
//! brings its own limit, as Envoy can send to gabiond. spec: rule-37
//!
//! Release 0.2 hashes the limit into the counter's key, and later releases do not. Members of both
//! must count on the same key during a rolling upgrade, or each would see only a part of a client's
//! hits. So each request chooses between the two keys.

use gabion_pipeline::Entry;
use gabion_rule::{Key, KeyHasher, OverrideUnit, RuleIdx, overrides};
use gabion_table::{Mem, Table};

/// The domain under which limit overrides are reported.
pub const OVERRIDE_DOMAIN: &str = "(overrides)";

/// A descriptor that brings its own limit.
pub struct Override<'o> {
    /// The limit's unit.
    pub unit: OverrideUnit,
    /// The hits per unit, if they are known.
    pub limit: Option<u32>,
    /// The request's domain.
    pub domain: &'o [u8],
    /// The descriptor's entries.
    pub entries: &'o [Entry<'o>],
}

impl Override<'_> {
    /// Returns the key to count under, and then the other key.
    ///
    /// The key of release 0.2 is used while it has more hits, so that its count is not lost. It is
    /// also used for a client without hits while a peer of that release runs, so that both count
    /// together.
    pub fn keys(
        &self,
        hasher: &KeyHasher,
        (table, index): (&Table<impl Mem>, RuleIdx),
        now_ns: u64,
    ) -> (Key, Key) {
        let key = overrides::key(hasher, self.unit, self.domain, self.entries);
        let Some(limit) = self.limit else {
            return (key, key);
        };
        let earlier = hasher.override_key(self.unit, limit, self.domain, self.entries);
        let used = table.read(index, key, now_ns).used;
        let used_earlier = table.read(index, earlier, now_ns).used;
        if used_earlier > used
            || used == 0
                && table
                    .denied_keys()
                    .is_some_and(|keys| keys.has_earlier_peer())
        {
            (earlier, key)
        } else {
            (key, earlier)
        }
    }
}

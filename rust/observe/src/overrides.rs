//! Chooses the counter of a descriptor that brings its own limit, a *limit override*. spec: rule-37

mod migration;

use gabion_pipeline::Entry;
use gabion_rule::{ClusterTime, Key, KeyHasher, OverrideUnit, RuleIdx, overrides};
use gabion_table::{Mem, Table};

/// The domain under which limit overrides are reported.
pub const OVERRIDE_DOMAIN: &str = "(overrides)";

/// The unit of the limit overrides that are counted at an index; `None` for the index of a rule.
pub fn override_unit_at(table: &gabion_rule::RuleTable, index: RuleIdx) -> Option<OverrideUnit> {
    let position = usize::from(index).checked_sub(table.rules().len())?;
    OverrideUnit::ALL.get(position).copied()
}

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
    /// The key in an old state file is used while it has more hits, so that its count is not lost.
    pub fn keys(
        &self,
        hasher: &KeyHasher,
        table: &Table<impl Mem>,
        index: RuleIdx,
        now: ClusterTime,
    ) -> (Key, Key) {
        let key = overrides::key(hasher, self.unit, self.domain, self.entries);
        let Some(stored) = migration::stored_key(self, hasher) else {
            return (key, key);
        };
        if table.read(index, stored, now).used > table.read(index, key, now).used {
            (stored, key)
        } else {
            (key, stored)
        }
    }
}

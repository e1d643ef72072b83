//! Lists the keys of a rule, for the admin API. Only reads.

use gabion_rule::{Key, RuleIdx};

use crate::Table;
use crate::mem::Mem;

impl<M: Mem> Table<M> {
    /// Visits the keys that a rule has rows for, expired ones included, in evenly spread sets of at
    /// most `rows_max` rows together. Returns the number of rows that it looked at.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn each_key(&self, rule: RuleIdx, rows_max: u64, mut visit: impl FnMut(Key)) -> u64 {
        match self.sub(rule) {
            Some(sub) => self.each_row(sub, rows_max, |row| visit(row.key)),
            None => 0,
        }
    }
}

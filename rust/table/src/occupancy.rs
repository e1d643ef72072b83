//! Counts and lists the keys of a rule. A large table is too slow to scan, so each function samples
//! evenly spread sets, which is fair because keys are hashed over the sets. A rule's row count
//! alone would be too high, since expired rows stay until they are reused.

use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::Table;
use crate::layout::Sub;
use crate::mem::Mem;
use crate::pool::Row;
use crate::types::Occupancy;

impl<M: Mem> Table<M> {
    /// Counts a rule's unexpired rows in a sample of evenly spread sets: at most `rows_max` rows,
    /// but at least one set. Exact when [`Occupancy::looked_at`] is the rule's capacity. All zero
    /// for an unknown rule.
    pub fn occupancy(&self, rule: RuleIdx, now: ClusterTime, rows_max: u64) -> Occupancy {
        let Some(sub) = self.sub(rule) else {
            return Occupancy::default();
        };
        let (occupancy, _) = self.sample(sub, now, rows_max);
        occupancy
    }

    /// Estimates a rule's unexpired keys from its row count and the share of expired rows among at
    /// most `rows_max` lines. Unlike [`Occupancy::estimate`], it falls back to the row count when
    /// the sample has none of the rule's rows, as with few keys in a large table.
    pub fn live_keys(&self, rule: RuleIdx, now: ClusterTime, rows_max: u64) -> u64 {
        let Some(sub) = self.sub(rule) else { return 0 };
        let (found, rows) = self.sample(sub, now, rows_max);
        // A sample of everything is exact already.
        if found.looked_at == sub.capacity() {
            return found.estimate(sub.capacity());
        }
        // With 1,000 rows, of which the sample saw 50 and found 40 unexpired, this is 800.
        let held = self.held(sub);
        (held * found.live).checked_div(rows).unwrap_or(held)
    }

    /// Visits the keys that a rule has rows for, expired ones included, in evenly spread sets of at
    /// most `rows_max` rows together. Returns the number of rows that it looked at.
    pub fn each_key(&self, rule: RuleIdx, rows_max: u64, mut visit: impl FnMut(Key)) -> u64 {
        match self.sub(rule) {
            Some(sub) => self.each_row(sub, rows_max, |row| visit(row.key)),
            None => 0,
        }
    }

    /// The rule's occupancy, and how many of its rows were seen, expired ones included.
    fn sample(&self, sub: &Sub, now: ClusterTime, rows_max: u64) -> (Occupancy, u64) {
        let mut live = 0;
        let mut rows = 0;
        let looked_at = self.each_row(sub, rows_max, |row| {
            rows += 1;
            live += u64::from(!self.worth(sub, sub.format, row.spot, now).dead);
        });
        (Occupancy { live, looked_at }, rows)
    }

    /// Visits a rule's rows in evenly spread sets, and returns the capacity of those sets.
    fn each_row(&self, sub: &Sub, rows_max: u64, visit: impl FnMut(Row<'_>)) -> u64 {
        // The rule has no rows, so the result is exact without a scan.
        if self.held(sub) == 0 {
            return sub.capacity();
        }
        // The number of sets that hold `rows_max` rows of the rule.
        let looks = (rows_max.min(sub.capacity()) * sub.sets / sub.capacity()).max(1);
        let sets = (0..looks).map(|look| sub.set(look * sub.sets / looks));
        let rows = sets.flat_map(|set| self.rows_in(&sub.pool, set));
        rows.filter(|row| row.sub.rule == sub.rule).for_each(visit);
        sub.capacity() * looks / sub.sets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{S, T0, fixed, one};

    #[test]
    fn a_rule_is_as_full_as_its_keys_that_still_count() {
        let rules = [fixed(1, 10, S), fixed(2, 10, 3_600 * S)];
        let table = Table::private(1 << 20, &rules).unwrap();
        let rows = table.capacity(0);
        for key in 0..1_000 {
            one(&table, 0, key, 1, T0);
        }
        let exact = table.occupancy(0, T0, u64::MAX);
        assert_eq!((exact.live, exact.looked_at), (1_000, rows));
        assert_eq!(
            table.occupancy(1, T0, u64::MAX).live,
            0,
            "another rule's rows"
        );
        let part = table.occupancy(0, T0, rows / 4);
        assert_eq!(part.looked_at, rows / 4 / 16 * 16);
        let estimate = part.estimate(rows);
        assert!((700..1_300).contains(&estimate), "{estimate}");
        assert!(table.occupancy(0, T0, 0).looked_at > 0, "at least one set");
        assert_eq!(
            table.occupancy(0, T0 + 10 * S, u64::MAX).live,
            0,
            "all over"
        );
        one(&table, 1, 7, 1, T0);
        assert_eq!([0, 1].map(|rule| table.live_keys(rule, T0, 16)), [1_000, 1]);
        assert_eq!(table.live_keys(0, T0 + 10 * S, 1_000), 0);
        assert_eq!(table.occupancy(9, T0, 10), Occupancy::default());
    }
}

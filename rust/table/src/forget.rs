//! Exports and removes one key's counts. Replicated counts only grow, so a reset cannot subtract.
//! The driver instead exports the key's local counts, frees its row, and rebuilds the row from the
//! replicated counts that remain. It does the same when the member takes a new incarnation.

use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::Table;
use crate::layout::{AT_REBUILDS, Sub};
use crate::limits::CLAIM_ATTEMPTS_MAX;
use crate::mem::Mem;
use crate::probe::Lookup;
use crate::types::{DirtyRow, Forget};

impl<M: Mem> Table<M> {
    /// Frees a key's row, by emptying its head with one compare-and-swap that keeps the generation.
    /// A concurrent charge is either forgotten too, or starts a new row from 0.
    ///
    /// This affects only the table. Remote counts return with their next update, unless a
    /// replicated reset of the key has cancelled them.
    // defines: adm-32
    pub fn forget(&self, rule: RuleIdx, key: Key) -> Forget {
        self.sub(rule)
            .map_or(Forget::Absent, |sub| self.forget_in(sub, key))
    }

    /// Calls `f` with the local counts of one key, like [`Table::drain_dirty`]. Returns the local
    /// and remote hits that the key has used, or `None` when it has no row.
    pub fn export_key(
        &self,
        rule: RuleIdx,
        key: Key,
        now: ClusterTime,
        f: &mut dyn FnMut(DirtyRow),
    ) -> Option<u64> {
        let sub = self.sub(rule)?;
        let lookup = Lookup::of(sub, key);
        let live = self.find_live(sub, &lookup, key, now);
        // A row that is still being claimed is not live, but is the key's row.
        let spot = live.or_else(|| self.find(sub, sub.format, &lookup, key))?;
        self.export(spot.line_index, now, f);
        Some(self.read(rule, key, now).used)
    }

    /// The rising number that the driver gave its last rebuild of reset keys.
    ///
    /// The state file, which saves counts across restarts, stores the result of each rebuild under
    /// the same number. A new driver can thus ignore the rebuilds that this table has not seen. A
    /// table that replaces this one at a reload copies the number before any row, so it is never
    /// ahead of the rows. spec: pmp-16
    pub fn rebuilds(&self) -> u64 {
        self.mem.load(AT_REBUILDS)
    }

    /// Records [`Table::rebuilds`].
    pub fn set_rebuilds(&self, rebuilds: u64) {
        self.mem.swap(AT_REBUILDS, rebuilds);
    }

    /// `forget` for the rows of `sub`. Each concurrent charge changes the head and makes one
    /// attempt fail, so a busy key can use up all attempts.
    pub(crate) fn forget_in(&self, sub: &Sub, key: Key) -> Forget {
        let fmt = sub.format;
        let lookup = Lookup::of(sub, key);
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            let Some(spot) = self.find(sub, fmt, &lookup, key) else {
                return Forget::Absent;
            };
            // The row is still being claimed, so look again.
            if !fmt.is_live(spot.head) {
                continue;
            }
            // Empties the head and keeps its generation, as the periodic scan does with expired
            // rows. A worker's CAS from the old head then fails, and the next claim's generation
            // invalidates the remaining words.
            if self.release(sub, spot) {
                return Forget::Forgotten;
            }
        }
        Forget::Busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{S, T0, bucket, fixed, key, one, window};
    use gabion_admit::Outcome;
    use gabion_rule::Sliding;

    #[test]
    fn a_forgotten_key_starts_afresh_and_no_other_does() {
        let rules = [
            fixed(1, 3, 3_600 * S),
            window(2, 3, 60 * S, S, Sliding::Live),
            bucket(3, 1, 3_600 * S, 3),
        ];
        let table = Table::private(1 << 20, &rules).unwrap();
        for rule in 0..3 {
            for of in [1, 2] {
                let mut outcome = Outcome::Allowed;
                for _ in 0..4 {
                    outcome = one(&table, rule, of, 1, T0).verdict.outcome;
                }
                assert_eq!(outcome, Outcome::Denied, "rule {rule}");
            }
            let live = table.stats().live;
            assert_eq!(table.forget(rule, key(1)), Forget::Forgotten);
            assert_eq!(table.stats().live, live - 1);
            assert_eq!(table.forget(rule, key(1)), Forget::Absent);
            let again = one(&table, rule, 1, 1, T0).verdict;
            assert_eq!(
                (again.outcome, again.reading.remaining),
                (Outcome::Allowed, 2)
            );
            let other = one(&table, rule, 2, 1, T0).verdict.outcome;
            assert_eq!(other, Outcome::Denied, "rule {rule}");
        }
        assert_eq!(table.forget(9, key(1)), Forget::Absent);
    }

    #[test]
    fn what_is_forgotten_under_load_is_never_over_admitted() {
        let table = Table::private(1 << 20, &[fixed(1, 50, 3_600 * S)]).unwrap();
        // Each thread forgets the key periodically, while the others keep deciding.
        let decide = &|thread: usize| {
            let mut admitted = 0;
            let mut forgotten = 0;
            for i in 0..20_000 {
                let outcome = one(&table, 0, 7, 1, T0).verdict.outcome;
                admitted += usize::from(outcome == Outcome::Allowed);
                if i % 100 == thread * 10 {
                    forgotten += usize::from(table.forget(0, key(7)) == Forget::Forgotten);
                }
            }
            (admitted, forgotten)
        };
        let (admitted, forgotten) = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..3).map(|t| scope.spawn(move || decide(t))).collect();
            threads.into_iter().fold((0, 0), |sum, thread| {
                let (admitted, forgotten) = thread.join().unwrap();
                (sum.0 + admitted, sum.1 + forgotten)
            })
        });
        assert!(forgotten > 0);
        assert!(
            admitted <= 50 * (forgotten + 1),
            "{admitted} of {forgotten}"
        );
        assert!(
            table.occupancy(0, T0, u64::MAX).live <= 1,
            "one key, one row"
        );
    }
}

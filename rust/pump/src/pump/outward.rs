//! Announces the local counts of the table's rows to the gossip node.
//!
//! For each epoch of a dirty row, the pump announces the absolute value `base + row count`. The
//! node ignores decreases, so announcing a row twice is harmless.
//!
//! # Bases
//!
//! When a key newly claims a row, which starts at zero, the count that was announced for it becomes
//! the base, in each live epoch. Each claim raises the row's generation. So the pump recognises a
//! new claim because that position of the table held another (generation, key) at its last visit,
//! or was empty in the first pass over the table.
//!
//! The base is also written to the row, as part of the remote total. Decisions therefore see `row
//! count + remote + base`, and an eviction neither loses announced hits nor counts them twice. Take
//! a key with 7 announced hits and 20 at its peers, which is evicted and then gets 2 more hits. The
//! pump announces 7 + 2 = 9, and gives the new row a remote total of 20 + 7.
//!
//! Hits that are evicted before the pump collects them are lost. The table counts them in
//! `evicted_hits`.
//!
//! # Rows that hold less than was announced
//!
//! If `base + row count` is below the announced count in a row that is not newly claimed, the base
//! becomes `announced - row count`. That happens when an earlier pump had a base, or when the table
//! has discarded a row's newest epoch and restarted it. The correction is safe: the announced count
//! never exceeds the true one, both then grow by the same hits, and discarded counts never reappear
//! (spec: adm-23). A row is visited for this as soon as a peer or a state file raises its announced
//! count.
//!
//! An nginx worker that takes over gossip, as the new leader, is in this position. It has no bases,
//! although peers may return what earlier leaders announced. A row that it sees in its first pass
//! may be old, so only the correction above applies. A key that had a base can be undercounted by
//! the hits between the old leader's last visit and the new leader's first. If the clock had
//! stepped back into an earlier epoch, all hits of the later epoch were in the base, and can be
//! lost with it.
// defines: pmp-1, pmp-2, pmp-3, pmp-4, pmp-10, pmp-12

use gabion_node::{Input, Node};
use gabion_rule::{Key, RuleIdx};
use gabion_table::DirtyRow;

use super::{Pump, in_runs};
use crate::bases::RowChange;
use crate::buckets::Member;
use crate::counters::Counters;
use crate::limits;

impl Pump {
    /// Notes that a rule has refunds, which are counted under a second key. A count on the reserved
    /// key [`Key::REFUND_MARK`] shows that a rule has any. Only then do decisions and replays look
    /// that second key up. spec: bud-6
    #[cold]
    pub(super) fn expect_refunds<T: Counters + ?Sized>(&mut self, table: &T, rule: RuleIdx) {
        table.expect_refunds(rule);
        self.buckets.expect_refunds(rule);
    }

    /// Announces the dirty rows, up to the turn's budget, and returns their number.
    pub(super) fn drain<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) -> usize {
        let Member { table, now, .. } = *m;
        let mut rows = std::mem::take(&mut self.rows);
        rows.clear();
        let budget = self.tunables.dirty_rows_per_turn;
        let marks = table.drain_dirty(budget, now.cluster, &mut |row| rows.push(row));
        let count = rows.len();
        // Skipping a token bucket's replay means trusting its row's debt. That is in doubt during a
        // start, a reset or a clock step.
        if self.may_rebuild() && self.resets.is_empty() && !self.rewind.is_running() {
            self.absorb_lone(m, &mut rows);
        }
        // A replay that raises a row can hide a local hit which is not announced yet, so such
        // (*raised*) keys are replayed again at their next hit. Once no dirty row is left, all
        // those hits have been collected, and the keys can be forgotten.
        if marks < budget {
            self.buckets.forget_raised();
        }
        self.absorb_all(m, &rows);
        self.rows = rows;
        count
    }

    /// Announces the token buckets that need no replay, and removes them from `rows`. spec: bkt-18
    ///
    /// Only a token bucket's row that the pump has visited before, under the same key, can be lone.
    fn absorb_lone<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rows: &mut Vec<DirtyRow>,
    ) {
        let mut lone = Vec::new();
        rows.retain(|row| {
            if !row.is_bucket() || !self.seen.has_visited(row) {
                return true;
            }
            let used = self.buckets.lone_debt(m, row);
            lone.extend(used.map(|used| (*row, used)));
            used.is_none()
        });
        for batch in lone.chunks(limits::PREFETCH_ROWS) {
            let counters = batch.iter().map(|(row, _)| (row.rule, row.key));
            // A token bucket's row holds the hits of two intervals, so only those are prefetched.
            in_runs(counters, |rule, keys| m.node.prefetch_newest(rule, keys, 2));
            for (row, used) in batch {
                self.buckets.absorb_lone(m, row, *used);
            }
        }
    }

    /// Announces each row, and returns how many had counts that were new to the node.
    pub(super) fn absorb_all<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rows: &[DirtyRow],
    ) -> usize {
        let mut new = 0;
        for batch in rows.chunks(limits::PREFETCH_ROWS) {
            let counters = batch.iter().map(|row| (row.rule, row.key));
            in_runs(counters, |rule, keys| m.node.prefetch(rule, keys));
            for row in batch {
                if self.absorb(m, row) {
                    new += 1;
                }
            }
        }
        new
    }

    /// Announces the local counts of one row, each as the absolute value `base + row count`, and
    /// returns whether any was new to the node.
    ///
    /// `known` is the count that the node already has. A *local* rule is not replicated, so its
    /// rows are only noted as visited. Epochs before `shared_from` are skipped: after this member
    /// has taken a new identity, peers have those hits under the old one. A token bucket that
    /// `is_bucket` has a history instead of counts, and goes to `Buckets`.
    pub(super) fn absorb<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        row: &DirtyRow,
    ) -> bool {
        let Some(&rule) = self.rules.get(usize::from(row.rule)) else {
            return false;
        };
        let change = self.seen.visit(row.rule, row.row, row.generation, row.key);
        if rule.is_local() {
            return false;
        }
        if row.key == Key::REFUND_MARK {
            self.expect_refunds(m.table, row.rule);
        }
        // During the first pass an unseen row may be an earlier pump's, and after a reload it may
        // be a copy. Either already holds announced hits, which must not also become its base.
        let is_new = change == RowChange::Changed || change == RowChange::First && self.has_read;
        // A superseded pump may have been kept from old rows in its first pass, so a row that is
        // new to it need not have started from zero. spec: pmp-17
        let claimed = is_new && !rule.has_copies && !m.table.is_superseded();
        if row.is_bucket() {
            let raised = self.buckets.absorb(m, row, claimed);
            // A replay can replicate the row's debt as a checkpoint, which must not happen to a
            // debt from before a clock step or a reset.
            let stale = self.rewind.is_running() || self.resets.contains(&(row.rule, row.key));
            self.buckets.replay(m, row.rule, row.key, !stale);
            return raised;
        }
        if change != RowChange::Same {
            self.adopt(m, row, claimed);
        }
        // A key can have a limit of its own, by which the node judges how urgent its hits are.
        let denied_keys = m.table.denied_keys();
        let limit = denied_keys.and_then(|keys| keys.limit_of(row.key));
        m.node.set_key_limit(row.rule, row.key, limit);
        let mut is_new = false;
        let counts = row.counts.iter().take(usize::from(row.n));
        for &(epoch, count) in counts.filter(|(epoch, _)| *epoch >= rule.shared_from) {
            let known = m.node.own_count(row.rule, row.key, epoch);
            let mut base = self.bases.get(row.rule, epoch, row.key);
            if count > 0 && base.saturating_add(count) < known {
                // The row lacks hits that were announced, so those become its base.
                self.stats.shrunk_counts += 1;
                base = self.rebase(m.node, row, epoch, known - count);
                let remote = m.node.remote_total(row.rule, row.key, epoch);
                let total = remote.saturating_add(u64::from(base));
                self.raise(m, row.rule, row.key, epoch, total);
            }
            let own = base.saturating_add(count);
            if own > known {
                is_new = true;
                let input = Input::Own {
                    limiter: row.rule,
                    key: row.key,
                    epoch,
                    count: own,
                };
                m.node.handle(input, m.now);
                // A late refund denies a client that is within its limit, so refunds are urgent.
                if m.table.has_refunds(row.rule) {
                    m.node.hurry_refund(row.rule, row.key, epoch);
                }
            }
        }
        is_new
    }

    /// Gives a newly seen row the node's remote totals for all epochs that it holds, in the turn
    /// that first finds it. If the row was `claimed` while this pump was running, the hits
    /// announced for its key until then become its base.
    // defines: pmp-5
    fn adopt<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        row: &DirtyRow,
        claimed: bool,
    ) {
        self.stats.rows_adopted += 1;
        for epoch in self.rules[usize::from(row.rule)].kept(m.now.cluster) {
            let known = m.node.own_count(row.rule, row.key, epoch);
            let base = if claimed && known > 0 {
                self.rebase(m.node, row, epoch, known)
            } else {
                self.bases.get(row.rule, epoch, row.key)
            };
            let remote = m.node.remote_total(row.rule, row.key, epoch);
            let total = remote.saturating_add(u64::from(base));
            if total > 0 {
                self.raise(m, row.rule, row.key, epoch, total);
            }
        }
    }

    /// Stores `base`, and returns the base now in effect. If the map is full, reports the loss.
    fn rebase(&mut self, node: &mut Node, row: &DirtyRow, epoch: u64, base: u32) -> u32 {
        if self.bases.set(row.rule, epoch, row.key, base) {
            self.stats.bases_set += 1;
            base
        } else {
            self.stats.bases_refused += 1;
            node.note_loss(row.rule, epoch);
            self.bases.get(row.rule, epoch, row.key)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gabion_admit::{GcraPlan, Plan};
    use gabion_node::{Config, LimiterSpec, Now};
    use gabion_rule::{Algorithm, ClusterTime, CounterIdentity, Mode, Monotonic, Sliding};
    use gabion_table::{Charge, SubSpec, Table};

    use super::*;
    use crate::Joined;
    use crate::buckets::Buckets;
    use crate::pump::resets::export;

    const HOUR_NS: u64 = 3_600_000_000_000;
    const EPOCH: u64 = 500_000;
    const NOW: Now = Now {
        mono: Monotonic::from_nanos(1),
        cluster: ClusterTime::from_nanos(EPOCH * HOUR_NS),
    };
    const KEY: Key = Key { a: 7, b: 7 };

    fn node(rule: &SubSpec) -> Node {
        let config = Config {
            node: 12,
            incarnation: 11,
            session: 2,
            cluster: 1,
            keys: None,
            limiters: vec![LimiterSpec {
                short: rule.identity.short(),
                digest: 1,
                epoch_ns: rule.plan.epoch_ns(),
                live_epochs: rule.plan.live_epochs(),
                limit: 100,
                error_budget_ppm: 1_000,
            }],
            tunables: Default::default(),
        };
        Node::new(config, NOW.mono)
    }

    // spec: pmp-17
    #[test]
    fn a_superseded_pump_announces_no_hits_of_a_bucket_when_it_reads_single_keys() {
        let plan = GcraPlan::new(10, HOUR_NS, 100, 10 * HOUR_NS).with_lineage(7);
        let rules = [SubSpec {
            identity: CounterIdentity([1; 16]),
            plan: Plan::Gcra(plan),
            cardinality: None,
        }];
        for (is_superseded, announced) in [(false, 3), (true, 0)] {
            let table = Arc::new(Table::private(1 << 16, &rules).unwrap());
            let joined = Joined::new([(Arc::clone(&table), 1)]).fenced(move |_| is_superseded);
            let mut node = node(&rules[0]);
            let mut pump = Pump::new(&rules, 1, Default::default());
            pump.turn(&joined, &mut node, NOW);
            let mut charges = [Charge::new(0, KEY, 3, Mode::Enforce, 0)];
            table.decide(&mut charges, NOW.cluster);
            let m = &mut Member {
                table: &joined,
                node: &mut node,
                now: NOW,
            };
            let (_, rows) = export(m, 0, KEY);
            pump.absorb_all(m, &rows);
            assert_eq!(Buckets::recorded_hits(&node, 0, KEY), announced);
        }
    }

    #[test]
    fn a_row_that_a_fence_hid_from_the_first_pass_is_announced_once() {
        let rules = [SubSpec {
            identity: CounterIdentity([1; 16]),
            plan: Plan::new(&Algorithm::Window {
                limit: 100,
                window_ns: HOUR_NS,
                bucket_ns: HOUR_NS,
                sliding: Sliding::Live,
            }),
            cardinality: None,
        }];
        let table = Arc::new(Table::private(1 << 16, &rules).unwrap());
        let mut charges = [Charge::new(0, KEY, 3, Mode::Enforce, 0)];
        table.decide(&mut charges, NOW.cluster);
        let mut node = node(&rules[0]);
        let mut pump = Pump::new(&rules, 1, Default::default());
        // A reload has replaced the table before the pump could read it.
        let fenced = Joined::new([(Arc::clone(&table), 1)]).fenced(|_| true);
        while !pump.has_read_table() {
            pump.turn(&fenced, &mut node, NOW);
        }
        // The previous pump has announced the three hits, and a peer returns them.
        let returned = Input::Own {
            limiter: 0,
            key: KEY,
            epoch: EPOCH,
            count: 3,
        };
        node.handle(returned, NOW);

        // Resets, grants and rescans read single keys in spite of the fence.
        let m = &mut Member {
            table: &fenced,
            node: &mut node,
            now: NOW,
        };
        let (_, rows) = export(m, 0, KEY);
        pump.absorb_all(m, &rows);

        assert_eq!(node.own_count(0, KEY, EPOCH), 3);
        assert_eq!(table.read(0, KEY, NOW.cluster).used, 3);
    }
}

//! Applies an operator's resets of single keys to the table.
//!
//! Replicated counts only grow, so a reset does not lower them. It records in the gossip node how
//! many hits are *forgiven*, and each member gives the key's row in its counter table the node's
//! total minus that amount.
//!
//! A row's local counts cannot fall, so a row that holds forgiven hits is freed and claimed again.
//! The local hits that were announced to the node until then become the key's bases. A freed row
//! reads as unused until it is rebuilt, so any other row is corrected in place. That is not done
//! while peers have retired this run of the member and it must rebuild all its rows.
//!
//! A member that starts learns of earlier resets again. It applies them only once it has caught up
//! with its peers, because it needs all counts to rebuild a row. The table can outlive a pump, as
//! in nginx. If a token bucket's reset is older than the table's last rebuild, an earlier pump has
//! applied it. That row is corrected only if it owes more than all hits since the reset.
//!
//! Each rebuild has a number, which the table records. The bases are saved under that number with
//! the node's state, for the next pump (spec: pmp-16).
// defines: ord-13

use gabion_node::{Base, Interval, Node, Now};
use gabion_rule::{Key, RuleIdx};
use gabion_table::{DirtyRow, Publish};

use super::inward::net_total;
use super::{Pump, RulePlan};
use crate::buckets::{Buckets, Member};
use crate::counters::Counters;

/// The most times that a row is compared with the node. One comparison is not enough, since a
/// concurrent hit makes the two differ.
const COMPARISONS_MAX: usize = 4;

impl Pump {
    /// Queues the keys that the node has seen reset.
    ///
    /// A new node learns of earlier resets again, and those must not simply be repeated. A rule
    /// that is not replicated would lose all its hits, since the node has none to rebuild it from.
    /// A token bucket would lose the debt that its replicated history does not show. spec: pmp-15
    pub(super) fn queue_resets(&mut self, node: &mut Node, now: Now) {
        for (rule, key) in node.take_reset_keys() {
            let plan = self.rules.get(usize::from(rule));
            // A reset of a rule that is not replicated is skipped if it is older than this pump.
            if plan.is_some_and(RulePlan::is_local)
                && was_reset_before(node, rule, key, self.buckets.started_at(now).as_millis())
            {
                continue;
            }
            let is_bucket = plan.is_some_and(|plan| plan.plan.as_bucket().is_some());
            // A rebuild's number is its time in milliseconds. This is the table's last rebuild
            // before this pump began, so an earlier pump has applied the resets up to then.
            let after_rebuild_ms = self.inherited_rebuilds.saturating_add(1);
            if is_bucket && was_reset_before(node, rule, key, after_rebuild_ms) {
                self.repeated_resets.insert((rule, key));
            } else {
                self.repeated_resets.remove(&(rule, key));
            }
            // The reset also forgives any debt that was carried over a change of rate.
            self.buckets.forget_carried(rule, key);
            self.resets.insert((rule, key));
        }
    }

    /// Replaces the rows of reset keys by what counts after the reset.
    pub(super) fn rebuild_reset_rows<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        if self.resets.is_empty() {
            return;
        }
        // The number is the cluster time in milliseconds, so it can be compared with the time of a
        // reset. It rises even if the clock does not.
        let rebuild = (m.table.rebuilds() + 1).max(m.now.cluster.as_millis());
        for (rule, key) in self.resets.clone() {
            // A key stays queued if its row was too busy. An index beyond `rules` is that of a
            // removed rule, which has no rows.
            if usize::from(rule) < self.rules.len() && !self.rebuild_row(m, rule, key, rebuild) {
                continue;
            }
            self.resets.remove(&(rule, key));
            self.repeated_resets.remove(&(rule, key));
        }
        m.table.set_rebuilds(rebuild);
    }

    /// Corrects or replaces one key's row, and saves its bases. The row is kept if possible,
    /// because requests would find no count between its removal and its replacement. Returns false
    /// if the row was too contended to be freed; the next turn tries again.
    fn rebuild_row<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        rebuild: u64,
    ) -> bool {
        // A retired member must turn all local counts into remote ones, which needs the row to be
        // freed.
        let kept = if m.node.is_retired() {
            None
        } else {
            self.correct_row(m, rule, key)
        };
        let stays = kept.is_some();
        let rows = kept.unwrap_or_default();
        if !stays {
            // Hits since the last export would be lost with the row.
            let (_, last) = export(m, rule, key);
            if !m.table.clear_key(rule, key) {
                return false;
            }
            self.absorb_all(m, &last);
        }
        // The pairs of epoch and base to save: first a token bucket's current interval, if it is
        // one.
        let mut bases = Vec::from_iter(self.buckets.rebase(m, rule, key, &rows));
        for epoch in self.rules[usize::from(rule)].kept(m.now.cluster) {
            let holds_own = rows.iter().any(|row| {
                let counts = &row.counts[..usize::from(row.n)];
                !row.is_bucket() && counts.iter().any(|(counted, _)| *counted == epoch)
            });
            let own = m.node.own_count(rule, key, epoch);
            // Announced hits that no remaining row holds become the base.
            if own > 0 && !holds_own {
                self.bases.set(rule, epoch, key, own);
            }
            bases.push((epoch, self.bases.get(rule, epoch, key)));
        }
        for (epoch, count) in bases {
            // The node saves these with its state, for the next pump.
            m.node.keep_base(Base {
                limiter: rule,
                key,
                epoch,
                count,
                rebuild,
            });
        }
        if !stays {
            // Gives the key a new row, with the node's counts less the forgiven hits.
            self.claim(m, rule, key);
        }
        // While a token bucket waited for this, its row's debt was not replicated as a checkpoint.
        // If the row has stayed, that can happen now.
        let own_row = stays && !self.rewind.is_running();
        self.buckets.replay(m, rule, key, own_row);
        true
    }

    /// Makes a row agree with the node in place, and returns its local counts. `None` if that
    /// fails, as it does for a row that holds forgiven hits: its counts cannot fall, and a node
    /// that has yet to learn of the reset would charge them again.
    fn correct_row<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> Option<Vec<DirtyRow>> {
        let plan = self.rules[usize::from(rule)];
        if plan.plan.as_window().is_some() {
            // Totals may still be waiting among the node's effects.
            for epoch in plan.live(m.now.cluster) {
                let total = m.node.remote_total(rule, key, epoch);
                if total > 0 {
                    self.publish(m, rule, key, epoch, total);
                }
            }
        }
        for _ in 0..COMPARISONS_MAX {
            let (used, rows) = export(m, rule, key);
            self.absorb_all(m, &rows);
            if self.buckets.holds_forgiven(m, rule, key, &rows) {
                return None;
            }
            // The key has no row to keep.
            let used = used?;
            // A replay gives only a lower bound on the debt. After a reset that was already
            // applied, the row is right as long as the hits since then can explain its debt.
            let is_repeated = self.repeated_resets.contains(&(rule, key));
            if is_repeated && used <= Buckets::recorded_hits(m.node, rule, key) {
                return Some(rows);
            }
            if used == self.used_in_node(m, rule, key)? {
                return Some(rows);
            }
            // Sets a token bucket's row to the debt of its history, and does nothing for a window.
            // The loop then compares again.
            self.buckets.set_level(m, rule, key);
        }
        None
    }

    /// What a key has used according to the node; `None` for a token bucket that has no history,
    /// because it is local or is replicated as plain totals.
    fn used_in_node<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> Option<u64> {
        let plan = self.rules[usize::from(rule)];
        if plan.plan.as_bucket().is_some() {
            return self.buckets.owed(m, rule, key);
        }
        let epochs = plan.live(m.now.cluster);
        let totals = epochs.map(|epoch| net_total(m.node, rule, key, epoch));
        Some(totals.sum())
    }

    /// Restores the bases that an earlier pump has saved. A base whose rebuild is later than the
    /// table's last one is ignored: the table was copied before it, so its row still has those
    /// hits.
    pub(super) fn restore_bases<T: Counters + ?Sized>(&mut self, m: &mut Member<'_, T>) {
        for base in m.node.take_restored_bases() {
            let Base {
                limiter,
                key,
                epoch,
                count,
                ..
            } = base;
            if base.rebuild > self.inherited_rebuilds || usize::from(limiter) >= self.rules.len() {
                continue;
            }
            // The node saves the base again, for the pump after this one.
            m.node.keep_base(base);
            // A token bucket's base is for an interval, and a window's for an epoch.
            if let Some(interval) = Interval::of(epoch) {
                self.buckets.restore_base(limiter, key, interval, count);
            } else if count > self.bases.get(limiter, epoch, key) {
                self.bases.set(limiter, epoch, key, count);
                let remote = m.node.remote_total(limiter, key, epoch);
                let total = remote.saturating_add(count.into());
                if self.raise(m, limiter, key, epoch, total) == Publish::Absent {
                    self.claim(m, limiter, key);
                }
            }
            // Announces the row's count again, now with its base.
            let (_, rows) = export(m, limiter, key);
            self.absorb_all(m, &rows);
        }
    }
}

fn was_reset_before(node: &Node, rule: RuleIdx, key: Key, ms: u64) -> bool {
    node.last_reset_ms(rule, key)
        .is_some_and(|reset_ms| reset_ms < ms)
}

/// The hits that a key has used, if it has a row, and its local counts.
pub(super) fn export<T: Counters + ?Sized>(
    m: &Member<'_, T>,
    rule: RuleIdx,
    key: Key,
) -> (Option<u64>, Vec<DirtyRow>) {
    let mut rows = Vec::new();
    let used = m
        .table
        .export_key(rule, key, m.now.cluster, &mut |row| rows.push(row));
    // The hits in a table that a reload has replaced are relayed to the new table. Under a new rate
    // they go into other intervals of the bucket's history, so announcing them here too would
    // double them. The reload may come during the read, so this is checked after it. spec: pmp-17
    if m.table.is_superseded() {
        rows.retain(|row| !row.is_bucket());
    }
    (used, rows)
}

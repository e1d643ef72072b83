//! The pump's interface to the counters that it replicates: one [`Table`], or several as
//! [`Joined`].

use std::ops::Range;
use std::sync::Arc;

use gabion_admit::Verdict;
use gabion_admit::period::Priority;
use gabion_rule::{ClusterTime, CounterIdentity, Key, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::{Announced, DirtyRow, Forget, Level, Loss, Mem, Publish, Renewal, Table};

/// The identity that marks a rule given to [`crate::Pump::new`] as local.
///
/// The rows of a local rule are scrubbed, but their counts are never announced, and no remote total
/// raises them. Peers do not know the rule. The node thus has no counts from which to rebuild such
/// a row, so a reset that is older than the node is not applied again.
// defines: pmp-15
pub const LOCAL: CounterIdentity = CounterIdentity(*b"not replicated  ");

/// Counters that a pump can serve. Where [`Table`] has a method of the same name, that defines the
/// behaviour. The defaults are for counters without the feature.
pub trait Counters {
    /// The most rows that a rule can hold; 0 when there is no such rule.
    fn capacity(&self, rule: RuleIdx) -> u64;

    /// The first rule that shares its lines with `rule`, and the number of those lines. By default
    /// each rule has its own.
    fn pool(&self, rule: RuleIdx) -> (RuleIdx, u64) {
        (rule, self.capacity(rule))
    }

    /// Calls `f` with rows that changed; at most `budget`. Returns how many rows.
    fn drain_dirty(&self, budget: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) -> usize;

    /// Visits `rows` rows from `cursor`, which is advanced and wraps.
    fn scrub(&self, cursor: &mut u64, rows: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow));

    /// Stores the total of all other members, and of this member's earlier runs, if the key has a
    /// row.
    fn publish_remote(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish;

    /// As `publish_remote`, but claims a row for a key that has none, even if that evicts another
    /// key.
    fn publish_remote_or_claim(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish;

    /// As `publish_remote`, but claims a row if there is spare capacity, so that no key is evicted.
    fn publish_remote_if_room(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now: ClusterTime,
    ) -> Publish {
        self.publish_remote(rule, key, epoch, total, now)
    }

    /// Raises the debt of a token bucket to what a replay of all members' hits has given, and
    /// returns the row's level. Counters without such buckets need not implement it.
    fn merge_level(
        &self,
        _rule: RuleIdx,
        _key: Key,
        _debt_ticks: u64,
        _now: ClusterTime,
    ) -> Option<Level> {
        None
    }

    /// Frees the rows of a key that was reset; false when that must be tried again.
    fn clear_key(&self, _rule: RuleIdx, _key: Key) -> bool {
        true
    }

    /// Calls `f` with one key's local counts, and returns the hits that the key has used; `None`
    /// when it has no row.
    fn export_key(
        &self,
        _rule: RuleIdx,
        _key: Key,
        _now: ClusterTime,
        _f: &mut dyn FnMut(DirtyRow),
    ) -> Option<u64> {
        None
    }

    /// The verdict on (hits, limit) without charging them, and by the whole limit, even where
    /// `pace: strict` gives each member only a share of it.
    fn peek(
        &self,
        _rule: RuleIdx,
        _key: Key,
        _hits: u32,
        _limit: u32,
        _now: ClusterTime,
    ) -> Option<Verdict> {
        None
    }

    /// A hint that the rows of these keys are about to be written.
    fn prefetch_rows(&self, _rule: RuleIdx, _keys: &[Key]) {}

    /// Makes decisions on a rule allow for refunds.
    fn expect_refunds(&self, _rule: RuleIdx) {}

    /// Whether a rule may have refunds.
    fn has_refunds(&self, _rule: RuleIdx) -> bool {
        false
    }

    /// A rule's priority, which decides whose counts are kept when memory is full. The priority
    /// depends on whether keys have limits of their own, which the pump's copy of the rule does not
    /// show.
    fn priority(&self, _rule: RuleIdx) -> Option<Priority> {
        None
    }

    /// Lowers the debt of a token bucket: [`Table::lower_level`]. `Announced` says how many of a
    /// row's local hits the node has. `ticks` does not include the others, so the table adds them.
    fn lower_level(&self, _: RuleIdx, _: Key, _ticks: u64, _: Announced<'_>, _now: ClusterTime) {}

    /// As `merge_level`, but less the local refunds that the node does not have yet, which raising
    /// the debt would otherwise undo: [`Table::merge_net_level`].
    fn merge_net_level(
        &self,
        rule: RuleIdx,
        key: Key,
        ticks: u64,
        _announced: Announced<'_>,
        now: ClusterTime,
    ) -> Option<Level> {
        self.merge_level(rule, key, ticks, now)
    }

    /// Records that a rule lacks counts of an epoch, so that a usage export can say that it is
    /// incomplete: [`Table::note_loss`].
    fn note_loss(&self, _rule: RuleIdx, _loss: Loss, _epoch: u64, _now: ClusterTime) {}

    /// Lists those records: [`Table::each_loss`].
    fn each_loss(&self, _f: &mut dyn FnMut(RuleIdx, Loss, u64)) {}

    /// The member's denied and banned keys.
    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        None
    }

    /// Whether another pump has taken over some of the rows, as after an nginx reload. This pump
    /// must then not announce them, or their hits could count twice. spec: pmp-17
    fn is_superseded(&self) -> bool {
        false
    }

    /// Whether any key has a row.
    fn has_rows(&self) -> bool {
        false
    }

    /// The number that `set_rebuilds` last recorded.
    fn rebuilds(&self) -> u64 {
        0
    }

    /// Records the number of the latest rebuild of reset keys. The table can outlive its pump, and
    /// the next pump tells by this number which resets have been applied.
    fn set_rebuilds(&self, _rebuilds: u64) {}

    /// Adjusts the given lines of each table after a backward clock step: [`Table::rewind`]. Calls
    /// `f` with each key that the caller must then replay or rebuild from the node's counts.
    fn rewind(
        &self,
        _lines: Range<usize>,
        _by_ns: u64,
        _now: ClusterTime,
        _f: &mut dyn FnMut(RuleIdx, Key),
    ) {
    }

    /// The latest change of incarnation. `None` for counters that cannot record one.
    fn renewal(&self) -> Option<Renewal> {
        None
    }

    /// Records a change of incarnation.
    fn set_renewal(&self, _renewal: Renewal) {}

    /// Records that this member has been running since `now` at the latest.
    fn mark_started(&self, _now: ClusterTime) {}

    /// Records the number of live members, which requests cannot ask the node for.
    fn set_members(&self, members: u64);

    /// Marks the hits before `now` as unknown, for example after a clock step. A rule with
    /// `pace: strict` then waits for a new window.
    fn forget_before(&self, now: ClusterTime);
}

/// Implements the methods that concern one rule. `$route` gives its table and its index there. For
/// an unknown rule it gives `None`, and the methods then change nothing. The second arm writes the
/// `publish_` methods, which share one signature.
macro_rules! delegate_by_rule {
    ($route:expr) => {
        delegate_by_rule!($route => publish_remote publish_remote_or_claim publish_remote_if_room);

        fn capacity(&self, rule: RuleIdx) -> u64 {
            $route(self, rule).map_or(0, |(table, rule)| Table::capacity(table, rule))
        }

        fn merge_level(
            &self,
            rule: RuleIdx,
            key: Key,
            debt: u64,
            now: ClusterTime,
        ) -> Option<Level> {
            let (table, rule) = $route(self, rule)?;
            Table::merge_level(table, rule, key, debt, now)
        }

        fn export_key(
            &self,
            rule: RuleIdx,
            key: Key,
            now: ClusterTime,
            f: &mut dyn FnMut(DirtyRow),
        ) -> Option<u64> {
            let (table, within) = $route(self, rule)?;
            Table::export_key(table, within, key, now, &mut |row| f(DirtyRow { rule, ..row }))
        }

        fn peek(
            &self,
            rule: RuleIdx,
            key: Key,
            hits: u32,
            limit: u32,
            now: ClusterTime,
        ) -> Option<Verdict> {
            let (table, rule) = $route(self, rule)?;
            Table::net_verdict(table, rule, key, hits, limit, now)
        }

        fn prefetch_rows(&self, rule: RuleIdx, keys: &[Key]) {
            if let Some((table, rule)) = $route(self, rule) {
                Table::prefetch_rows(table, rule, keys);
            }
        }

        fn expect_refunds(&self, rule: RuleIdx) {
            if let Some((table, rule)) = $route(self, rule) {
                Table::expect_refunds(table, rule);
            }
        }

        fn note_loss(&self, rule: RuleIdx, loss: Loss, epoch: u64, now: ClusterTime) {
            if let Some((table, rule)) = $route(self, rule) {
                Table::note_loss(table, rule, loss, epoch, now);
            }
        }

        fn has_refunds(&self, rule: RuleIdx) -> bool {
            $route(self, rule).is_some_and(|(table, rule)| Table::has_refunds(table, rule))
        }

        fn priority(&self, rule: RuleIdx) -> Option<Priority> {
            let (table, rule) = $route(self, rule)?;
            Table::plan(table, rule).map(Priority::of)
        }

        fn lower_level(
            &self,
            rule: RuleIdx,
            key: Key,
            ticks: u64,
            announced: Announced<'_>,
            now: ClusterTime,
        ) {
            if let Some((table, rule)) = $route(self, rule) {
                Table::lower_level(table, rule, key, ticks, announced, now);
            }
        }

        fn merge_net_level(
            &self,
            rule: RuleIdx,
            key: Key,
            ticks: u64,
            announced: Announced<'_>,
            now: ClusterTime,
        ) -> Option<Level> {
            let (table, rule) = $route(self, rule)?;
            Table::merge_net_level(table, rule, key, ticks, announced, now)
        }

        fn clear_key(&self, rule: RuleIdx, key: Key) -> bool {
            let Some((table, rule)) = $route(self, rule) else {
                return true;
            };
            Table::forget(table, rule, key) != Forget::Busy
        }
    };
    ($route:expr => $($name:ident)*) => {$(
        fn $name(
            &self,
            rule: RuleIdx,
            key: Key,
            epoch: u64,
            total: u64,
            now: ClusterTime,
        ) -> Publish {
            match $route(self, rule) {
                Some((table, rule)) => Table::$name(table, rule, key, epoch, total, now),
                None => Publish::Stale,
            }
        }
    )*};
}

impl<M: Mem> Counters for Table<M> {
    delegate_by_rule!(|table, rule| Some((table, rule)));

    fn pool(&self, _: RuleIdx) -> (RuleIdx, u64) {
        (0, self.line_count())
    }

    fn drain_dirty(&self, budget: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) -> usize {
        Table::drain_dirty(self, budget, now, f)
    }

    fn scrub(&self, cursor: &mut u64, rows: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) {
        Table::scrub(self, cursor, rows, now, f);
    }

    fn rewind(
        &self,
        lines: Range<usize>,
        by_ns: u64,
        now: ClusterTime,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        Table::rewind(self, lines, by_ns, now, f);
    }

    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        Table::denied_keys(self)
    }

    fn each_loss(&self, f: &mut dyn FnMut(RuleIdx, Loss, u64)) {
        Table::each_loss(self, f);
    }

    fn has_rows(&self) -> bool {
        self.stats().live > 0
    }

    fn rebuilds(&self) -> u64 {
        Table::rebuilds(self)
    }

    fn set_rebuilds(&self, rebuilds: u64) {
        Table::set_rebuilds(self, rebuilds);
    }

    fn renewal(&self) -> Option<Renewal> {
        Some(Table::renewal(self))
    }

    fn set_renewal(&self, renewal: Renewal) {
        Table::set_renewal(self, renewal);
    }

    fn mark_started(&self, now: ClusterTime) {
        Table::mark_started(self, now);
    }

    fn set_members(&self, members: u64) {
        Table::set_members(self, members);
    }

    fn forget_before(&self, now: ClusterTime) {
        Table::forget_before(self, now);
    }
}

// After the macro, which it uses.
mod joined;
#[cfg(test)]
mod tests;

pub use joined::Joined;

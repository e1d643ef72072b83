//! The pump's interface to counters: one table, or several tables joined under one numbering.
//!
//! [`Joined`] numbers the tables' rules consecutively, scrubs them as one sequence of slots, and
//! gives each table a fair part of a turn's budget for dirty rows.

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use gabion_admit::{Crowd, Verdict};
use gabion_rule::{CounterIdentity, Key, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::{Announced, DirtyRow, Forget, Level, Mem, Publish, Renewal, Table};

/// The identity that marks a rule given to [`crate::Pump::new`] as local: its counts are not
/// replicated. spec: pmp-15
pub const LOCAL: CounterIdentity = CounterIdentity(*b"not replicated  ");

/// Counters that a pump can serve. Where [`Table`] has a method of the same name, that defines the
/// behaviour. The defaults are for counters without the feature.
pub trait Counters {
    /// The most rows that a rule can hold; 0 when there is no such rule.
    fn capacity(&self, rule: RuleIdx) -> u64;

    /// The first rule that shares its slots with `rule`, and the number of those slots. By default
    /// each rule has its own.
    fn pool(&self, rule: RuleIdx) -> (RuleIdx, u64) {
        (rule, self.capacity(rule))
    }

    /// Calls `f` with rows that changed; at most `budget`. Returns how many rows.
    fn drain_dirty(&self, budget: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) -> usize;

    /// Visits `rows` rows from `cursor`, which is advanced and wraps.
    fn scrub(&self, cursor: &mut u64, rows: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow));

    /// Stores the total of all other origins, if the key has a row.
    fn publish_remote(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now_ns: u64,
    ) -> Publish;

    /// As `publish_remote`, but claims a row for a key that has none.
    fn publish_remote_or_claim(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now_ns: u64,
    ) -> Publish;

    /// As `publish_remote`, but claims a row if there is spare capacity.
    fn publish_remote_if_room(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now_ns: u64,
    ) -> Publish {
        self.publish_remote(rule, key, epoch, total, now_ns)
    }

    /// As `publish_remote`, for a token bucket's total whose increase may be old.
    fn publish_undated(
        &self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        total: u64,
        now_ns: u64,
    ) -> Publish {
        self.publish_remote(rule, key, epoch, total, now_ns)
    }

    /// Raises the debt of a replayed token bucket. Counters without any need not implement it.
    fn merge_level(
        &self,
        _rule: RuleIdx,
        _key: Key,
        _debt_ticks: u64,
        _now_ns: u64,
    ) -> Option<Level> {
        None
    }

    /// Frees the rows of a key that was reset; false when that must be tried again.
    fn clear_key(&self, _rule: RuleIdx, _key: Key) -> bool {
        true
    }

    /// Exports one key's row, and returns what it has used; `None` when it has none.
    fn export_key(
        &self,
        _rule: RuleIdx,
        _key: Key,
        _now_ns: u64,
        _f: &mut dyn FnMut(DirtyRow),
    ) -> Option<u64> {
        None
    }

    /// The verdict on (hits, limit) without charging them, and without the shares of `paced`.
    #[doc(hidden)]
    fn peek(&self, _rule: RuleIdx, _key: Key, _ask: (u32, u32), _now_ns: u64) -> Option<Verdict> {
        None
    }

    /// A hint that the rows of these keys are about to be written.
    #[doc(hidden)]
    fn prefetch_rows(&self, _rule: RuleIdx, _keys: &[Key]) {}

    /// Makes decisions on a rule allow for refunds.
    #[doc(hidden)]
    fn expect_refunds(&self, _rule: RuleIdx) {}

    /// Whether a rule may have refunds.
    #[doc(hidden)]
    fn has_refunds(&self, _rule: RuleIdx) -> bool {
        false
    }

    /// Lowers the debt of a token bucket: [`Table::lower_level`].
    #[doc(hidden)]
    fn lower_level(&self, _: RuleIdx, _: Key, _ticks: u64, _: Announced<'_>, _now_ns: u64) {}

    /// Raises the debt of a token bucket: [`Table::merge_net_level`].
    #[doc(hidden)]
    fn merge_net_level(
        &self,
        rule: RuleIdx,
        key: Key,
        ticks: u64,
        _announced: Announced<'_>,
        now_ns: u64,
    ) -> Option<Level> {
        self.merge_level(rule, key, ticks, now_ns)
    }

    /// The member's denied and banned keys.
    #[doc(hidden)]
    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        None
    }

    /// Whether another pump has taken over some of the rows. spec: pmp-17
    #[doc(hidden)]
    fn is_superseded(&self) -> bool {
        false
    }

    /// Whether any key has a row.
    #[doc(hidden)]
    fn has_rows(&self) -> bool {
        false
    }

    /// The number that `set_rebuilds` last recorded.
    fn rebuilds(&self) -> u64 {
        0
    }

    /// Records the number of the latest rebuild of reset keys.
    fn set_rebuilds(&self, _rebuilds: u64) {}

    /// Adjusts the given slots of each table after a backward clock step: [`Table::rewind`].
    fn rewind(
        &self,
        _slots: Range<usize>,
        _by_ns: u64,
        _now_ns: u64,
        _f: &mut dyn FnMut(RuleIdx, Key),
    ) {
    }

    /// Records whether members of release 0.1 are in the cluster.
    fn set_legacy_peers(&self, _present: bool) {}

    /// The latest change of incarnation; `None` for counters that cannot record one.
    fn renewal(&self) -> Option<Renewal> {
        None
    }

    /// Records a change of incarnation.
    fn set_renewal(&self, _renewal: Renewal) {}

    /// Records that this member has been running since `now_ns` at the latest.
    fn mark_started(&self, _now_ns: u64) {}

    /// Records the cluster membership, for paced rules.
    fn set_crowd(&self, crowd: Crowd);

    /// Marks the hits before `now_ns` as unknown, for example after a clock step.
    fn forget_before(&self, now_ns: u64);
}

/// Implements the methods that concern one rule. `$route` gives its table and its index there.
macro_rules! delegate_by_rule {
    ($route:expr) => {
        delegate_by_rule!($route => publish_remote publish_remote_or_claim publish_remote_if_room);
        delegate_by_rule!($route => publish_undated);

        fn capacity(&self, rule: RuleIdx) -> u64 {
            $route(self, rule).map_or(0, |(table, rule)| Table::capacity(table, rule))
        }

        fn merge_level(&self, rule: RuleIdx, key: Key, debt: u64, now_ns: u64) -> Option<Level> {
            let (table, rule) = $route(self, rule)?;
            Table::merge_level(table, rule, key, debt, now_ns)
        }

        fn export_key(
            &self,
            rule: RuleIdx,
            key: Key,
            now_ns: u64,
            f: &mut dyn FnMut(DirtyRow),
        ) -> Option<u64> {
            let (table, within) = $route(self, rule)?;
            Table::export_key(table, within, key, now_ns, &mut |row| f(DirtyRow { rule, ..row }))
        }

        fn peek(&self, rule: RuleIdx, key: Key, ask: (u32, u32), now_ns: u64) -> Option<Verdict> {
            let (table, rule) = $route(self, rule)?;
            Table::net_verdict(table, rule, key, ask, now_ns)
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

        fn has_refunds(&self, rule: RuleIdx) -> bool {
            $route(self, rule).is_some_and(|(table, rule)| Table::has_refunds(table, rule))
        }

        fn lower_level(&self, rule: RuleIdx, key: Key, ticks: u64, known: Announced<'_>, now: u64) {
            if let Some((table, rule)) = $route(self, rule) {
                Table::lower_level(table, rule, key, ticks, known, now);
            }
        }

        fn merge_net_level(
            &self,
            rule: RuleIdx,
            key: Key,
            ticks: u64,
            announced: Announced<'_>,
            now_ns: u64,
        ) -> Option<Level> {
            let (table, rule) = $route(self, rule)?;
            Table::merge_net_level(table, rule, key, ticks, announced, now_ns)
        }

        fn clear_key(&self, rule: RuleIdx, key: Key) -> bool {
            let Some((table, rule)) = $route(self, rule) else {
                return true;
            };
            Table::forget_legacy(table, rule, key);
            Table::forget(table, rule, key) != Forget::Busy
        }
    };
    ($route:expr => $($name:ident)*) => {$(
        fn $name(&self, rule: RuleIdx, key: Key, epoch: u64, total: u64, now_ns: u64) -> Publish {
            match $route(self, rule) {
                Some((table, rule)) => Table::$name(table, rule, key, epoch, total, now_ns),
                None => Publish::Stale,
            }
        }
    )*};
}

impl<M: Mem> Counters for Table<M> {
    delegate_by_rule!(|table, rule| Some((table, rule)));

    fn pool(&self, _: RuleIdx) -> (RuleIdx, u64) {
        (0, self.slots())
    }

    fn drain_dirty(&self, budget: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) -> usize {
        Table::drain_dirty(self, budget, now_ns, f)
    }

    fn scrub(&self, cursor: &mut u64, rows: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) {
        Table::scrub(self, cursor, rows, now_ns, f);
    }

    fn rewind(
        &self,
        slots: Range<usize>,
        by_ns: u64,
        now_ns: u64,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        Table::rewind(self, slots, by_ns, now_ns, f);
    }

    fn set_legacy_peers(&self, present: bool) {
        Table::set_legacy_peers(self, present);
    }

    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        Table::denied_keys(self)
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

    fn mark_started(&self, now_ns: u64) {
        Table::mark_started(self, now_ns);
    }

    fn set_crowd(&self, crowd: Crowd) {
        Table::set_crowd(self, crowd);
    }

    fn forget_before(&self, now_ns: u64) {
        Table::forget_before(self, now_ns);
    }
}

struct Part<M: Mem> {
    table: Arc<Table<M>>,
    /// Its position among the tables that were given.
    position: usize,
    /// Number of its first rule.
    first: RuleIdx,
    rules: RuleIdx,
    rows: u64,
}

/// Several tables as one. Rules are numbered consecutively: those of the first table, then those of
/// the second, and so on. spec: pmp-13
pub struct Joined<M: Mem> {
    parts: Vec<Part<M>>,
    fence: Option<AssertUnwindSafe<Box<Fence>>>,
}

type Fence = dyn Fn(usize) -> bool + Send + Sync;

impl<M: Mem> Joined<M> {
    /// Joins tables, each with its number of rules; those without rules and rules beyond 65,535
    /// are left out.
    pub fn new(tables: impl IntoIterator<Item = (Arc<Table<M>>, usize)>) -> Self {
        let mut parts = Vec::new();
        let mut first: RuleIdx = 0;
        for (position, (table, rules)) in tables.into_iter().enumerate() {
            let unused = RuleIdx::MAX - first;
            let rules = RuleIdx::try_from(rules).unwrap_or(RuleIdx::MAX).min(unused);
            if rules == 0 {
                continue;
            }
            let rows = table.slots();
            parts.push(Part {
                table,
                position,
                first,
                rules,
                rows,
            });
            first += rules;
        }
        Joined { parts, fence: None }
    }

    /// Stops reading a table's rows once `is_fenced` holds for its position. spec: pmp-17
    #[doc(hidden)]
    #[must_use]
    pub fn fenced(mut self, is_fenced: impl Fn(usize) -> bool + Send + Sync + 'static) -> Self {
        self.fence = Some(AssertUnwindSafe(Box::new(is_fenced)));
        self
    }

    fn is_fenced(&self, part: &Part<M>) -> bool {
        self.fence
            .as_ref()
            .is_some_and(|AssertUnwindSafe(is_fenced)| is_fenced(part.position))
    }

    /// Passes on a row under its joint rule index, unless the fence closed while it was read.
    fn pass(&self, part: &Part<M>, mut row: DirtyRow, f: &mut dyn FnMut(DirtyRow)) {
        if !self.is_fenced(part) {
            row.rule = row.rule.saturating_add(part.first);
            f(row);
        }
    }

    /// The table that holds a slot of the joint sequence, and the slot's number there.
    fn part_at(&self, mut slot: u64) -> Option<(&Part<M>, u64)> {
        for part in &self.parts {
            if slot < part.rows {
                return Some((part, slot));
            }
            slot -= part.rows;
        }
        None
    }

    fn part_of(&self, rule: RuleIdx) -> Option<(&Table<M>, RuleIdx)> {
        let after = self.parts.partition_point(|part| part.first <= rule);
        let part = self.parts.get(after.checked_sub(1)?)?;
        let within = rule.checked_sub(part.first).filter(|r| *r < part.rules)?;
        Some((&part.table, within))
    }
}

impl<M: Mem> Counters for Joined<M> {
    delegate_by_rule!(Self::part_of);

    fn pool(&self, rule: RuleIdx) -> (RuleIdx, u64) {
        self.part_of(rule)
            .map_or((rule, 0), |(table, r)| (rule - r, table.slots()))
    }

    fn drain_dirty(&self, budget: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) -> usize {
        let share = (budget / self.parts.len().max(1)).max(1);
        let mut left = budget;
        // Each table gets an equal share first. If one used all of its share, a second pass hands
        // out the rest.
        for most in [share, budget] {
            let mut has_more = false;
            for part in self.parts.iter().filter(|part| !self.is_fenced(part)) {
                let most = most.min(left);
                let taken = part
                    .table
                    .drain_dirty(most, now_ns, &mut |row| self.pass(part, row, f));
                left = left.saturating_sub(taken);
                has_more |= taken == most;
            }
            if !has_more {
                break;
            }
        }
        budget - left
    }

    fn scrub(&self, cursor: &mut u64, rows: usize, now_ns: u64, f: &mut dyn FnMut(DirtyRow)) {
        let total: u64 = self.parts.iter().map(|part| part.rows).sum();
        if total == 0 {
            return;
        }
        let mut left = u64::try_from(rows).unwrap_or(u64::MAX).min(total);
        *cursor %= total;
        while left > 0 {
            let Some((part, mut within)) = self.part_at(*cursor) else {
                return;
            };
            let count = left.min(part.rows - within);
            let rows = usize::try_from(count).unwrap_or(usize::MAX);
            part.table.scrub(&mut within, rows, now_ns, &mut |row| {
                self.pass(part, row, f)
            });
            *cursor = (*cursor + count) % total;
            left -= count;
        }
    }

    fn rewind(
        &self,
        slots: Range<usize>,
        by_ns: u64,
        now_ns: u64,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        for part in &self.parts {
            part.table
                .rewind(slots.clone(), by_ns, now_ns, &mut |rule, key| {
                    f(part.first + rule, key);
                });
        }
    }

    fn set_legacy_peers(&self, present: bool) {
        for part in &self.parts {
            part.table.set_legacy_peers(present);
        }
    }

    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        self.parts.first()?.table.denied_keys()
    }

    fn is_superseded(&self) -> bool {
        self.parts.iter().any(|part| self.is_fenced(part))
    }

    fn has_rows(&self) -> bool {
        self.parts.iter().any(|part| part.table.has_rows())
    }

    fn rebuilds(&self) -> u64 {
        self.parts
            .iter()
            .map(|p| p.table.rebuilds())
            .min()
            .unwrap_or(0)
    }

    fn set_rebuilds(&self, rebuilds: u64) {
        for part in &self.parts {
            part.table.set_rebuilds(rebuilds);
        }
    }

    /// Tables differ if one was copied during a renewal. Returning the oldest record makes the pump
    /// repeat the renewal.
    fn renewal(&self) -> Option<Renewal> {
        self.parts.iter().map(|p| p.table.renewal()).min()
    }

    fn set_renewal(&self, renewal: Renewal) {
        // The fence may have closed while the renewal read the rows.
        if !self.is_superseded() {
            for part in &self.parts {
                part.table.set_renewal(renewal);
            }
        }
    }

    fn mark_started(&self, now_ns: u64) {
        for part in &self.parts {
            part.table.mark_started(now_ns);
        }
    }

    fn set_crowd(&self, crowd: Crowd) {
        for part in &self.parts {
            part.table.set_crowd(crowd);
        }
    }

    fn forget_before(&self, now_ns: u64) {
        for part in &self.parts {
            part.table.forget_before(now_ns);
        }
    }
}

#[cfg(test)]
mod tests;

//! Presents several counter tables to the pump as one, since nginx has one table per zone.
//!
//! Each table gets an equal part of a turn's budget of dirty rows, and may use what the others
//! leave, so a busy zone cannot starve a quiet one.
// defines: pmp-13

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use gabion_admit::Verdict;
use gabion_admit::period::Priority;
use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::{Announced, DirtyRow, Forget, Level, Loss, Mem, Publish, Renewal, Table};

use super::Counters;

/// One of the tables.
struct Part<M: Mem> {
    table: Arc<Table<M>>,
    /// Its position among the tables that were given.
    position: usize,
    /// The joint number of its first rule.
    first: RuleIdx,
    /// How many rules it has.
    rules: RuleIdx,
    /// How many lines it has, whether or not they hold a row.
    rows: u64,
}

/// Several tables as one. Rules are numbered consecutively: with tables of 2 and 3 rules, rule 3 is
/// the second table's rule 1. The scrub visits the tables as one sequence of lines.
pub struct Joined<M: Mem> {
    parts: Vec<Part<M>>,
    /// `None` if no other pump can take a table over.
    fence: Option<AssertUnwindSafe<Box<Fence>>>,
}

/// Says whether another pump has taken over the table at a position. See [`Joined::fenced`].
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
            let rows = table.line_count();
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

    /// Stops draining a table, and discards what the scrub finds in it, once `is_fenced` holds for
    /// its position.
    ///
    /// Two pumps must not read one table. If only the other pump had sent a row's hits, this pump
    /// would take them for the hits of an evicted row, add the row's count on top, and so count
    /// them twice. In nginx one worker at a time, the *leader*, holds a lease to run gossip. Its
    /// pump is therefore fenced once that lease has been acquired again. It is also fenced in a
    /// zone that a reload has replaced, whose hits are relayed to the new zone (spec: slt-14).
    /// Until its gossip thread ends, it still reads single keys, for resets and exact grants, but
    /// it announces no hits of a token bucket.
    // defines: pmp-17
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

    /// The table that holds a line of the joint sequence, and the line's number there.
    fn part_at(&self, mut line: u64) -> Option<(&Part<M>, u64)> {
        for part in &self.parts {
            if line < part.rows {
                return Some((part, line));
            }
            line -= part.rows;
        }
        None
    }

    /// The table that holds a rule of the joint numbering, and the rule's index there.
    fn part_of(&self, rule: RuleIdx) -> Option<(&Table<M>, RuleIdx)> {
        let after = self.parts.partition_point(|part| part.first <= rule);
        let part = self.parts.get(after.checked_sub(1)?)?;
        let within = rule.checked_sub(part.first).filter(|r| *r < part.rules)?;
        Some((&part.table, within))
    }
}

impl<M: Mem> Counters for Joined<M> {
    // The methods that concern one rule forward to that rule's table.
    delegate_by_rule!(Self::part_of);

    /// All rules of one table share its lines, so the *pool* is named by the table's first rule.
    fn pool(&self, rule: RuleIdx) -> (RuleIdx, u64) {
        self.part_of(rule)
            .map_or((rule, 0), |(table, r)| (rule - r, table.line_count()))
    }

    fn drain_dirty(&self, budget: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) -> usize {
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
                    .drain_dirty(most, now, &mut |row| self.pass(part, row, f));
                left = left.saturating_sub(taken);
                has_more |= taken == most;
            }
            if !has_more {
                break;
            }
        }
        budget - left
    }

    fn scrub(&self, cursor: &mut u64, rows: usize, now: ClusterTime, f: &mut dyn FnMut(DirtyRow)) {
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
            part.table
                .scrub(&mut within, rows, now, &mut |row| self.pass(part, row, f));
            *cursor = (*cursor + count) % total;
            left -= count;
        }
    }

    /// Adjusts rows after a backward clock step. Unlike the scrub's cursor, `lines` is not in the
    /// joint sequence: the same range is visited in every table.
    fn rewind(
        &self,
        lines: Range<usize>,
        by_ns: u64,
        now: ClusterTime,
        f: &mut dyn FnMut(RuleIdx, Key),
    ) {
        for part in &self.parts {
            part.table
                .rewind(lines.clone(), by_ns, now, &mut |rule, key| {
                    f(part.first + rule, key);
                });
        }
    }

    fn denied_keys(&self) -> Option<&Arc<DeniedKeys>> {
        // All tables of a member share one table of denied keys.
        self.parts.first()?.table.denied_keys()
    }

    fn is_superseded(&self) -> bool {
        self.parts.iter().any(|part| self.is_fenced(part))
    }

    fn each_loss(&self, f: &mut dyn FnMut(RuleIdx, Loss, u64)) {
        for Part { table, first, .. } in &self.parts {
            table.each_loss(&mut |rule, loss, epoch| f(rule.saturating_add(*first), loss, epoch));
        }
    }

    fn has_rows(&self) -> bool {
        self.parts.iter().any(|part| part.table.has_rows())
    }

    /// Each table records the number of the last rebuild of reset keys. All tables have had the
    /// rebuild with the lowest number.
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

    /// The tables differ if a reload copied one during a renewal. Returning the oldest record makes
    /// the pump repeat the renewal.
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

    fn mark_started(&self, now: ClusterTime) {
        for part in &self.parts {
            part.table.mark_started(now);
        }
    }

    fn set_members(&self, members: u64) {
        for part in &self.parts {
            part.table.set_members(members);
        }
    }

    fn forget_before(&self, now: ClusterTime) {
        for part in &self.parts {
            part.table.forget_before(now);
        }
    }
}

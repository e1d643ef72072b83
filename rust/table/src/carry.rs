//! Migrates counters to a new table, whose rules, order or size may differ, as after a reload.
//!
//! The new table inherits the rules that have the same counter identity. A claim or a missed lookup
//! then copies the key's old row while the new row is pending, before its key is written. The key
//! is thus never seen without its counts, and they are copied only once. A window keeps its epochs
//! and counts, and a token bucket its debt. Meanwhile one caller claims a row for every unexpired
//! key. Exhausted keys go first, and keep the mark of a recent denial.
//!
//! No hit is lost or counted twice, provided that the old table is no longer charged. nginx's old
//! workers do charge it meanwhile, and `changes` then completes the copy.
// defines: adm-31

mod changes;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::Table;
use crate::evict::Claimant;
use crate::layout::{AT_REFUNDS, Sub};
use crate::limits::CARRY_ROWS_PER_PAUSE;
use crate::losses::Loss;
use crate::mem::Mem;
use crate::pool::Row;
use crate::probe::Lookup;
use crate::stats::Stat;
use crate::types::{FailOpen, SubSpec};
use crate::word::{
    Spot, TAT_MASK, epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of, tat_ahead,
};
use crate::worth::Worth;
pub use changes::{Fingerprints, carry_changes};
use gabion_admit::GcraPlan;
use gabion_rule::{ClusterTime, CounterIdentity, Key, RuleIdx};

/// A table's link to its predecessor, valid while the caller keeps that alive.
#[derive(Debug)]
pub(crate) struct Predecessor<M: Mem> {
    old: Weak<Table<M>>,
    /// Whether every row has been copied. A key whose new row is freed after that must not get the
    /// old counts again.
    is_complete: AtomicBool,
}

impl<M: Mem> Predecessor<M> {
    #[inline]
    fn unfinished(&self) -> Option<Arc<Table<M>>> {
        // Acquire: pairs with `take_over`, so the caller then finds the copied rows.
        if self.is_complete.load(Ordering::Acquire) {
            return None;
        }
        self.old.upgrade()
    }
}

/// The result of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Carried {
    /// Keys that got a row in the new table. If that is full, some may have been evicted again, as
    /// its `evicted_rows` and `evicted_hits` show.
    pub rows: u64,
    /// Keys of rules that both tables have, for which the new one had no space.
    pub left_rows: u64,
    /// Of them, those that were exhausted.
    pub left_exhausted: u64,
    /// Their local hits, which are lost.
    pub left_hits: u64,
}

/// Migrates the live rows of `old` into the fresh table `new`, which must not be in use yet. `old`
/// is only read, and may be in use.
pub fn carry<M: Mem>(
    old: &Arc<Table<M>>,
    old_rules: &[SubSpec],
    new: &mut Table<M>,
    new_rules: &[SubSpec],
    now: ClusterTime,
) -> Carried {
    new.inherit(new_rules, old, old_rules);
    let carried = new.take_over(old, &|| now, &mut || {});
    new.predecessor = None;
    carried
}

impl<M: Mem> Table<M> {
    /// Makes this fresh table inherit from `old` the rules with the same counter identity. Rows are
    /// copied on first use, as long as the caller keeps `old` alive; [`Table::take_over`] copies
    /// the rest.
    pub fn inherit(&mut self, rules: &[SubSpec], old: &Arc<Table<M>>, old_rules: &[SubSpec]) {
        self.link_to(rules, old, old_rules);
        // The header's state outlives the table. In order: the start of counting and the membership
        // that shares depend on, the identity under which counts are replicated, the epochs with
        // lost counts, the number of the last rebuild after a reset, and the rules that have had
        // refunds.
        self.inherit_shares(old);
        self.set_renewal(old.renewal());
        self.inherit_losses(old);
        self.set_rebuilds(old.rebuilds());
        self.mem.fetch_or(AT_REFUNDS, old.mem.load(AT_REFUNDS));
    }

    /// Makes `old` the predecessor, and pairs each rule with its counterpart there.
    fn link_to(&mut self, rules: &[SubSpec], old: &Arc<Table<M>>, old_rules: &[SubSpec]) {
        debug_assert_eq!(
            (rules.len(), old_rules.len()),
            (self.layout.subs.len(), old.layout.subs.len())
        );
        let ancestors = old.layout.subs.iter().map(|sub| (sub.identity, sub));
        let ancestors: BTreeMap<CounterIdentity, &Sub> = ancestors.collect();
        for sub in &mut self.layout.subs {
            // Equal identities imply equal shapes, but rows are copied word by word, so check.
            let ancestor = ancestors
                .get(&sub.identity)
                .filter(|old| sub.can_inherit(old));
            sub.inherits_from = ancestor.map(|old| old.rule);
        }
        self.predecessor = Some(Predecessor {
            old: Arc::downgrade(old),
            is_complete: AtomicBool::new(false),
        });
    }

    /// The rules that inherit, by the index of their counterpart in the predecessor.
    fn successors(&self) -> BTreeMap<RuleIdx, &Sub> {
        let all = self.layout.subs.iter();
        all.filter_map(|sub| Some((sub.inherits_from?, sub)))
            .collect()
    }

    /// The live rows of each set.
    fn sets(&self) -> impl Iterator<Item = impl Iterator<Item = Row<'_>>> {
        let pool = &self.layout.pool;
        (0..pool.sets).map(move |set| self.rows_in(pool, set))
    }

    /// Adds the statistics of `old`, so that exported counters never decrease. Call it once, when
    /// `old` is no longer charged.
    pub fn inherit_stats(&self, old: &Table<M>) {
        // Live rows are counted as they are claimed.
        for stat in Stat::ALL.into_iter().filter(|stat| *stat != Stat::Live) {
            self.note(stat, old.stat(stat));
        }
    }

    /// Copies the unexpired keys of inherited rules from the predecessor `old`, as far as space
    /// allows. Nothing is inherited afterwards. `pause` is called periodically.
    pub fn take_over(
        &self,
        old: &Table<M>,
        clock: &dyn Fn() -> ClusterTime,
        pause: &mut dyn FnMut(),
    ) -> Carried {
        let mut carried = Carried::default();
        let successors = self.successors();
        if successors.is_empty() {
            return carried;
        }
        // Exhausted keys go first, so that they get a row if space is short.
        for exhausted in [true, false] {
            for (seen, row) in (1usize..).zip(old.sets().flatten()) {
                if seen % CARRY_ROWS_PER_PAUSE == 0 {
                    pause();
                }
                let Some(sub) = successors.get(&row.sub.rule) else {
                    continue;
                };
                let now = clock();
                let worth = old.worth(row.sub, row.sub.format, row.spot, now);
                if worth.exhausted == exhausted {
                    self.take_over_row(sub, row.key, worth, now, &mut carried);
                }
            }
        }
        if let Some(predecessor) = &self.predecessor {
            // Release: pairs with `Predecessor::unfinished`, whose caller then finds the copied
            // rows.
            predecessor.is_complete.store(true, Ordering::Release);
        }
        carried
    }

    /// Migrates the row of one key, which has this `worth` so far, and records the result.
    fn take_over_row(
        &self,
        sub: &Sub,
        key: Key,
        worth: Worth,
        now: ClusterTime,
        carried: &mut Carried,
    ) {
        if worth.is_spent() {
            return;
        }
        let exhausted = worth.exhausted;
        let inherited = self.inherit_row(sub, key, now);
        // Record each epoch whose count found no row, so that a usage export can say that it is
        // incomplete. `Loss::Here` means that peers may still have the count.
        if worth.previous > 0 && matches!(inherited, Some(Err(_))) {
            let epoch = sub.plan.epoch_of(now).saturating_sub(1);
            self.note_loss_in(sub, Loss::Here, epoch, now);
        }
        match inherited {
            // A row with only a previous period is left out of the result.
            _ if worth.dead => {}
            Some(Ok(spot)) => {
                carried.rows += 1;
                if exhausted {
                    self.mark_denied(sub, spot.line_index, sub.plan.epoch_of(now));
                }
            }
            Some(Err(_)) => {
                self.note_loss_now(sub, Loss::Here, now);
                carried.left_rows += 1;
                carried.left_exhausted += u64::from(exhausted);
                carried.left_hits = carried.left_hits.saturating_add(worth.local_hits);
            }
            None => {} // it expired meanwhile
        }
    }

    /// Finds or claims a row for a key of the predecessor. `None` when the key is absent or has
    /// expired there.
    #[cold]
    #[inline(never)]
    pub(crate) fn inherit_row(
        &self,
        sub: &Sub,
        key: Key,
        now: ClusterTime,
    ) -> Option<Result<Spot, FailOpen>> {
        let worth = self.ancestor(sub, key)?.worth(now);
        if worth.is_spent() {
            return None;
        }
        // An expired row holds only the count of its previous period. That may evict another row
        // (`Remote`) only if the rule is a quota, whose usage exports need it. Otherwise it takes
        // only spare capacity (`Spare`).
        let who = if worth.dead && !sub.priority.is_quota() {
            Claimant::Spare
        } else {
            Claimant::Remote
        };
        let lookup = Lookup::of(sub, key);
        Some(self.claim(sub, sub.format, &lookup, key, now, who))
    }

    /// Lets a key that is exhausted in the predecessor bypass the doorkeeper, the filter that makes
    /// a new key wait for its second request before it evicts. It passes as a request for the whole
    /// limit.
    pub(crate) fn inherited_claimant(
        &self,
        sub: &Sub,
        key: Key,
        now: ClusterTime,
    ) -> Option<Claimant> {
        let worth = self.ancestor(sub, key)?.worth(now);
        (worth.exhausted && !worth.dead).then_some(Claimant::Request {
            hits: u32::MAX,
            limit: sub.plan.limit(),
        })
    }

    /// The old table, while it may have rows that this one lacks.
    pub(crate) fn unfinished_predecessor(&self) -> Option<Arc<Table<M>>> {
        self.predecessor.as_ref()?.unfinished()
    }

    /// The key's live row in the old table.
    #[inline(always)]
    pub(crate) fn ancestor(&self, sub: &Sub, key: Key) -> Option<OldRow<M>> {
        match &self.predecessor {
            Some(predecessor) => OldRow::find(predecessor, sub.inherits_from?, key),
            None => None,
        }
    }
}

/// A live row of the old table.
pub(crate) struct OldRow<M: Mem> {
    old: Arc<Table<M>>,
    rule: RuleIdx,
    spot: Spot,
}

impl<M: Mem> OldRow<M> {
    #[cold]
    fn find(predecessor: &Predecessor<M>, rule: RuleIdx, key: Key) -> Option<Self> {
        let old = predecessor.unfinished()?;
        let sub = old.sub(rule)?;
        let lookup = Lookup::of(sub, key);
        let spot = old.find(sub, sub.format, &lookup, key);
        let spot = spot.filter(|spot| sub.format.is_live(spot.head))?;
        Some(Self { old, rule, spot })
    }

    fn sub(&self) -> &Sub {
        // `find` has checked that the rule exists.
        &self.old.layout.subs[usize::from(self.rule)]
    }

    fn worth(&self, now: ClusterTime) -> Worth {
        let sub = self.sub();
        self.old.worth(sub, sub.format, self.spot, now)
    }

    /// Word `i` of the row (a closed bucket, remote total or local count), retagged with
    /// `generation`. `None` when the word is left over from an earlier generation.
    pub(crate) fn word(&self, successor: &Sub, i: usize, generation: u64) -> Option<u64> {
        let sub = self.sub();
        // Hits in intervals of another rate or width are not copied, because they were already
        // replicated under those settings. spec: bkt-7
        if interval_settings(successor) != interval_settings(sub) {
            return None;
        }
        // The new row can have one more word, as when its rule now counts in units.
        if i >= sub.words {
            return None;
        }
        let at = sub.row(self.spot.line_index) + sub.offset(i);
        let word = self.old.mem.load(at);
        tagged_is_of(word, sub.format.generation(self.spot.head))
            .then(|| tagged(generation, tagged_epoch(word), tagged_count(word)))
    }

    /// The head's count as a ring word, with its full epoch. Copying this too keeps the count if
    /// the old row moves to a new epoch between the copies of its ring and its head.
    pub(crate) fn head_as_word(&self, now_epoch: u64, generation: u64) -> (u64, u64) {
        let (epoch, count) = self.head_fields();
        let ahead = epoch_ahead(&self.old.mem, epoch, now_epoch);
        let epoch = now_epoch.wrapping_add_signed(ahead);
        (epoch, tagged(generation, epoch, count))
    }

    fn head_fields(&self) -> (u64, u32) {
        let fmt = self.sub().format;
        let count = u32::try_from(fmt.count(self.spot.head)).unwrap_or(u32::MAX);
        (fmt.epoch(self.spot.head), count)
    }

    /// `fresh`, a live head of the window `successor`, with the old row's epoch and count.
    pub(crate) fn window_head(&self, successor: &Sub, fresh: u64) -> u64 {
        let fmt = successor.format;
        let (epoch, count) = self.head_fields();
        // A narrower head saturates, but above any limit of its rule.
        fmt.with(fresh, epoch, u64::from(count).min(fmt.count_max()))
    }

    /// The old row's TAT in the ticks of `to`: the same hits are owed, rounded up, and capped at
    /// the maximum debt of `to`.
    pub(crate) fn tat_for(&self, to: &GcraPlan, now: ClusterTime) -> u64 {
        let tat = self.spot.head & TAT_MASK;
        let Some(from) = self.sub().gcra().filter(|from| *from != to) else {
            return tat;
        };
        let debt = from.debt(tat_ahead(tat, from.ticks(now)));
        // One hit is `1 << tick_shift` ticks, so this converts to hits and then to the new ticks.
        let owed = (u128::from(debt) << to.tick_shift()).div_ceil(1u128 << from.tick_shift());
        let owed = u64::try_from(owed).unwrap_or(u64::MAX);
        to.ticks(now).wrapping_add(owed.min(to.debt_max_ticks()))
    }
}

/// What gives the hits in a token bucket's intervals their meaning; `None` for a window.
fn interval_settings(sub: &Sub) -> Option<impl PartialEq + use<>> {
    let plan = sub.gcra()?;
    Some((plan.rate(), plan.tick_shift(), plan.epoch_ns()))
}

#[cfg(test)]
mod tests;

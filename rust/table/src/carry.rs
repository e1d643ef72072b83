//! Counters that move to another table: of other rules, another order, another size.
//!
//! A new table is made the *heir* of an old one. From then on whoever gives a row to a key, a
//! request or the driver, finds the key's row in the old table and starts the new life with all
//! that counts there: own and remote hits, bucket by bucket, or the debt of a token bucket. The
//! words are written while the row is still pending, so that nobody ever sees the key without them,
//! and each row gets them once, however many want it. Meanwhile one caller walks the old table and
//! gives a row to every key that counts, the exhausted ones first; then the old table is let go.
//!
//! This is exact when nobody charges the old table any more. When somebody does (an nginx worker of
//! the configuration before), his hits since the row was taken over stay behind. spec: adm-31

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use crate::evict::Door;
use crate::layout::Sub;
use crate::limits::CARRY_ROWS_PER_PAUSE;
use crate::mem::Mem;
use crate::pool::Row;
use crate::probe::Place;
use crate::stats::Stat;
use crate::types::{FailOpen, SubSpec};
use crate::word::{
    epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of, tat_ahead, Spot, TAT_MASK,
};
use crate::Table;
use gabion_admit::GcraPlan;
use gabion_rule::{CounterIdentity, Key, RuleIdx};

/// The table whose counters another one takes over, for as long as somebody else holds it.
#[derive(Debug)]
pub(crate) struct Heritage<M: Mem> {
    old: Weak<Table<M>>,
    /// Every row has been copied. One that is freed later must not get the old counts again.
    is_complete: AtomicBool,
}

/// What became of the counters of an old table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Carried {
    /// Keys that got a row in the new table. When it is full, one of little use may have lost it
    /// again to another: the table's `evicted_rows` and `evicted_hits` say so.
    pub rows: u64,
    /// Keys of rules that both tables have, for which the new one had no room.
    pub left_rows: u64,
    /// Of them, those that were exhausted.
    pub left_exhausted: u64,
    /// Own hits of them that are forgotten.
    pub left_hits: u64,
}

/// Carries the live rows of `old` into the fresh table `new`, which nobody else uses yet. `old` may
/// be in use; it is only read.
pub fn carry<M: Mem>(
    (old, old_rules): (&Arc<Table<M>>, &[SubSpec]),
    (new, new_rules): (&mut Table<M>, &[SubSpec]),
    now_ns: u64,
) -> Carried {
    new.inherit(new_rules, old, old_rules);
    let carried = new.take_over(old, &|| now_ns, &mut || {});
    new.heritage = None;
    carried
}

impl<M: Mem> Table<M> {
    /// Makes this fresh table the heir of `old` for the rules that both have, by counter identity.
    /// It takes over rows as they are asked for while somebody holds `old`; see
    /// [`Table::take_over`] for the rest.
    pub fn inherit(&mut self, rules: &[SubSpec], old: &Arc<Table<M>>, old_rules: &[SubSpec]) {
        debug_assert_eq!(
            (rules.len(), old_rules.len()),
            (self.layout.subs.len(), old.layout.subs.len())
        );
        let ancestors = old.layout.all().map(|sub| (sub.identity, sub));
        let ancestors: BTreeMap<CounterIdentity, &Sub> = ancestors.collect();
        for sub in self.layout.subs.iter_mut().chain(&mut self.layout.twins) {
            // The identity says as much; rows are copied word by word, so it is looked at again.
            let ancestor = ancestors
                .get(&sub.identity)
                .filter(|old| sub.can_inherit(old));
            sub.heir_of = ancestor.map(|old| old.rule);
        }
        self.heritage = Some(Heritage {
            old: Arc::downgrade(old),
            is_complete: AtomicBool::new(false),
        });
        self.inherit_shares(old);
        self.set_legacy_peers(old.has_legacy_peers());
        self.set_renewal(old.renewal());
        self.set_rebuilds(old.rebuilds());
    }

    /// Goes on with the statistics of `old`, so that what a scrape shows only grows. To be called
    /// once, when nobody charges `old` any more.
    pub fn inherit_stats(&self, old: &Table<M>) {
        // What is alive is counted as it is claimed.
        for stat in Stat::ALL.into_iter().filter(|stat| *stat != Stat::Live) {
            self.note(stat, old.stat(stat));
        }
    }

    /// Walks `old`, of which this table is the heir, and gives a row to every key that counts
    /// there. Nothing is inherited afterwards. `now` says the cluster time, nanoseconds; `pause` is
    /// called now and then.
    pub fn take_over(
        &self,
        old: &Table<M>,
        now: &dyn Fn() -> u64,
        pause: &mut dyn FnMut(),
    ) -> Carried {
        let mut carried = Carried::default();
        let heirs = self
            .layout
            .all()
            .filter_map(|sub| Some((sub.heir_of?, sub)));
        let heirs: BTreeMap<RuleIdx, &Sub> = heirs.collect();
        if heirs.is_empty() {
            return carried;
        }
        // The exhausted first: when there is little room, it is theirs.
        for exhausted in [true, false] {
            let pools = old.layout.pools.iter();
            let rows = pools.flat_map(|pool| (0..pool.sets).flat_map(|set| old.rows_in(pool, set)));
            for (seen, row) in (1usize..).zip(rows) {
                if seen % CARRY_ROWS_PER_PAUSE == 0 {
                    pause();
                }
                if let Some(sub) = heirs.get(&row.sub.rule) {
                    self.take_over_row(sub, (old, row), exhausted, now, &mut carried);
                }
            }
        }
        if let Some(heritage) = &self.heritage {
            // Release: pairs with `Ancestor::find`, whose caller then finds the copied rows.
            heritage.is_complete.store(true, Ordering::Release);
        }
        carried
    }

    fn take_over_row(
        &self,
        sub: &Sub,
        (old, row): (&Table<M>, Row<'_>),
        exhausted: bool,
        now: &dyn Fn() -> u64,
        carried: &mut Carried,
    ) {
        let (from, key, spot) = (row.sub, row.key, row.spot);
        let now_ns = now();
        let worth = old.worth(from, from.format, spot, now_ns);
        if worth.dead || worth.exhausted != exhausted {
            return;
        }
        match self.inherit_row(sub, key, now_ns) {
            Some(Ok(spot)) => {
                carried.rows += 1;
                if exhausted {
                    self.refer(sub, spot.slot, sub.plan.epoch_of(now_ns));
                }
            }
            Some(Err(_)) => {
                carried.left_rows += 1;
                carried.left_exhausted += u64::from(exhausted);
                carried.left_hits = carried.left_hits.saturating_add(worth.own_hits);
            }
            None => {} // it died on the way
        }
    }

    /// A row for a key that counts in the old table: found here, or claimed with what counts there.
    /// `None` when nothing of it counts there.
    #[cold]
    #[inline(never)]
    pub(crate) fn inherit_row(
        &self,
        sub: &Sub,
        key: Key,
        now_ns: u64,
    ) -> Option<Result<Spot, FailOpen>> {
        let ancestor = self.ancestor(sub, key)?;
        if ancestor.worth(now_ns).dead {
            return None;
        }
        let place = Place::of(sub, key);
        Some(self.claim(sub, sub.format, &place, key, now_ns, Door::Remote))
    }

    /// An exhausted heir comes in as a request that brings the whole limit would: it must not be
    /// told to come twice.
    pub(crate) fn door_of_heir(&self, sub: &Sub, key: Key, now_ns: u64) -> Option<Door> {
        let worth = self.ancestor(sub, key)?.worth(now_ns);
        (worth.exhausted && !worth.dead).then_some(Door::Request {
            hits: u32::MAX,
            limit: sub.plan.limit(),
        })
    }

    /// The key's live row in the old table.
    #[inline(always)]
    pub(crate) fn ancestor(&self, sub: &Sub, key: Key) -> Option<Ancestor<M>> {
        match &self.heritage {
            Some(heritage) => Ancestor::find(heritage, sub.heir_of?, key),
            None => None,
        }
    }
}

/// A live row of the old table.
pub(crate) struct Ancestor<M: Mem> {
    old: Arc<Table<M>>,
    rule: RuleIdx,
    spot: Spot,
}

impl<M: Mem> Ancestor<M> {
    #[cold]
    fn find(heritage: &Heritage<M>, rule: RuleIdx, key: Key) -> Option<Self> {
        if heritage.is_complete.load(Ordering::Acquire) {
            return None;
        }
        let old = heritage.old.upgrade()?;
        let sub = old.layout.any(rule)?;
        let place = Place::of(sub, key);
        let spot = old.find(sub, sub.format, &place, key);
        let spot = spot.filter(|spot| sub.format.is_live(spot.head))?;
        Some(Self { old, rule, spot })
    }

    fn sub(&self) -> &Sub {
        let layout = &self.old.layout;
        layout.any(self.rule).unwrap_or(&layout.subs[0])
    }

    fn worth(&self, now_ns: u64) -> crate::worth::Worth {
        let sub = self.sub();
        self.old.worth(sub, sub.format, self.spot, now_ns)
    }

    /// Word `i` of the row, a closed bucket, remote total or own count, for another generation;
    /// `None` when it is not of this life.
    pub(crate) fn word(&self, heir: &Sub, i: usize, generation: u64) -> Option<u64> {
        let sub = self.sub();
        // Slots of another rate or width are already replicated as such. spec: bkt-7
        let slots = |sub: &Sub| sub.gcra().map(|g| (g.rate(), g.tick_shift(), g.epoch_ns()));
        if heir.is_replayed() && slots(heir) != slots(sub) {
            return None;
        }
        let at = (i < sub.words).then(|| sub.row(self.spot.slot) + sub.offset(i))?;
        let word = self.old.mem.load(at);
        tagged_is_of(word, sub.format.generation(self.spot.head))
            .then(|| tagged(generation, tagged_epoch(word), tagged_count(word)))
    }

    /// The bucket that the head counts, as it will be once it is closed, with its full epoch: if
    /// the old row is rolled between the copy of its words and that of its head, it is there.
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

    /// `fresh`, a live head of the window `heir`, with the old row's epoch and count.
    pub(crate) fn window_head(&self, heir: &Sub, fresh: u64) -> u64 {
        let (fmt, (epoch, count)) = (heir.format, self.head_fields());
        // A narrower head saturates, but above any limit of its rule.
        fmt.with(fresh, epoch, u64::from(count).min(fmt.count_max()))
    }

    /// The old row's TAT in the ticks of `to`: the same hits are owed, rounded up.
    pub(crate) fn tat_for(&self, to: &GcraPlan, now_ns: u64) -> u64 {
        let tat = self.spot.head & TAT_MASK;
        let Some(from) = self.sub().gcra().filter(|from| *from != to) else {
            return tat;
        };
        let debt = from.debt(tat_ahead(tat, from.ticks(now_ns)));
        let owed = (u128::from(debt) << to.tick_shift()).div_ceil(1u128 << from.tick_shift());
        let owed = u64::try_from(owed).unwrap_or(u64::MAX);
        to.ticks(now_ns).wrapping_add(owed.min(to.debt_max_ticks()))
    }
}

#[cfg(test)]
mod tests;

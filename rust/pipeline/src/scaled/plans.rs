//! Keeps the hits that a key owes when its plan changes.
//!
//! A plan's scale is the parts that one hit takes, so a debt in parts means nothing under another
//! plan. Each plan that a key has had lately therefore has a row of its own. A request is decided
//! by its plan's row, and by what is reserved under any plan. Its hits are also charged to the rows
//! of the key's other plans, up to their bursts, and a refund applies to all. So no debt is ever
//! converted in place. A key that alternates between plans gets no more than the largest allows,
//! and a key that returns to a plan owes what it would have owed there. Beyond 8 plans at once, a
//! further one shares the row of the nearest.
//!
//! To find those rows again, each plan has a *marker*: one more row of the bucket, whose key holds
//! the scale. A plan lasts while its marker has debt. Each request raises the marker's debt above
//! the real debts that it leaves, and the marker drains and replicates like any other row. The
//! *first* plan of a key is charged under the key itself, and later ones under derived keys.
//! spec: bkt-15
//!
//! The first request under a new plan *seeds* its row with the hits that the key owes. Take a key
//! that has spent 10 of 10, and buys 1,000. The new bucket begins with a debt of 10. The old one
//! stays empty while the key is busy, and is forgotten once its marker has drained.
//!
//! A new plan must be seeded from the plan that the key really had, not from an old one that it has
//! outgrown. Markers all drain alike, so their order can tell the two apart. A request keeps its
//! marker level with those of larger plans, and ahead of those of smaller ones. A plan whose marker
//! is behind that of a larger plan has therefore been left. spec: bkt-16
//!
//! Until the first request under a new plan, the debt refills at the old rate. A member that has a
//! peer's hits under the new plan, but not yet its marker, can count those hits twice.
// defines: bkt-17

use gabion_rule::own_limits::buckets::KeyPlan;
use gabion_rule::{ClusterTime, Holds, Key, RuleIdx};
use gabion_table::{Mem, Table};
use smallvec::SmallVec;

use crate::metered::narrow;
use crate::{Check, Store};

/// The most plans that a key begins at once. A further one shares the row of the nearest.
const PLANS_MAX: usize = 8;
/// Markers are compared in steps, and a burst has this many.
const STEPS: u64 = 128;
/// The lead that a marker is given over those of smaller plans. A marker that is ahead by more than
/// half of this counts as leading.
const LEAD_STEPS: u64 = 4;
/// No marker is raised beyond 1.75 bursts for a lead. Otherwise a key that alternates between two
/// plans would raise their markers for ever.
const LEADING_STEPS_MAX: u64 = STEPS * 7 / 4;

/// The buckets of one key, as a request under one plan sees them.
pub struct Plans<'t, M: Mem> {
    table: &'t Table<M>,
    rule: RuleIdx,
    key: Key,
    now: ClusterTime,
    /// The request's plan.
    own: KeyPlan,
    /// The key of the row that decides: the own plan's, or the row that it shares as a guest.
    row: Key,
    /// The parts that the own plan's marker owes; 0 without one.
    marked: u64,
    /// The most that the marker of any larger plan owes.
    larger_marked: u64,
    /// The same for smaller plans.
    smaller_marked: u64,
    /// The key's plans that have other rows.
    others: SmallVec<[KeyPlan; 2 * PLANS_MAX]>,
    /// Set if the key has too many plans, so that this one shares another's row.
    is_guest: bool,
}

impl<'t, M: Mem> Plans<'t, M> {
    /// Reads a key's markers, for a request under whose plan a hit takes `scale` parts. It writes
    /// nothing.
    pub fn find(
        table: &'t Table<M>,
        rule: RuleIdx,
        key: Key,
        scale: u32,
        now: ClusterTime,
    ) -> Self {
        let mut found = None;
        let mut first: Option<(KeyPlan, u64)> = None;
        let mut others = SmallVec::<[KeyPlan; 2 * PLANS_MAX]>::new();
        let mut larger_marked = 0;
        let mut smaller_marked = 0;
        table.each_plan(rule, key, now, &mut |plan, marked| {
            if plan.scale < scale {
                larger_marked = marked.max(larger_marked);
            } else if plan.scale > scale {
                smaller_marked = marked.max(smaller_marked);
            }
            if plan.is_first {
                // Members that lack each other's markers can each begin a first plan. The key's own
                // row belongs to the one that has put more into it.
                if first.is_none_or(|(known, most)| (marked, plan.scale) > (most, known.scale)) {
                    first = Some((plan, marked));
                }
            } else if plan.scale == scale {
                found = Some((plan, marked));
            } else if others.len() < PLANS_MAX && !others.contains(&plan) {
                others.push(plan);
            }
        });
        // The first plan is the request's own if it has the same scale, unless a later plan has
        // that scale too.
        match first {
            Some((plan, _)) if plan.scale == scale && found.is_none() => found = first,
            Some((plan, _)) => others.push(plan),
            None => {}
        }
        let mut own = KeyPlan {
            scale,
            is_first: false,
        };
        let marked = found.map_or(0, |(_, marked)| marked);
        let mut guest_of = None;
        if let Some((plan, _)) = found {
            own = plan;
        } else if others.is_empty() {
            // The key has no markers, so this is its first plan, unless the derived row still has
            // debt. A debt can outlast its marker, as when the marker is evicted.
            own.is_first = table.read(rule, own.row(key), now).used == 0;
        } else if others.len() >= PLANS_MAX {
            // The key has too many plans, so this one shares the row of the nearest scale.
            let all = others.iter().copied();
            guest_of = all.min_by_key(|other| (other.scale.abs_diff(scale), other.scale));
        }
        let row = guest_of.unwrap_or(own).row(key);
        others.retain(|other| other.row(key) != row);
        Plans {
            table,
            rule,
            key,
            now,
            own,
            row,
            marked,
            larger_marked,
            smaller_marked,
            others,
            is_guest: guest_of.is_some(),
        }
    }

    /// `None` unless the check is counted in parts.
    pub(crate) fn of(
        store: &'t impl Store<Mem = M>,
        check: &Check,
        now: ClusterTime,
    ) -> Option<Self> {
        if check.scale == 0 || !check.mode.counts() {
            return None;
        }
        let table = store.counters(check.zone)?;
        let Check { index, key, .. } = *check;
        Some(Plans::find(table, index, key, check.scale, now))
    }

    /// The key of the row that decides.
    pub fn row(&self) -> Key {
        self.row
    }

    /// The key of the row that tells what is owed now. Until a new plan has been seeded, that is
    /// the row of an earlier plan.
    pub fn source(&self) -> Key {
        if !self.is_new() {
            return self.row;
        }
        self.most_owing().unwrap_or(self.row)
    }

    /// The row that owes the most hits, among the other plans that the key has not left for a
    /// larger one. Those include its last plan and its largest.
    #[cold]
    fn most_owing(&self) -> Option<Key> {
        let mut markers = SmallVec::<[(KeyPlan, u64); 2 * PLANS_MAX]>::new();
        markers.extend(self.others.iter().map(|other| (*other, 0)));
        let table = self.table;
        table.each_plan(self.rule, self.key, self.now, &mut |plan, marked| {
            if let Some((_, most)) = markers.iter_mut().find(|(other, _)| *other == plan) {
                *most = marked.max(*most);
            }
        });
        // A plan is kept unless the marker of a larger plan leads its own.
        let lead = LEAD_STEPS / 2 * self.step();
        let kept = markers.iter().filter(|(plan, marked)| {
            let mut larger = markers.iter().filter(|(other, _)| other.scale < plan.scale);
            larger.all(|(_, other_marked)| *other_marked <= marked + lead)
        });
        let rows = kept.map(|(plan, _)| plan.row(self.key));
        rows.max_by_key(|row| self.owed(*row))
    }

    /// The parts in one of [`STEPS`].
    fn step(&self) -> u64 {
        let burst = self.table.plan(self.rule).map_or(0, |plan| plan.limit());
        u64::from(burst) / STEPS
    }

    /// The key's usage in hits: what it owes, and what requests in flight have reserved. `held`
    /// gives the reserved parts of each of its rows.
    pub fn used(&self, held: impl Fn(Key) -> u64) -> u64 {
        let parts = self.owed(self.source()) + held(self.row) + self.held_by_others(held);
        parts.div_ceil(self.own.scale.into())
    }

    /// Whether the key has other plans, and this one has yet to be seeded.
    fn is_new(&self) -> bool {
        self.marked == 0 && !self.is_guest && !self.others.is_empty()
    }

    /// The debt of the `source` row, in the own plan's parts.
    fn owed(&self, source: Key) -> u64 {
        let parts = self.table.read(self.rule, source, self.now).used;
        let mut others = self.others.iter();
        match others.find(|other| other.row(self.key) == source) {
            Some(other) => self.converted(parts, *other),
            None => parts,
        }
    }

    /// Converts another plan's parts to the own plan's, keeping the number of hits. 300 parts at a
    /// scale of 100 are 3 hits, which are 30 parts at a scale of 10.
    fn converted(&self, parts: u64, from: KeyPlan) -> u64 {
        parts.saturating_mul(self.own.scale.into()) / u64::from(from.scale)
    }

    /// What `held` gives for the rows of the other plans, converted to the own plan's parts.
    fn held_by_others(&self, held: impl Fn(Key) -> u64) -> u64 {
        let others = self.others.iter();
        others
            .map(|other| self.converted(held(other.row(self.key)), *other))
            .sum()
    }

    /// The parts that requests in flight have reserved under other plans. They count only against a
    /// new reservation, and not against a refund or a charge after the response.
    pub(super) fn reserved(&self, store: &impl Store, check: &Check) -> u64 {
        let Some(slots) = store.slots() else { return 0 };
        if check.meter.holds != Holds::Reservation || check.is_passive() {
            return 0;
        }
        self.held_by_others(|key| {
            let in_use = slots.read(Check { key, ..*check }.slot_id(store));
            in_use.own + in_use.remote
        })
    }

    /// The debt with which a new plan's row begins: the hits owed, up to the check's burst.
    fn seed(&self, check: &Check) -> u64 {
        let burst = check.full_limit * u64::from(check.scale);
        self.owed(self.source()).min(burst)
    }

    /// The parts that the row lacks until its plan has begun.
    pub(super) fn lacking(&self, check: &Check) -> u64 {
        if !self.is_new() {
            return 0;
        }
        self.seed(check).saturating_sub(self.owed(self.row))
    }

    /// Gives the row of a new plan the hits that the key owes. A request that is banned or has a
    /// limit of 0 begins no plan.
    pub(crate) fn begin(&mut self, check: &Check) {
        if !self.is_new() || check.is_refused() {
            return;
        }
        let seed = self.seed(check);
        // Another thread may be beginning the same plan, so look again. That thread sets the marker
        // before it charges. If there is still no marker, `seed` has none of its hits.
        *self = Plans::find(self.table, self.rule, self.key, self.own.scale, self.now);
        if self.is_new() {
            self.table.seed_plan(self.rule, self.row, seed, self.now);
            self.keep(seed);
            // Reads the new marker, so that the plan no longer counts as new.
            *self = Plans::find(self.table, self.rule, self.key, self.own.scale, self.now);
        }
    }

    /// Follows a decision that has charged `hits` and left the row with `owed` parts. It applies
    /// the charge or the refund to the key's other plans, and keeps the own plan's marker up.
    pub(super) fn conclude(&self, check: &Check, hits: u64, mut owed: u64) {
        for other in &self.others {
            let row = other.row(self.key);
            let scale = u64::from(other.scale);
            if check.refund {
                let parts = narrow(check.hits.saturating_mul(scale));
                self.table.refund(self.rule, row, parts, 0, self.now);
            } else if hits > 0 {
                let parts = hits.saturating_mul(scale);
                // The marker must outlast this debt too. If all markers drained first, the next
                // plan would count as a first one, and take the key's own row with this debt in it.
                owed = owed.max(self.table.mirror(self.rule, row, parts, self.now));
            }
        }
        // A guest has no marker, and a request that is banned or has a limit of 0 keeps no plan
        // alive.
        if owed > 0 && !self.is_guest && !check.is_refused() {
            self.keep(owed);
        }
    }

    /// Raises the own plan's marker so that it outlasts a debt of `owed` parts, and shows this plan
    /// to be the key's latest.
    fn keep(&self, owed: u64) {
        let marker = self.own.marker(self.key);
        let table = self.table;
        let marked = table.keep_marker(self.rule, marker, self.marked, owed, self.now);
        // The order of markers matters only among several plans.
        if self.others.is_empty() {
            return;
        }
        let step = self.step();
        let leading = (self.smaller_marked + LEAD_STEPS * step).min(LEADING_STEPS_MAX * step);
        let wanted = leading.max(self.larger_marked);
        // A difference within one step is left alone, so that most requests write nothing.
        if wanted > marked + step {
            table.raise_marker(self.rule, marker, marked, wanted, self.now);
        }
    }
}

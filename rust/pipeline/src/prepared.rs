//! [`Prepared`], a wrapper of a [`Batch`] whose checks are built once, and only get new keys for
//! each request.
//!
//! It serves a caller that knows in advance which rules apply to every request, so that no
//! selection is needed. The caller adds each rule with `Prepared::with`, which refuses any rule
//! that does more than count hits, and then calls `Prepared::decide` for each request.
//!
//! No adapter uses it any more: they call [`Batch::run`] instead. It stays because it is part of a
//! released API.

use gabion_admit::Reading;
use gabion_rule::{Applies, Counted, Key, Mode, Overdraft, RuleIdx, RuleTable, ValueHasher};
use gabion_table::limits::CHARGES_MAX;
use gabion_table::{Mem, Table};

use super::finding::count_outcome;
use super::manual::has_manual;
use super::{Batch, Check, Cost, Finding, Store, Summary};
use crate::stats::{Counter, is_near};

/// Enforced rules of one zone (counter table), each of which charges every request one hit, keyed
/// by one value. It gives the results of a [`super::Batch`] without selecting the rules again.
#[derive(Debug, Default)]
pub struct Prepared {
    zone: u16,
    batch: Box<Batch>,
    /// For each check, what hashes a value into its key; `None` for a rule whose key is not simply
    /// one value.
    hashers: Vec<Option<ValueHasher>>,
}

impl Prepared {
    /// Adds a rule. `location` is its zone and its index there, from [`super::Rules::locate`], and
    /// `limit` replaces its own, as [`Check::limit`] does. Returns `None` if the rule needs
    /// selection, or cannot be decided in one table call with the others.
    pub fn with(
        self,
        table: &RuleTable,
        rule: RuleIdx,
        location: (u16, RuleIdx),
        limit: Option<u32>,
    ) -> Option<Self> {
        let prepared = self.with_any_key(table, rule, location, limit)?;
        prepared.hashers.last()?.is_some().then_some(prepared)
    }

    /// As [`Prepared::with`], for [`Prepared::decide_by`]. The caller knows that the rule depends
    /// only on its key, and does not affect other rules.
    pub fn with_any_key(
        mut self,
        table: &RuleTable,
        rule: RuleIdx,
        location: (u16, RuleIdx),
        limit: Option<u32>,
    ) -> Option<Self> {
        let (zone, _) = location;
        let fits = self.hashers.is_empty() || self.zone == zone;
        let enforced = table.rule(rule)?.mode == Mode::Enforce;
        let overdraws = table.overdraft(rule) != Overdraft::Off;
        // The rule asks no other member for quota, and has no slots, reservations or large units.
        let is_local = table.exact_name(rule).is_none() && table.meter(rule).is_none();
        let is_plain = enforced && !overdraws && table.ban_seconds(rule).is_none();
        // The rule raises events at thresholds, or computes each request's cost.
        let has_extras = table.notify(rule).is_some() || table.has_price(rule);
        if !fits || !is_plain || !is_local || has_extras || self.hashers.len() == CHARGES_MAX {
            return None;
        }
        let applies = Applies {
            rule,
            // A placeholder: each decision sets the request's key.
            key: Key::new(0, 0),
            limit,
            counted: Counted::Now,
        };
        let check = Check::new(applies, location, Mode::Enforce, Cost::ONE);
        self.zone = check.zone;
        self.hashers.push(table.value_hasher(rule));
        self.batch.checks.push(check);
        Some(self)
    }

    /// The zone of the rules.
    pub fn zone(&self) -> u16 {
        self.zone
    }

    /// As [`super::Batch::decide`], where `key` gives each check its key. Charges nothing and
    /// returns `None` if `key` returns `None`, a rule has refunds, a key has a manual ban or
    /// exemption, or a token bucket is shared with release 0.1. The caller then uses a
    /// [`super::Batch`]. With `ONE` it also returns `None` unless there is one rule, which lets the
    /// compiler assume a single check.
    pub fn decide<const ONE: bool>(
        &mut self,
        table: &Table<impl Mem>,
        mut key: impl FnMut(&Check, &mut ValueHasher) -> Option<Key>,
        now_ns: impl FnOnce() -> u64,
        record: impl FnMut(Finding<'_>, bool),
    ) -> Option<Summary<'_>> {
        self.decide_by::<ONE>(table, |check, hasher| key(check, hasher?), now_ns, record)
    }

    /// As [`Prepared::decide`]. A rule with several values has no hasher.
    pub fn decide_by<const ONE: bool>(
        &mut self,
        table: &Table<impl Mem>,
        mut key: impl FnMut(&Check, Option<&mut ValueHasher>) -> Option<Key>,
        now_ns: impl FnOnce() -> u64,
        record: impl FnMut(Finding<'_>, bool),
    ) -> Option<Summary<'_>> {
        let checks = &mut *self.batch.checks;
        if ONE && checks.len() != 1 {
            return None;
        }
        for (check, hasher) in checks.iter_mut().zip(&mut self.hashers) {
            if table.has_refunds(check.index) {
                return None;
            }
            check.key = key(check, hasher.as_mut())?;
        }
        if has_manual(table, checks) {
            return None;
        }
        Some(self.batch.decide(&OneTable(table), now_ns(), record))
    }

    /// The check and the hasher, if there is one rule with one value.
    pub fn only(&mut self) -> Option<(&Check, &mut ValueHasher)> {
        match (&*self.batch.checks, self.hashers.first_mut()) {
            ([check], Some(Some(hasher))) => Some((check, hasher)),
            _ => None,
        }
    }

    /// As [`Finding::count`], for a hit that [`Table::admit_hit`] has admitted. A caller can pass
    /// the check from `only` straight to that method, and then has no finding.
    pub fn count_hit(reading: &Reading, add: impl Fn(Counter, u64)) {
        count_outcome(Counter::Allowed, is_near(reading.used, reading.limit), &add);
        add(Counter::Hits, 1);
    }
}

/// A store that has the same table for every zone.
struct OneTable<'t, M: Mem>(&'t Table<M>);

impl<M: Mem> Store for OneTable<'_, M> {
    type Mem = M;

    fn counters(&self, _zone: u16) -> Option<&Table<M>> {
        Some(self.0)
    }
}

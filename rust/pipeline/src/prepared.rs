//! A fast path for requests that always meet the same rules and differ only in their keys. The
//! checks are built once, and each request only hashes its keys and makes one table call.

use std::cmp::Reverse;

use gabion_admit::{Outcome, Reading};
use gabion_rule::internal::{notify, price};
use gabion_rule::{Applies, Counted, Key, Meter, Mode, Overdraft, RuleIdx, RuleTable, ValueHasher};
use gabion_table::limits::CHARGES_MAX;
use gabion_table::{Charge, Mem, Table};

use super::bans::BanState;
use super::finding::count_outcome;
use super::manual::has_manual;
use super::own_limit::Standing;
use super::{Check, Cost, Finding, Summary};
use crate::stats::{is_near, Counter};

/// Enforced rules of one zone, each of which charges every request one hit, keyed by one value.
/// It gives the results of a [`super::Batch`] without selecting the rules again.
#[derive(Debug, Default)]
pub struct Prepared {
    zone: u16,
    checks: Vec<Check>,
    charges: Vec<Charge>,
    /// `None` for a rule with several values.
    hashers: Vec<Option<ValueHasher>>,
}

impl Prepared {
    /// Adds a rule with its [`super::Rules::locate`] and [`Check::limit`]. Returns `None` if the
    /// rule needs selection, or cannot be decided in one table call with the others.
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
    #[doc(hidden)]
    pub fn with_any_key(
        mut self,
        table: &RuleTable,
        rule: RuleIdx,
        location: (u16, RuleIdx),
        limit: Option<u32>,
    ) -> Option<Self> {
        let (zone, _) = location;
        let fits = self.checks.is_empty() || self.zone == zone;
        let enforced = table.rule(rule)?.mode == Mode::Enforce;
        let overdraws = table.extensions(rule).overdraft != Overdraft::Off;
        let is_local = table.exact_name(rule).is_none() && table.meter(rule).is_none();
        let is_plain = enforced && !overdraws && table.extensions(rule).ban_seconds.is_none();
        let extensions = table.extensions(rule);
        let has_extras = notify::is_set(extensions) || price::is_set(extensions);
        if !fits || !is_plain || !is_local || has_extras || self.checks.len() == CHARGES_MAX {
            return None;
        }
        let applies = Applies {
            rule,
            key: Key::new(0, 0),
            limit,
            counted: Counted::Now,
        };
        let check = Check::new(applies, location, Mode::Enforce, Cost::ONE);
        self.zone = check.zone;
        self.hashers.push(table.value_hasher(rule));
        self.charges.push(check.charge());
        self.checks.push(check);
        Some(self)
    }

    /// The zone of the rules.
    #[inline(always)]
    pub fn zone(&self) -> u16 {
        self.zone
    }

    /// As [`super::Batch::decide`]. Charges nothing and returns `None` if `key` returns `None`, a
    /// rule has refunds, a key is banned or exempted by hand, or a token bucket is shared with
    /// release 0.1; the caller then uses a [`super::Batch`].
    /// `ONE` compiles the loops away, and gives `None` unless there is one rule.
    #[inline(always)]
    pub fn decide<const ONE: bool>(
        &mut self,
        table: &Table<impl Mem>,
        mut key: impl FnMut(&Check, &mut ValueHasher) -> Option<Key>,
        now_ns: impl FnOnce() -> u64,
        record: impl FnMut(Finding<'_>, bool),
    ) -> Option<Summary<'_>> {
        self.decide_by::<ONE>(
            table,
            #[inline(always)]
            |check, hasher| key(check, hasher?),
            now_ns,
            record,
        )
    }

    /// As [`Prepared::decide`]. A rule with several values has no hasher.
    #[doc(hidden)]
    #[inline(always)]
    pub fn decide_by<const ONE: bool>(
        &mut self,
        table: &Table<impl Mem>,
        mut key: impl FnMut(&Check, Option<&mut ValueHasher>) -> Option<Key>,
        now_ns: impl FnOnce() -> u64,
        mut record: impl FnMut(Finding<'_>, bool),
    ) -> Option<Summary<'_>> {
        let count = if ONE { 1 } else { self.checks.len() };
        if self.checks.len() != count {
            return None;
        }
        let checks = &mut *self.checks;
        let charges = self.charges.get_mut(..count)?;
        for (at, hasher) in self.hashers.get_mut(..count)?.iter_mut().enumerate() {
            if table.needs_legacy_key(checks[at].index) || table.has_refunds(checks[at].index) {
                return None;
            }
            let key = key(&checks[at], hasher.as_mut())?;
            checks[at].key = key;
            charges[at].key = key;
        }
        if has_manual(table, checks) {
            return None;
        }
        let denied = table.denies(charges, now_ns());
        let mut summary = Summary::new(denied, checks, charges);
        let mut all_counted = !denied;
        let mut least_room = (u64::MAX, Reverse(0));
        for finding in summary.findings() {
            // Restating the constants removes the branches on them from `record`.
            let check = &Check {
                mode: Mode::Enforce,
                counted: Counted::Now,
                refund: false,
                overdraft: None,
                ban: BanState::Off,
                meter: Meter::PLAIN,
                full_limit: 0,
                scale: 0,
                standing: Standing::Counted,
                ..*finding.check
            };
            let is_counted = finding.charge.fail_open.is_none();
            if !ONE && !denied && is_counted {
                // The same for the common verdict.
                let charge = &mut finding.charge.clone();
                charge.fail_open = None;
                charge.verdict.outcome = Outcome::Allowed;
                record(Finding { check, charge }, false);
            } else {
                record(Finding { check, ..finding }, denied);
            }
            // Among rules that counted the request, this is the order of `Finding::tighter`.
            let reading = &finding.charge.verdict.reading;
            let room = (reading.remaining.into(), Reverse(reading.reset_ns));
            if room < least_room {
                least_room = room;
                summary.enforced = Some(finding);
            }
            all_counted &= is_counted;
        }
        if !ONE && !all_counted {
            summary.enforced = summary.findings().reduce(Finding::tighter);
        }
        Some(summary)
    }

    /// The checks, with the keys of an earlier request.
    ///
    /// Unstable.
    #[doc(hidden)]
    #[inline(always)]
    pub fn checks(&self) -> &[Check] {
        &self.checks
    }

    /// The check and the hasher, if there is one rule with one value.
    #[doc(hidden)]
    #[inline(always)]
    pub fn only(&mut self) -> Option<(&Check, &mut ValueHasher)> {
        match (&*self.checks, self.hashers.first_mut()) {
            ([check], Some(Some(hasher))) => Some((check, hasher)),
            _ => None,
        }
    }

    /// As [`Finding::count`], for a hit that [`Table::admit_hit`] has admitted.
    #[doc(hidden)]
    #[inline(always)]
    pub fn count_hit(reading: &Reading, add: impl Fn(Counter, u64)) {
        count_outcome(Counter::Allowed, is_near(reading.used, reading.limit), &add);
        add(Counter::Hits, 1);
    }
}

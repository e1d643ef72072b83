//! The short path for locations whose rules depend only on their own variables.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use gabion::admit::Reading;
use gabion::pipeline::{Check, Prepared, Rules as _, Summary};
use gabion::rule::{Key, KeyEntries, RuleIdx, ValueHasher};
use gabion::stats::Counter;
use gabion::table::RawMem;

use super::{Evaluator, RequestContext, Variable};
use crate::catalog::Catalog;
use crate::zone::Zone;

/// `None` if the rules need selection.
pub(crate) type Shortcut = Option<Rc<RefCell<Prepared>>>;

/// Rules with their limits, if those are not the rules' own.
type Selection = Vec<(RuleIdx, Option<u32>)>;

/// The prepared checks of a configuration. Locations with the same rules share them.
#[derive(Default)]
pub(crate) struct Shortcuts(RefCell<BTreeMap<Selection, Shortcut>>);

impl Shortcuts {
    pub(crate) fn get(&self, catalog: &Catalog, rules: Selection) -> Shortcut {
        let mut known = self.0.borrow_mut();
        let shortcut = known
            .entry(rules)
            .or_insert_with_key(|rules| prepare(catalog, rules));
        shortcut.clone()
    }
}

fn prepare(catalog: &Catalog, rules: &Selection) -> Shortcut {
    let mut prepared = Prepared::default();
    for &(rule, limit) in rules {
        let bound = &catalog.rules[usize::from(rule)];
        if catalog.table.extensions(rule).delay.is_some() {
            return None;
        }
        let location = (bound.zone.try_into().ok()?, bound.index);
        prepared = prepared.with_any_key(&catalog.table, rule, location, limit)?;
    }
    Some(Rc::new(RefCell::new(prepared)))
}

/// What is known before a prepared decision.
#[derive(Clone, Copy, Default)]
pub(crate) struct Begun {
    /// When the decision started, if it is sampled.
    start: Option<Instant>,
    /// The key of the only rule.
    key: Option<Key>,
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// Whether the conditions of all `rules` let them apply.
    #[inline(always)]
    pub(crate) fn all_apply(&self, rules: &[RuleIdx]) -> bool {
        for rule in rules {
            if self.check_conditions(*rule).is_err() {
                return false;
            }
        }
        true
    }

    #[inline(always)]
    pub(crate) fn begin(&self) -> Begun {
        Begun {
            start: self.start_sample(),
            key: None,
        }
    }

    /// Decides a request that no location has seen yet, and to which all rules apply. Counts
    /// nothing and returns `None` if it needs the general path, for example because a value is
    /// empty or too long.
    #[inline(always)]
    pub(crate) fn decide_prepared<'p, const ONE: bool>(
        &self,
        prepared: &'p mut Prepared,
        begun: Begun,
    ) -> Option<Summary<'p>> {
        let (zone, totals) = self.zone_and_totals(prepared.zone())?;
        // With a key, `admit_prepared` has looked already.
        if begun.key.is_none() && self.has_held_client(zone, prepared.checks()) {
            return None;
        }
        let mut bytes_left = self.bytes_max();
        let summary = prepared.decide_by::<ONE>(
            &zone.table,
            #[inline(always)]
            |check, hasher| match (begun.key, hasher) {
                (Some(key), _) => Some(key),
                (None, Some(hasher)) => self.key_of_value(zone, check, hasher, &mut bytes_left),
                (None, None) => {
                    let key = self.key_of_values(check.rule);
                    bytes_left = bytes_left.checked_sub(self.bytes.take())?;
                    key
                }
            },
            #[inline(always)]
            || self.zone_time_ns(zone),
            #[inline(always)]
            |finding, denied| self.count(zone, finding, denied, Counter::Denied),
        )?;
        if let Some(finding) = summary.enforced {
            self.warn_if_lossy(zone, finding.check.rule);
        }
        totals.note_request(summary.denied, true);
        self.finish_sample(begun.start, &summary);
        Some(summary)
    }

    /// As [`Evaluator::decide_prepared`] for one token bucket that admits a known key.
    /// Otherwise it counts nothing, and leaves the key in `begun`.
    #[inline(always)]
    pub(crate) fn admit_prepared(
        &self,
        prepared: &mut Prepared,
        begun: &mut Begun,
    ) -> Option<Reading> {
        if begun.start.is_some() {
            return None;
        }
        let (check, hasher) = prepared.only()?;
        let (zone, totals) = self.zone_and_totals(check.zone)?;
        if self.has_held_client(zone, std::slice::from_ref(check)) {
            return None;
        }
        let key = self.key_of_value(zone, check, hasher, &mut self.bytes_max())?;
        let now_ns = self.zone_time_ns(zone);
        let Some(reading) = zone.table.admit_hit(check.index, key, check.limit, now_ns) else {
            begun.key = Some(key);
            return None;
        };
        if let Some(add) = zone.counters(self.worker, check.index.into()) {
            Prepared::count_hit(&reading, add);
            zone.note_match(self.worker, check.index.into(), self.request.unix_s());
        }
        self.warn_if_lossy(zone, check.rule);
        totals.note_request(false, true);
        Some(reading)
    }

    /// A zone, and the one that holds instance-wide statistics.
    #[inline(always)]
    fn zone_and_totals(&self, at: u16) -> Option<(&Zone<RawMem>, &Zone<RawMem>)> {
        // Only the general path relays hits.
        let zone = self.zone(at).filter(|zone| !zone.is_retired())?;
        Some((zone, if at == 0 { zone } else { self.first_zone()? }))
    }

    /// The general path applies the two bounds separately.
    #[inline(always)]
    fn bytes_max(&self) -> u64 {
        let settings = self.settings;
        settings.descriptor_bytes_max.min(settings.key_bytes_max)
    }

    #[inline(always)]
    fn key_of_value(
        &self,
        zone: &Zone<RawMem>,
        check: &Check,
        hasher: &mut ValueHasher,
        bytes_left: &mut u64,
    ) -> Option<Key> {
        let value = self.request.value(Variable::Binding(check.rule, 0))?;
        *bytes_left = bytes_left.checked_sub(value.len() as u64)?;
        if value.is_empty() {
            return None;
        }
        Some(hasher.key(self.hasher, value, zone.era(check.index.into())))
    }

    #[inline(never)]
    fn key_of_values(&self, rule: RuleIdx) -> Option<Key> {
        let mut entries = KeyEntries::new();
        self.read_values(rule, &mut entries).ok()?;
        self.table()
            .key(self.hasher, rule, &entries, self.generation(rule))
    }
}

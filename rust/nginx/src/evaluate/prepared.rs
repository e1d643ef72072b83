//! The short path for locations whose rules apply to every request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use gabion::pipeline::{Prepared, Summary};
use gabion::rule::RuleIdx;
use gabion::stats::Counter;

use super::{Evaluator, Host, Variable};
use crate::catalog::Catalog;

/// `None` if the rules need selection.
pub(crate) type Shortcut = Option<Rc<RefCell<Prepared>>>;

/// Rules with their limits, if those are not the rules' own.
type Selection = Vec<(RuleIdx, Option<u32>)>;

/// The prepared checks of a configuration. Locations with the same rules share them.
#[derive(Default)]
pub(crate) struct Shortcuts(RefCell<BTreeMap<Selection, Shortcut>>);

impl Shortcuts {
    pub(crate) fn get(&self, catalog: &Catalog, rules: Selection) -> Shortcut {
        let add = |prepared: Prepared, &(rule, limit): &(RuleIdx, Option<u32>)| {
            let bound = &catalog.rules[usize::from(rule)];
            let delays = catalog.table.extensions(rule).delay.is_some();
            if delays || bound.except_if.is_some() || bound.only_if.is_some() {
                return None;
            }
            let location = (bound.zone.try_into().ok()?, bound.index);
            prepared.with(&catalog.table, rule, location, limit)
        };
        let mut known = self.0.borrow_mut();
        let shortcut = known.entry(rules).or_insert_with_key(|rules| {
            let prepared = rules.iter().try_fold(Prepared::default(), add)?;
            Some(Rc::new(RefCell::new(prepared)))
        });
        shortcut.clone()
    }
}

impl<H: Host> Evaluator<'_, H> {
    /// Decides a request that no location has seen yet. Counts nothing and returns `None` if it
    /// needs the general path, for example because a value is empty or too long.
    #[inline(always)]
    pub(crate) fn decide_prepared<'p, const ONE: bool>(
        &self,
        prepared: &'p mut Prepared,
    ) -> Option<Summary<'p>> {
        let (start, zone) = (self.start_sample(), self.zone(prepared.zone())?);
        let totals = match prepared.zone() {
            0 => zone,
            _ => self.first_zone()?,
        };
        // The general path applies the two bounds separately.
        let mut bytes_left = self
            .settings
            .descriptor_bytes_max
            .min(self.settings.key_bytes_max);
        let summary = prepared.decide::<ONE>(
            &zone.table,
            #[inline(always)]
            |check, hasher| {
                let value = self.host.value(Variable::Binding(check.rule, 0))?;
                bytes_left = bytes_left.checked_sub(value.len() as u64)?;
                if value.is_empty() {
                    return None;
                }
                Some(hasher.key(self.hasher, value, zone.era(check.index.into())))
            },
            #[inline(always)]
            || self.zone_time_ns(zone),
            #[inline(always)]
            |finding, denied| self.count(zone, finding, denied, Counter::Denied),
        )?;
        if let Some(finding) = summary.enforced {
            self.warn_if_lossy(zone, finding.check.rule, summary.denied);
        }
        totals.note_request(summary.denied, true);
        self.finish_sample(start, &summary);
        Some(summary)
    }
}

//! Decides as nginx's `limit_conn` does.

use std::cell::RefCell;

use gabion::pipeline::internal::lifecycle::Decided;
use gabion::pipeline::{Check, Cost, Finding};
use gabion::rule::{Applies, Counted, Key, Mode, RuleIdx, ValueHasher};
use gabion::stats::{Counter, Said};

use super::{Evaluator, Host, Scratch, Stage, Variable};
use crate::answer::{Answer, Status};
use crate::catalog::Catalog;
use crate::stock::Limit;

/// One `gabion_limit_conn`.
pub(crate) struct Cap {
    pub(crate) zone: String,
    /// The index of its rule in the catalog.
    pub(crate) rule: RuleIdx,
    /// Complete but for its key.
    check: Check,
    hasher: RefCell<ValueHasher>,
}

impl Cap {
    pub(crate) fn new(limit: &Limit, catalog: &Catalog, rule: RuleIdx) -> Option<Cap> {
        let applies = Applies {
            rule,
            key: Key::new(0, 0),
            limit: None,
            counted: Counted::Now,
        };
        let (bound, table) = (&catalog.rules[usize::from(rule)], &catalog.table);
        let location = (bound.zone.try_into().ok()?, bound.index);
        let check = Check::new(applies, location, Mode::Enforce, Cost::ONE);
        Some(Cap {
            zone: limit.zone.clone(),
            rule,
            check: check.metered(*table.meter(rule)?, limit.size),
            hasher: table.value_hasher(rule)?.into(),
        })
    }
}

impl<H: Host> Evaluator<'_, H> {
    /// `None` if every key is empty or the request is parked. The short path leaves its slots in
    /// the batch. `is_exact` if any zone asks owners.
    #[inline(always)]
    pub(crate) fn limit_conn(
        &self,
        caps: &[Cap],
        (dry_run, is_exact): (bool, bool),
        scratch: &mut Scratch,
    ) -> Option<Answer> {
        let (batch, is_first) = (&mut scratch.batch, self.host.is_first_evaluation());
        batch.checks.clear();
        for cap in caps {
            match self.host.value(Variable::Binding(cap.rule, 0)) {
                Some([]) if is_first => self.count_outcome(cap.rule, Counter::Absent),
                Some([]) => {}
                Some(value) => batch.checks.push(self.connection_check(cap, value)),
                None => self.count_outcome(cap.rule, Counter::Unreadable),
            }
        }
        let (mut answer, matched) = (Answer::PASSED, !batch.checks.is_empty());
        let count = |check: &Check, counter, n| {
            let zone = self.zone(check.zone);
            if let Some(add) = zone.and_then(|zone| zone.counters(self.worker, check.index.into()))
            {
                add(counter, n);
            }
        };
        if matched && (is_exact || self.host.is_resumed() || !batch.take_if_free(self, count)) {
            answer = self.limit_conn_slowly(dry_run, scratch)?;
        }
        let rejected = answer.status == Status::Rejected;
        if let Some(zone) = self.first_zone().filter(|_| is_first || rejected) {
            zone.note_request(rejected, matched);
        }
        matched.then_some(answer)
    }

    /// nginx reports the first zone that is full. A dry run that it would reject holds no slot.
    #[inline(never)]
    fn limit_conn_slowly(&self, dry_run: bool, scratch: &mut Scratch) -> Option<Answer> {
        let (now_ns, batch) = (self.now_ns(&scratch.batch), &mut scratch.batch);
        let status = if dry_run && batch.preview(self, now_ns).denied {
            batch
                .findings()
                .for_each(|found| self.record(found, true, Counter::WouldDeny));
            Status::RejectedDryRun
        } else if !dry_run && !self.host.begin(Stage::LimitConn, batch, self, now_ns) {
            return None;
        } else {
            let summary = batch.decide(self, now_ns, |found, denied| {
                self.record(found, denied, Counter::Denied)
            });
            let decided = Decided::of(&summary, now_ns);
            self.host.conclude(Stage::LimitConn, batch, self, decided);
            if dry_run {
                Status::RejectedDryRun
            } else {
                Status::Rejected
            }
        };
        batch
            .checks
            .iter_mut()
            .for_each(|check| check.is_trial = dry_run);
        let full = batch.findings().find(|found| found.said() == Said::Denied);
        full.and_then(|found| self.record_denial(found));
        let rejection = |found: Finding<'_>| Answer {
            status,
            shown: Some((found.check.rule, found.shown())),
            in_headers: false,
        };
        Some(full.map_or(Answer::PASSED, rejection))
    }

    #[inline(always)]
    fn connection_check(&self, cap: &Cap, value: &[u8]) -> Check {
        let mut check = cap.check;
        let generation = self
            .zone(check.zone)
            .map_or(0, |zone| zone.era(check.index.into()));
        check.key = cap.hasher.borrow_mut().key(self.hasher, value, generation);
        check
    }
}

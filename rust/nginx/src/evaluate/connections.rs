//! Decides as nginx's `limit_conn` does.

use std::cell::RefCell;

use gabion::pipeline::internal::lifecycle::{self, Decided};
use gabion::pipeline::{Batch, Check, Cost, Finding, Store};
use gabion::rule::internal::queue::Queue;
use gabion::rule::{Applies, Counted, Key, Mode, RuleIdx, ValueHasher};
use gabion::stats::{Counter, Said};
use gabion::table::in_flight::Slots;
use gabion::table::{RawMem, Table};

use super::{Evaluator, Host, Scratch, Stage, Variable};
use crate::answer::{Answer, Status};
use crate::catalog::Catalog;
use crate::stock::Limit;

/// One `gabion_limit_conn`.
pub(crate) struct Cap {
    pub(crate) zone: String,
    /// The index of its rule in the catalog.
    pub(crate) rule: RuleIdx,
    /// That of its level, which need not be the rule's.
    pub(crate) queue: Option<Queue>,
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
            queue: limit.queue,
            check: check.metered(*table.meter(rule)?, limit.size),
            hasher: table.value_hasher(rule)?.into(),
        })
    }
}

/// An evaluator whose queues are those of a level's caps.
struct Capped<'c, 'e, H>(&'c Evaluator<'e, H>, &'c [Cap]);

impl<H: Host> Store for Capped<'_, '_, H> {
    type Mem = RawMem;

    fn counters(&self, zone: u16) -> Option<&Table<RawMem>> {
        self.0.counters(zone)
    }

    fn legacy_key(&self, check: &Check) -> Option<Key> {
        self.0.legacy_key(check)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.0.slots()
    }

    fn is_shared(&self, check: &Check) -> bool {
        self.0.is_shared(check)
    }
}

impl<H: Host> lifecycle::Host for Capped<'_, '_, H> {
    fn catalog(&self) -> &impl lifecycle::Catalog {
        self.0
    }

    fn queue(&self, check: &Check) -> Option<Queue> {
        self.1.iter().find(|cap| cap.rule == check.rule)?.queue
    }

    fn newer_limit(&self, check: &Check) -> Option<u64> {
        self.0.newer_limit(check)
    }
}

impl<H: Host> Evaluator<'_, H> {
    /// `None` if every key is empty or the request is parked. The short path leaves its slots in
    /// the batch. `may_wait` if any zone asks owners, or any cap has a queue.
    #[inline(always)]
    pub(crate) fn limit_conn(
        &self,
        caps: &[Cap],
        (dry_run, may_wait): (bool, bool),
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
        if matched && (may_wait || self.host.is_resumed() || !batch.take_if_free(self, count)) {
            answer = self.limit_conn_slowly(caps, dry_run, scratch)?;
        }
        let rejected = answer.status == Status::Rejected;
        if let Some(zone) = self.first_zone().filter(|_| is_first || rejected) {
            zone.note_request(rejected, matched);
        }
        matched.then_some(answer)
    }

    /// nginx reports the first zone that is full. A dry run that it would reject holds no slot.
    #[inline(never)]
    fn limit_conn_slowly(
        &self,
        caps: &[Cap],
        dry_run: bool,
        scratch: &mut Scratch,
    ) -> Option<Answer> {
        let (now_ns, batch) = (self.now_ns(&scratch.batch), &mut scratch.batch);
        let host = &Capped(self, caps);
        if dry_run {
            self.rehearse(batch, host);
        }
        let status = if dry_run && batch.preview(self, now_ns).denied {
            for slot in batch.slots.drain(..) {
                self.slots().inspect(|table| table.release(slot));
            }
            batch
                .findings()
                .for_each(|found| self.record(found, true, Counter::WouldDeny));
            Status::RejectedDryRun
        } else if !dry_run && !self.host.begin(Stage::LimitConn, batch, host, now_ns) {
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

    /// Lets the connections of a dry run pass that would have waited in a queue.
    fn rehearse(&self, batch: &mut Batch, host: &Capped<'_, '_, H>) {
        let set_trial = |batch: &mut Batch, is_trial| {
            (batch.checks.iter_mut()).for_each(|check| check.is_trial = is_trial);
        };
        set_trial(batch, true);
        lifecycle::rehearse(batch, host).inspect(|queued| self.host.note_queued(*queued));
        set_trial(batch, false);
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

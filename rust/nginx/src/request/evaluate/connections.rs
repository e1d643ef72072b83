//! Decides `gabion_limit_conn` as nginx's `limit_conn` does.
//!
//! Each directive is a [`Cap`] on the requests in flight under one key. If every cap has room and
//! none can make the request wait, the slots are taken at once. Otherwise the request goes through
//! the pipeline's life cycle, which handles queues, exact zones, bans and rejections.

use gabion_pipeline::clients::Client;
use gabion_pipeline::lifecycle::{self, Decided, First, Present};
use gabion_pipeline::run::count_allowed;
use gabion_pipeline::stats::{Counter, Said};
use gabion_pipeline::{Batch, Check, Cost, Location, Selector, Store};
use gabion_rule::queue::{Queue, Tenant};
use gabion_rule::{Applies, ClusterTime, Counted, Dropped, Key, Mode, RuleIdx};
use gabion_table::denied::DeniedKeys;
use gabion_table::in_flight::Slots;
use gabion_table::{RawMem, Table};

use super::{Evaluator, RequestContext, Scratch, Stage, Variable};
use crate::config::catalog::Catalog;
use crate::config::stock::Limit;
use crate::leader::gossip::BELL;
use crate::reload::newer_limits::{LevelId, Source};
use crate::request::answer::{Answer, Status};

/// One `gabion_limit_conn`.
pub(crate) struct Cap {
    pub(crate) zone: String,
    /// The index of its rule in the catalog.
    pub(crate) rule: RuleIdx,
    /// The most requests in flight that this directive allows for one key.
    pub(crate) number: u16,
    /// The queue of this directive. The zone's rule has the largest of any level.
    pub(crate) queue: Option<Queue>,
    /// Identifies the server or location, so that a queued request can find its cap after a reload.
    level_id: LevelId,
    /// The check, prepared except for its key.
    check: Check,
}

impl Cap {
    /// Prepares a directive (`limit`) whose zone has this rule. `None` if the rule is no
    /// concurrency rule, or a number is out of range.
    pub(crate) fn new(
        limit: &Limit,
        catalog: &Catalog,
        rule: RuleIdx,
        level_id: LevelId,
    ) -> Option<Cap> {
        let applies = Applies {
            rule,
            key: Key::new(0, 0),
            limit: None,
            counted: Counted::Now,
        };
        let bound = &catalog.rules[usize::from(rule)];
        let table = &catalog.table;
        let location = Location {
            zone: bound.zone.try_into().ok()?,
            index: bound.index,
        };
        let check = Check::new(applies, location, Mode::Enforce, Cost::ONE);
        Some(Cap {
            zone: limit.zone.clone(),
            rule,
            number: limit.size.try_into().ok()?,
            queue: limit.queue,
            level_id,
            // Makes the check take a slot, under this directive's limit.
            check: check.metered(*table.meter(rule)?, limit.size),
        })
    }

    #[inline(always)]
    fn add_check<R: RequestContext>(
        &self,
        value: &[u8],
        selector: &mut Selector<'_, Evaluator<'_, R>, impl FnMut(usize, RuleIdx, Dropped)>,
    ) {
        if let Some(key) = selector.key_of_value(self.rule, value) {
            let mut check = self.check;
            check.key = key;
            selector.add_check(check);
        }
    }
}

/// Wraps an evaluator so that the pipeline sees each directive's own queue. The plain evaluator
/// would give the queue of the zone's rule, which is the largest of all locations.
struct Capped<'c, 'e, R> {
    evaluator: &'c Evaluator<'e, R>,
    caps: &'c [Cap],
}

impl<R: RequestContext> Store for Capped<'_, '_, R> {
    type Mem = RawMem;

    fn counters(&self, zone: u16) -> Option<&Table<RawMem>> {
        self.evaluator.counters(zone)
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.evaluator.slots()
    }

    fn is_shared(&self, check: &Check) -> bool {
        self.evaluator.is_shared(check)
    }

    fn client(&self, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.evaluator.client(keys, now_ms)
    }

    fn client_in_key(&self, check: &Check, keys: &DeniedKeys, now_ms: u64) -> Option<Client> {
        self.evaluator.client_in_key(check, keys, now_ms)
    }
}

impl<R: RequestContext> lifecycle::Host for Capped<'_, '_, R> {
    fn catalog(&self) -> &impl lifecycle::Catalog {
        self.evaluator
    }

    fn queue(&self, check: &Check) -> Option<Queue> {
        self.caps.iter().find(|cap| cap.rule == check.rule)?.queue
    }

    fn note_wait(&self, check: &Check, tenant: Tenant, waited_ns: u64) {
        self.evaluator.note_wait(check, tenant, waited_ns);
    }

    fn tenant(&self, check: &Check) -> Tenant {
        let value = self
            .evaluator
            .request
            .value(Variable::TenantOfCap(check.rule));
        Tenant::of(self.evaluator.hasher, value.unwrap_or_default())
    }

    /// The cap that a newer configuration has at the same level, for a request that has waited
    /// through a reload.
    fn present(&self, check: &Check) -> Option<Present> {
        let cap = self.caps.iter().find(|cap| cap.rule == check.rule)?;
        let name = self.evaluator.catalog.table.counter_name(check.rule)?;
        self.evaluator
            .request
            .present(name, &Source::Cap(cap.level_id))
    }
}

/// Marks every check as that of a dry run, or removes the mark.
fn set_trial(batch: &mut Batch, is_trial: bool) {
    for check in &mut batch.checks {
        check.is_trial = is_trial;
    }
}

impl<R: RequestContext> Evaluator<'_, R> {
    /// Decides the caps. `None` if every key is empty or the request is parked. Slots that were
    /// free stay in the batch, for the caller to hold. `may_wait` is set if any zone is exact, or
    /// any cap has a queue.
    #[inline(always)]
    pub(crate) fn limit_conn(
        &self,
        caps: &[Cap],
        dry_run: bool,
        may_wait: bool,
        scratch: &mut Scratch,
    ) -> Option<Answer> {
        let batch = &mut scratch.batch;
        let is_first = self.request.is_first_evaluation();
        // This only selects. `Batch::run` would do no more, since taking a slot charges no counter.
        batch.select(
            self,
            |_, _, _| {},
            #[inline(always)]
            |selector| {
                for cap in caps {
                    match self.request.value(Variable::Binding(cap.rule, 0)) {
                        Some([]) if is_first => self.count_outcome(cap.rule, Counter::Absent),
                        Some([]) => {}
                        Some(value) => cap.add_check(value, selector),
                        None => self.count_outcome(cap.rule, Counter::Unreadable),
                    }
                }
            },
        );
        if batch.checks.is_empty() {
            if is_first {
                self.note_request(false, false);
            }
            return None;
        }
        // Taking a free slot directly would bypass the key's owner or its waiters. A resumed
        // request has a life cycle to conclude.
        let has_slots = if may_wait || self.request.is_resumed() {
            false
        } else {
            self.take_if_free(batch)
        };
        let answer = if has_slots {
            Answer::PASSED
        } else {
            self.limit_conn_slowly(caps, dry_run, scratch)?
        };
        let rejected = answer.status == Status::Rejected;
        // A request counts once in the totals, unless a later location rejects it.
        if is_first || rejected {
            self.note_request(rejected, true);
        }
        Some(answer)
    }

    /// Whether the caps would reject the request at once, with no queue to wait in. Takes no slot.
    #[cold]
    pub(crate) fn caps_refuse(&self, caps: &[Cap], scratch: &mut Scratch) -> bool {
        let batch = &mut scratch.batch;
        batch.select(
            self,
            |_, _, _| {},
            |selector| {
                for cap in caps {
                    let value = self.request.value(Variable::Binding(cap.rule, 0));
                    if let Some(value @ [_, ..]) = value {
                        cap.add_check(value, selector);
                    }
                }
            },
        );
        let capped = Capped {
            evaluator: self,
            caps,
        };
        let now = self.now(batch);
        // This previews the batch. Only its finding of a refusal is of interest here.
        lifecycle::delay_first(batch, &capped, false, now) == First::Refusal
    }

    /// Takes all slots if each has room, and returns whether it has. A banned or exempt client
    /// needs the slow path.
    #[inline(always)]
    fn take_if_free(&self, batch: &mut Batch) -> bool {
        let checks = &*batch.checks;
        let zone = checks.first().and_then(|first| self.zone(first.zone));
        if zone.is_some_and(|zone| self.has_held_client(zone, checks)) {
            return false;
        }
        batch.take_if_free(self, |check: &Check, reading| {
            let zone = self.zone(check.zone);
            if let Some(add) = zone.and_then(|zone| zone.counters(self.worker, check.index.into()))
            {
                count_allowed(reading, add);
            }
            if let Some(bell) = BELL.get() {
                bell.note_slot(check.key.a, reading);
            }
        })
    }

    /// Decides through the life cycle. As in nginx, the first zone that is full is reported, and a
    /// dry run that would be rejected holds no slot.
    ///
    /// `begin` joins the queues and asks the owners, and returns false if the request is parked. A
    /// dry run never waits, and is previewed first so that it is not denied.
    #[inline(never)]
    fn limit_conn_slowly(
        &self,
        caps: &[Cap],
        dry_run: bool,
        scratch: &mut Scratch,
    ) -> Option<Answer> {
        let batch = &mut scratch.batch;
        let now = self.now(batch);
        let capped = Capped {
            evaluator: self,
            caps,
        };
        if dry_run {
            self.rehearse(batch, &capped, now);
        } else if !self.request.begin(Stage::LimitConn, batch, &capped, now) {
            return None;
        }
        if dry_run && batch.preview(self, now).denied {
            self.record_would_deny(batch);
        } else {
            let charged = self.charge(batch, now);
            let summary = batch.report(charged, |found, denied| {
                self.record(found, denied, Counter::Denied)
            });
            let decided = Decided::of(&summary, now);
            self.request
                .conclude(Stage::LimitConn, batch, self, decided);
        }
        // Marks the checks only now, so that the denial below is recorded as that of a dry run.
        set_trial(batch, dry_run);
        let Some(full) = batch.findings().find(|found| found.said() == Said::Denied) else {
            return Some(Answer::PASSED);
        };
        self.record_denial(full);
        Some(Answer {
            status: if dry_run {
                Status::RejectedDryRun
            } else {
                Status::Rejected
            },
            shown: Some((full.check.rule, full.shown())),
            in_headers: false,
        })
    }

    /// Counts a dry run that would have been rejected, and frees its slots.
    fn record_would_deny(&self, batch: &mut Batch) {
        for slot in batch.slots.drain(..) {
            if let Some(table) = self.slots() {
                table.release(slot);
            }
        }
        for found in batch.findings() {
            self.record(found, true, Counter::WouldDeny);
        }
    }

    /// In a dry run, lets a request pass that would have waited in a queue, and notes that it would
    /// have.
    fn rehearse(&self, batch: &mut Batch, capped: &Capped<'_, '_, R>, now: ClusterTime) {
        set_trial(batch, true);
        if let Some(queued) = lifecycle::rehearse(batch, capped, now) {
            self.request.note_queued(queued);
        }
        set_trial(batch, false);
    }
}

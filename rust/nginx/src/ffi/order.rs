//! Keeps the order of a request's limits: refuse, delay, queue, take. spec: que-14
//!
//! nginx's own `limit_req` runs between two handlers of this module. Usually the first decides the
//! rules and `gabion_limit_req`, and the second `gabion_limit_conn`. Where a request could then be
//! delayed with a slot, or be charged before a queue, the first only previews the rules and decides
//! those with `delay`. The second decides the rest.

use std::collections::BTreeMap;

use gabion::rule::queue::Queue;
use gabion::rule::{Holds, RuleIdx, RuleTable};
use ngx::ffi::ngx_int_t;

use super::code;
use super::conf::{Draft, Limits, LocConf};
use super::flight::resumed_stage;
use super::phase::guarded;
use super::subject::Subject;
use crate::evaluate::{Pass, Stage};
use crate::limit_req::Bucket;
use crate::newer_limits::{Enforced, LevelCap, StoredQueue};
use crate::stock::Family;

/// The rules that the limits name, and those of their domain.
pub(super) fn rules<'l>(
    limits: &'l Limits,
    table: &'l RuleTable,
) -> impl Iterator<Item = RuleIdx> + 'l {
    let domain = limits.domain.iter();
    let of_domain = domain.flat_map(|name| table.request_rules(name.as_bytes()));
    limits.rules.iter().chain(of_domain).copied()
}

impl LocConf {
    /// The rules and the buckets that are decided together with a stage.
    pub(super) fn limits_of(&self, stage: Stage) -> &Limits {
        match stage {
            Stage::RulesAfterAccess | Stage::LimitReqAfterAccess => &self.deferred,
            Stage::Rules | Stage::LimitReq | Stage::LimitConn => &self.early,
        }
    }
}

/// Whether any level can need the second handler.
pub(super) fn needs_second_handler(draft: &Draft, table: &RuleTable) -> bool {
    let has_buckets = draft.stock[Family::Req as usize].is_mentioned();
    let may_delay = has_buckets || table.any_delays() || draft.neighbours.has_delay;
    draft.stock[Family::Conn as usize].is_mentioned()
        || table.any_queues()
        || (has_buckets && table.any_delays())
        || (table.any_holds() && may_delay)
}

/// Decides whether the rules of a level wait for the second handler.
pub(super) fn arrange(limits: &mut Limits, loc: &LocConf, draft: &Draft, table: &RuleTable) {
    if !table.any_queues() && !table.any_holds() && !table.any_delays() {
        return;
    }
    let mut has_queue = false;
    let mut has_slot = false;
    let mut has_delay = false;
    for at in rules(limits, table) {
        has_queue |= Queue::of(table.extensions(at)).is_some();
        has_slot |= table.meter(at).is_some_and(|own| own.holds == Holds::Slot);
        has_delay |= table.extensions(at).delay.is_some();
    }
    limits.previews_buckets =
        has_delay && !limits.buckets.is_empty() && !loc.limit_req.is_dry_run();
    let mut has_other_limits = !limits.caps.is_empty() || !limits.buckets.is_empty();
    if !loc.is_stream {
        has_delay |= limits.buckets.iter().any(Bucket::can_delay) || draft.neighbours.has_delay;
        has_other_limits |= draft.neighbours.has_limit_req;
    }
    let has_rules = !limits.rules.is_empty() || limits.domain.is_some();
    limits.postpones_rules = (has_rules && limits.has_queued_caps)
        || (has_queue && (has_delay || has_other_limits))
        || (has_slot && has_delay)
        || limits.previews_buckets;
    limits.previews_caps = has_queue && !limits.caps.is_empty() && !loc.limit_conn.is_dry_run();
}

/// Adds the rules that a level enforces.
pub(super) fn note_enforced(loc: &LocConf, table: &RuleTable, enforced: &mut Enforced) {
    let mut caps = BTreeMap::new();
    for limits in [&loc.early, &loc.deferred] {
        for rule in rules(limits, table) {
            enforced.add_rule(table, rule);
        }
        if !loc.limit_conn.is_dry_run() {
            for cap in &limits.caps {
                enforced.add_rule(table, cap.rule);
                let number = cap.number;
                let queue = cap.queue.map(StoredQueue);
                if let Some(name) = table.counter_name(cap.rule) {
                    caps.insert(name, LevelCap { number, queue });
                }
            }
        }
    }
    enforced.add_level(loc.level_id, caps);
}

/// Queues a request whose rules are postponed, and then decides those and its caps. nginx calls the
/// handler again after each wait.
#[cold]
#[inline(never)]
pub(super) fn queue_and_take<'r, R: Subject<'r>>(
    r: R,
    limits: &'r Limits,
    apply_rules: impl Fn(Pass) -> ngx_int_t,
    apply_caps: impl Fn() -> ngx_int_t,
) -> ngx_int_t {
    let is_resuming_caps = resumed_stage(r) == Some(Stage::LimitConn);
    let is_refused = !limits.has_queued_caps && !is_resuming_caps && caps_refuse(r, limits);
    if is_refused {
        let result = apply_rules(Pass::Overdrafts);
        if result != code::DECLINED {
            return result;
        }
    }
    if limits.has_queued_caps || is_refused {
        return match apply_caps() {
            code::DECLINED => apply_rules(Pass::Whole),
            result => result,
        };
    }
    let result = if is_resuming_caps {
        code::DECLINED
    } else {
        apply_rules(Pass::Whole)
    };
    match result {
        code::DECLINED => apply_caps(),
        result => result,
    }
}

/// Whether `gabion_limit_req` will reject the request, so that no rule need delay it first.
pub(super) fn buckets_refuse<'r, R: Subject<'r>>(r: R, limits: &'r Limits) -> bool {
    if !limits.previews_buckets {
        return false;
    }
    let result = guarded(r, false, |context| {
        let mut scratch = context.ready.scratch.borrow_mut();
        let evaluator = context.evaluator();
        match evaluator.and_then(|each| each.buckets_wait_ns(&limits.buckets, &mut scratch)) {
            Some(_) => code::OK,
            None => code::DECLINED,
        }
    });
    result == code::OK
}

fn caps_refuse<'r, R: Subject<'r>>(r: R, limits: &'r Limits) -> bool {
    let has_caps_decided = r
        .pool()
        .state()
        .is_some_and(|own| own.connection.get().is_some());
    if !limits.previews_caps || has_caps_decided {
        return false;
    }
    let result = guarded(r, false, |context| {
        let mut scratch = context.ready.scratch.borrow_mut();
        match context.evaluator() {
            Some(evaluator) if evaluator.caps_refuse(&limits.caps, &mut scratch) => code::OK,
            _ => code::DECLINED,
        }
    });
    result == code::OK
}

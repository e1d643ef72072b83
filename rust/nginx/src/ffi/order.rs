//! Keeps the order in which a request meets its limits.
//!
//! Every adapter takes the same four steps:
//!
//! 1. It *refuses* a request that any rule would deny by this member's counts.
//! 2. It *delays* the request.
//! 3. It *queues* the request.
//! 4. It *takes* the request's slots and its other hits.
//!
//! So a hopeless request does not wait, and a waiting request holds no slot. A delay follows from
//! the charge of its token bucket, though. A request with a queue, or with both a slot and a delay,
//! is therefore decided under its rules with `delay` first, and keeps that charge if it is then
//! denied. A rule with `delay` that itself holds a reservation or an exact grant until the response
//! is decided with the slots. So is the delay of a location that a redirect leads to.
//!
//! In nginx, `gabion_limit_req` and nginx's own `limit_req` count as rules with `delay`, and
//! `gabion_limit_conn` (a cap) as a rule with slots. nginx's `limit_req` runs between two handlers
//! of this module, and its `limit_conn` after the queues.
//!
//! Usually the first handler decides the rules and `gabion_limit_req`, and the second the caps.
//! If a cap then rejects the request, only [quotas](super::rejections) get their charge back. Where
//! that order would delay a request with a slot, or charge it before a queue, the rules are
//! *postponed*: the first handler only previews them and decides those with `delay`, and the second
//! decides the rest.
//!
//! Two cases still make a request wait with a slot, and `resolve` warns about both. If a cap and a
//! rule both have a queue, the request waits for the cap first and keeps its slot. And a request
//! keeps a slot from before the access checks while it waits after them.
//!
//! A rule with `overdraft` counts denied requests too, so `Pass::Overdrafts` charges just those
//! rules when another limit is about to reject the request.
// defines: que-14

use std::collections::BTreeMap;

use gabion_rule::{Holds, RuleIdx, RuleTable};
use ngx::ffi::ngx_int_t;

use super::code;
use super::conf::{Draft, Limits, LocConf};
use super::context::Context;
use super::flight::resumed_stage;
use super::phase::guarded;
use super::subject::Subject;
use crate::config::limit_req::Bucket;
use crate::config::stock::Family;
use crate::reload::newer_limits::{Enforced, LevelCap, StoredQueue};
use crate::request::evaluate::{Evaluator, Pass, Scratch, Stage};

/// The rules that the limits name, and those of their domain.
pub(super) fn rules(limits: &Limits) -> impl Iterator<Item = RuleIdx> + '_ {
    let of_domain = limits
        .program
        .iter()
        .flat_map(|program| program.request_rules());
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
///
/// The second handler decides caps and postponed rules. So the cases are those of `arrange`, judged
/// for the whole configuration. `any_holds` means that a rule has slots or reservations.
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
    for at in rules(limits) {
        has_queue |= table.queue(at).is_some();
        has_slot |= table
            .meter(at)
            .is_some_and(|meter| meter.holds == Holds::Slot);
        has_delay |= table.delay(at).is_some();
    }
    limits.previews_buckets =
        has_delay && !limits.buckets.is_empty() && !loc.limit_req.is_dry_run();
    let mut has_other_limits = !limits.caps.is_empty() || !limits.buckets.is_empty();
    // `stream` has no `limit_req`.
    if !loc.is_stream {
        has_delay |= limits.buckets.iter().any(Bucket::can_delay) || draft.neighbours.has_delay;
        has_other_limits |= draft.neighbours.has_limit_req;
    }
    let has_rules = !limits.rules.is_empty() || limits.domain.is_some();
    // In order, the cases are: rules would charge before a cap's queue; a request would queue
    // before another limit delays or rejects it; it would be delayed with a slot; or a rule would
    // delay it before a bucket rejects it.
    limits.postpones_rules = (has_rules && limits.has_queued_caps)
        || (has_queue && (has_delay || has_other_limits))
        || (has_slot && has_delay)
        || limits.previews_buckets;
    limits.previews_caps = has_queue && !limits.caps.is_empty() && !loc.limit_conn.is_dry_run();
}

/// Adds a level's rules and caps to the description that older workers get after a reload.
///
/// Their queued requests follow that description. A cap's `number` is its limit. Caps in a dry run
/// enforce nothing, and are left out.
pub(super) fn note_enforced(loc: &LocConf, table: &RuleTable, enforced: &mut Enforced) {
    let mut caps = BTreeMap::new();
    for limits in [&loc.early, &loc.deferred] {
        for rule in rules(limits) {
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
///
/// A `DECLINED` from either callback means that the request may go on. Any other result ends this
/// call, because the request waits or is rejected.
#[cold]
#[inline(never)]
pub(super) fn queue_and_take<'r, R: Subject<'r>>(
    r: R,
    limits: &'r Limits,
    apply_rules: impl Fn(Pass) -> ngx_int_t,
    apply_caps: impl Fn() -> ngx_int_t,
) -> ngx_int_t {
    let is_resuming_caps = resumed_stage(r) == Some(Stage::LimitConn);
    // If a cap will reject the request anyway, it must not join a rule's queue. Only the rules with
    // `overdraft` count it, since they count denied requests too.
    let is_refused = !limits.has_queued_caps && !is_resuming_caps && caps_refuse(r, limits);
    if is_refused {
        let result = apply_rules(Pass::Overdrafts);
        if result != code::DECLINED {
            return result;
        }
    }
    // The caps go first, so that the rules charge nothing before a cap's queue or rejection.
    if limits.has_queued_caps || is_refused {
        return match apply_caps() {
            code::DECLINED => apply_rules(Pass::Whole),
            result => result,
        };
    }
    // A request that resumes from its caps has passed the rules already.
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
    limits.previews_buckets
        && preview(r, |evaluator, scratch| {
            evaluator
                .buckets_wait_ns(&limits.buckets, scratch)
                .is_some()
        })
}

/// Whether a `gabion_limit_conn` will reject the request anyway, so that it need not join a rule's
/// queue first.
fn caps_refuse<'r, R: Subject<'r>>(r: R, limits: &'r Limits) -> bool {
    // Caps decide a request only once, so they cannot reject it again after a redirect.
    let state = r.pool().state();
    let has_caps_decided = state.is_some_and(|state| state.connection.get().is_some());
    limits.previews_caps
        && !has_caps_decided
        && preview(r, |evaluator, scratch| {
            evaluator.caps_refuse(&limits.caps, scratch)
        })
}

/// Runs a test that charges nothing. It is false if there are no counters, or after a panic.
fn preview<'r, R: Subject<'r>>(
    r: R,
    test: impl FnOnce(&Evaluator<'_, Context<'r, R>>, &mut Scratch) -> bool,
) -> bool {
    let mut result = false;
    guarded(r, false, |context| {
        if let Some(evaluator) = context.evaluator() {
            result = test(&evaluator, &mut context.ready.scratch.borrow_mut());
        }
        code::OK
    });
    result
}

//! Simulates a queue for a rule in a dry run.
//!
//! A dry run never makes a request wait, but it should report what enforcing the rule would do. A
//! request over the limit either *would wait*, and is then counted as allowed, or would be denied.
//!
//! - Under a concurrency rule, a request that finds no free slot takes one anyway, so the slots
//!   beyond the limit stand for the waiters. Each member has its own queue, whose length is taken
//!   to be the slots beyond the limit, but at most the member's own slots. The request would wait
//!   if that length fits the queue's size. With a limit of 10 and a queue of 5 at one member, the
//!   11th to 15th request would wait, and the 16th would be denied.
//! - Under a rate, a request would wait if its hits accrue within the queue's timeout, and the hits
//!   beyond the limit fit the queue. A token bucket keeps those hits as debt, and counts none that
//!   would be denied.
// defines: que-7

use gabion_admit::exact::Ruling;
use gabion_rule::queue::Queue;
use gabion_rule::{ClusterTime, Holds};
use gabion_table::in_flight::Want;

use super::queue::{Outcome, Queued, queue_of};
use super::{Catalog as _, Host, quota};
use crate::Batch;
use crate::charge::counter_of;
use crate::finding::hits_with;
use crate::stats::Said;

/// Prepares the decision, which must follow at once, of the dry runs that have a queue. Returns the
/// last that would wait.
pub fn rehearse(batch: &mut Batch, host: &impl Host, now: ClusterTime) -> Option<Queued> {
    let mut queued = None;
    for position in 0..batch.checks.len() {
        let check = &batch.checks[position];
        // A seated check shares its counter with an earlier check, which has taken both slots.
        if !check.is_dry_run() || check.is_seated {
            continue;
        }
        let Some(queue) = queue_of(check, host) else {
            continue;
        };
        let would_wait = match check.meter.holds {
            Holds::Slot => take_slot(batch, position, queue, host),
            _ => take_quota(batch, position, queue, host, now),
        };
        if would_wait {
            queued = Some(Queued::count(
                &batch.checks[position],
                Outcome::WouldWait,
                0,
                host,
            ));
        }
    }
    queued
}

/// Gives a check that would wait for a slot one beyond the limit, and returns whether it would
/// wait. The check is then seated, so the decision neither takes another slot nor denies it. The
/// descriptors of a call that have the same key wait together, as in an enforced queue.
fn take_slot(batch: &mut Batch, position: usize, queue: Queue, host: &impl Host) -> bool {
    let Some(table) = host.slots() else {
        return false;
    };
    let mut check = batch.checks[position];
    check.hits = hits_with(&batch.checks, &check);
    // No release can make room for more slots than the limit.
    if check.hits > check.full_limit {
        return false;
    }
    let in_use = table.read(check.slot_id(host));
    let excess = (in_use.own + in_use.remote + check.hits).saturating_sub(check.full_limit);
    // This request's position in its member's queue, which holds only that member's requests. It is
    // 0 if a slot is free.
    let ahead = excess.div_ceil(check.hits.max(1)).min(in_use.own + 1);
    if !(1..=queue.size.into()).contains(&ahead) {
        return false;
    }
    // The slot table must not refuse this slot for being beyond the limit.
    let want = Want {
        is_enforced: false,
        ..check.want(host, check.full_limit)
    };
    let Ok((slot, _)) = table.take(&want) else {
        return false;
    };
    batch.slots.push(slot);
    for other in &mut batch.checks {
        other.is_seated |= counter_of(other) == counter_of(&check);
    }
    true
}

/// Grants a check that would wait for quota, and returns whether it would. The grant takes the form
/// of a ruling, which an enforced queue would get from the member that owns the key.
fn take_quota(
    batch: &mut Batch,
    position: usize,
    queue: Queue,
    host: &impl Host,
    now: ClusterTime,
) -> bool {
    // `awaits_quota` requires this mark. It is corrected below.
    batch.checks[position].is_queued = true;
    batch.preview(host, now);
    let Some(found) = batch.findings().nth(position) else {
        return false;
    };
    let reading = found.charge.verdict.reading;
    let hits = hits_with(&batch.checks, found.check).max(1);
    let excess = reading
        .used
        .saturating_add(hits)
        .saturating_sub(found.limit());
    // The queue's size is in requests, so the excess hits are divided by this request's cost.
    // `awaits_quota` rules out what no wait can help: a banned key, or a cost above the limit.
    let would_wait = found.said() == Said::WouldDeny
        && batch.awaits_quota(found)
        && quota::least_wait_ns(found) <= queue.timeout_ns
        && excess.div_ceil(hits) <= queue.size.into();
    // A dry run counts past the limit, but a request that the queue turned away adds no debt.
    let is_empty = found.said() == Said::WouldDeny && reading.remaining == 0;
    let is_empty_bucket = is_empty && host.catalog().is_bucket(found.check.rule);
    let check = &mut batch.checks[position];
    check.is_queued = would_wait;
    check.is_turned_away = !would_wait && is_empty_bucket && !check.holds();
    if would_wait {
        batch.rulings.push((position, Ruling::Granted(reading)));
    }
    would_wait
}

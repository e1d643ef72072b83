//! What each worker does regularly for the others: it frees the slots of those that have crashed,
//! and counts the late charges of those whose zones a reload has replaced. Once replaced itself, it
//! follows the new limits. spec: slt-10, slt-14, que-8

use std::collections::BTreeSet;

use gabion::rule::RuleIdx;
use gabion::table::denied::DeniedKeys;
use ngx::ffi::ngx_event_t;
use rustix::io::Errno;
use rustix::process::{test_kill_process, Pid};

use super::conf::Ready;
use super::cycle::{Cycle, Process};
use super::event::Event;
use super::handle::Owned;
use super::leader::with_leader;
use super::request::worker;
use super::{caught, log};
use crate::limits::SLOT_REAP_MS;
use crate::newer_limits;
use crate::relay::{self, Collector};

thread_local! {
    static TIMER: Event<'static> = Owned::<ngx_event_t>::leak();
}

/// Releases what is recorded under this process id, at the start or the end of a worker.
pub(super) fn release_own(ready: &Ready) {
    if let Some(zone) = ready.slots.get() {
        zone.reap(|pid| pid == std::process::id());
    }
}

/// Starts the timer, unless it runs or has nothing to do.
pub(super) fn start(cycle: Cycle<'_>, ready: &Ready) {
    let timer = TIMER.with(|timer| *timer);
    timer.bind(on_timer, timer.as_ptr(), cycle.error_log().as_ptr());
    timer.edit(|event| event.set_cancelable(1));
    if (ready.slots.get().is_some() || ready.collects_charges) && !timer.is_armed() {
        timer.arm(SLOT_REAP_MS);
    }
}

/// Counts what older workers have relayed, unless a newer worker will.
pub(super) fn collect(ready: &Ready) {
    if ready.mapped_zones().any(|zone| zone.is_outdated()) {
        return;
    }
    let Some(hasher) = ready.hasher.get() else {
        return;
    };
    let collector = Collector {
        catalog: &ready.catalog,
        hasher,
        zones: &ready.zones,
        worker: worker(),
        slots: ready.slots.get().map(|zone| zone as _),
    };
    relay::receive(|part| collector.charge(part));
}

/// Each rule, with the memory in which its newest limit is.
fn rules_with_totals(ready: &Ready) -> impl Iterator<Item = (RuleIdx, &DeniedKeys)> {
    let rules = (0..).zip(&ready.catalog.rules);
    rules.filter_map(|(index, rule)| {
        let zone = ready.zones.get(rule.zone)?.get()?;
        Some((index, &**zone.table.denied_keys()?))
    })
}

/// Tells the older workers the limits of a configuration that becomes active.
pub(super) fn publish_limits(ready: &Ready) {
    for (index, keys) in rules_with_totals(ready) {
        newer_limits::publish(&ready.catalog, index, keys);
    }
}

/// Has this worker's waiters ask again, if a reload has changed their limits.
fn recall_waiters(ready: &Ready) {
    let changed = rules_with_totals(ready).filter_map(|(index, keys)| {
        newer_limits::newer(&ready.catalog, index, keys)?;
        newer_limits::own(&ready.catalog, index)
    });
    let changed = BTreeSet::from_iter(changed);
    with_leader(|leader| {
        leader.recall(|claim| {
            let (name, _) = claim.counter;
            changed.contains(&(name, claim.limit.into()))
        });
    });
}

fn has_ended(pid: u32) -> bool {
    let pid = pid.try_into().ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

extern "C" fn on_timer(_: Event<'_>) {
    let Some(cycle) = Cycle::active() else {
        return;
    };
    let Some(ready) = cycle.ready() else {
        return;
    };
    start(cycle, ready);
    caught((), || {
        collect(ready);
        let Some(zone) = ready.slots.get() else {
            return;
        };
        zone.shrink();
        if Process::now().is_leaving {
            recall_waiters(ready);
        }
        let (slots, weight) = zone.reap(has_ended);
        if slots > 0 {
            let text = format!(
                "released {slots} slots of a worker that has crashed; they weighed {weight}, and \
                 the costs of their requests are lost"
            );
            log::say(log::WARN, &text, "slots_recovered");
        }
    });
}

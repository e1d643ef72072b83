//! The work that each worker does outside of requests, mostly on a timer every 250 ms.
//! spec: slt-10, slt-14, que-8
//!
//! - It releases the slots of workers that have crashed.
//! - It adds the requests that an index has kept from a rule to that rule's statistics.
//! - It counts the hits that older workers have [relayed](crate::reload::relay) since a reload, or
//!   sends its own backlog of such hits.
//! - It has its queued requests (waiters) follow changes. A worker notices a reload, or a change
//!   of its own copy of a lookup, on the timer or when it queues a request. It then asks the leader
//!   to recall the waiters of all workers, which selects their rules again.
//!
//! After a reload, new workers *hand back* their lookups' entries to the old ones, whose waiters
//! need them for the new limits. A generation is *starting* until one of its workers has done so.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use gabion_pipeline::lifecycle::Present;
use gabion_pipeline::stats::Counter;
use gabion_rule::lists;
use gabion_table::denied::DeniedKeys;
use ngx::ffi::ngx_event_t;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::conf::Ready;
use super::cycle::Cycle;
use super::event::Event;
use super::handle::Owned;
use super::leader::{Leader, with_leader};
use super::request::worker;
use super::{caught, list_lag, log, lookups};
use crate::leader::exact::Collect;
use crate::limits::SLOT_REAP_MS;
use crate::memory::commands;
use crate::reload::newer_limits::{self, Enforced, Newer, Source};
use crate::reload::relay::{self, Sink};

/// The versions of everything that can change a waiter's limit in this worker.
#[derive(Clone, Copy, Default, PartialEq)]
struct Revisions {
    /// The latest published configuration.
    generation: u64,
    /// This worker's copies of the lookups.
    lists: u64,
    /// The entries that it has taken from newer workers.
    handed_back: u64,
}

thread_local! {
    static TIMER: Event<'static> = Owned::<ngx_event_t>::leak();
    /// What [`recall_waiters`] has last seen.
    static FOLLOWED: Cell<Revisions> = Cell::default();
    /// What [`present`] has last read, and its generation.
    static NEWER: RefCell<(u64, Option<Newer>)> = const { RefCell::new((0, None)) };
    /// The number of commands that [`follow_changes`] has last seen.
    static COMMANDS: Cell<u64> = const { Cell::new(0) };
}

/// Releases the slots that are recorded under this process id, at the start or the end of a worker.
pub(super) fn release_own(ready: &Ready) {
    if let Some(zone) = ready.slots.get() {
        zone.reap(|pid| pid == std::process::id());
    }
}

/// Starts the timer, unless it runs or has nothing to do.
pub(super) fn start(cycle: Cycle<'_>, ready: &Ready) {
    let timer = TIMER.with(|timer| *timer);
    timer.bind(on_timer, timer.as_ptr(), cycle.error_log().as_ptr());
    // A cancelable timer does not keep an exiting worker alive.
    timer.edit(|event| event.set_cancelable(1));
    let relays = ready.mapped_zones().any(|zone| zone.is_retired());
    let has_work = ready.slots.get().is_some() || ready.catalog.table.tallies_exclusions();
    if (has_work || ready.collects_charges || relays) && !timer.is_armed() {
        timer.arm(SLOT_REAP_MS);
    }
}

/// Counts the rules that this worker's requests have skipped without evaluating them.
pub(super) fn count_exclusions(ready: &Ready) {
    let catalog = &ready.catalog;
    if !catalog.table.tallies_exclusions() {
        return;
    }
    for (rule, bound) in (0..=u16::MAX).zip(&catalog.rules) {
        let requests = catalog.table.take_exclusions(rule);
        let zone = ready.zones.get(bound.zone).and_then(|zone| zone.get());
        let add = zone.and_then(|zone| zone.counters(worker(), bound.index.into()));
        if let (Some(add), 1..) = (add, requests) {
            add(Counter::OnlyIf, requests);
        }
    }
}

/// Counts what older workers have relayed, unless a newer worker will.
pub(super) fn collect(ready: &Ready) {
    if let Some(Collect(collect)) = ready.settings.exact.collect.get() {
        collect();
    }
}

/// This worker's counters, for work that has no request.
pub(super) fn sink(ready: &Ready) -> Option<Sink> {
    Some(Sink {
        catalog: Arc::clone(&ready.catalog),
        hasher: ready.hasher.get()?.clone(),
        zones: ready.zones.iter().map(|zone| zone.get().cloned()).collect(),
        worker: worker(),
        slots: ready.settings.exact.slots.get().cloned(),
    })
}

/// Stores the callback behind [`collect`] in the settings, where the gossip thread finds it too.
pub(super) fn prepare_collection(ready: &Ready) {
    let Some(sink) = sink(ready) else {
        return;
    };
    let collect = Collect(Arc::new(move || sink.collect()));
    ready.settings.exact.collect.get_or_init(|| collect);
}

/// The memory in which workers leave commands and the revisions of lists for each other.
///
/// These are named words (*totals*) beside the table of denied keys, which reloads keep.
fn totals(ready: &Ready) -> Option<&DeniedKeys> {
    Some(ready.first_zone()?.table.denied_keys()?)
}

/// Tells the workers of `old` the rules of the configuration that becomes active.
///
/// The master calls this. Only queued requests need the rules, so nothing is published unless `old`
/// has a queue. A configuration with queues opens the file, so that its workers inherit it for the
/// next reload.
pub(super) fn publish_limits(old: Option<&Ready>, new: Option<&Ready>) {
    let has_queues = |ready: &Ready| ready.catalog.table.any_queues();
    let mut result = Ok(());
    if new.is_some_and(has_queues) {
        result = newer_limits::open();
    }
    if let Some(zone) = old
        .filter(|old| has_queues(old))
        .and_then(Ready::first_zone)
    {
        result = newer_limits::publish(new.map_or(&Enforced::default(), |new| &new.enforced));
        zone.raise_generation();
        if !new.is_some_and(has_queues) {
            // Without queues, the new workers have no entries that the old ones must wait for.
            zone.note_started(zone.generation());
        }
    }
    if let Err(error) = result {
        let text = format!("waiters will not follow the rules of a reload: {error}");
        log::say(log::ERROR, &text, "handoff_unavailable");
    }
    if let Some(new) = new {
        new.generation
            .set(new.first_zone().map_or(0, |zone| zone.generation()));
    }
}

/// Has this worker's waiters selected again after a reload, or a change of its own copy of a list.
pub(super) fn recall_waiters(ready: &Ready) {
    let Some(zone) = ready.first_zone() else {
        return;
    };
    let generation = zone.generation();
    // New limits must match the new entries of lookups, so an old worker keeps its limits and asks
    // for no recall until a new worker has started.
    if zone.is_starting() && generation != ready.generation.get() {
        return;
    }
    let lists = lists::revision(ready.catalog.table.attributes().attributes());
    catch_up_lists(ready);
    let present = Revisions {
        generation,
        lists,
        handed_back: lookups::handed_back(),
    };
    if FOLLOWED.replace(present) != present {
        with_leader(Leader::recall);
    }
}

/// Exchanges lists with the other workers. Returns whether this worker still waits for another
/// worker's newer list; see [`list_lag::catch_up`].
pub(super) fn catch_up_lists(ready: &Ready) -> bool {
    let (Some(zone), Some(totals)) = (ready.first_zone(), totals(ready)) else {
        return false;
    };
    let is_replaced = zone.generation() != ready.generation.get();
    lookups::hand_back(&ready.catalog.table, is_replaced);
    // This worker has offered its entries, which ends the start if it is of the newest generation.
    zone.note_started(ready.generation.get());
    let attributes = ready.catalog.table.attributes().attributes();
    // The leader keeps the places of recalled waiters for twice as long.
    let patience_ns = ready.settings.exact.timeout.max_ns / 2;
    list_lag::catch_up(attributes, totals, patience_ns)
}

/// What a newer configuration says about a waiter's rule; see
/// [`crate::request::evaluate::RequestContext::present`]. A newer configuration's limits apply only
/// once its workers have offered the entries that belong with them.
pub(super) fn present(ready: &Ready, counter_name: u64, source: &Source<'_>) -> Option<Present> {
    let zone = ready.first_zone()?;
    let generation = zone.generation();
    if generation == ready.generation.get() {
        return None;
    }
    NEWER.with_borrow_mut(|(read, newer)| {
        // While the latest generation is starting, nothing is read, so waiters keep their limits.
        // An incomplete description is read again on the next call.
        if !zone.is_starting() {
            lookups::hand_back(&ready.catalog.table, true);
            if *read != generation
                && let Some(latest) = Newer::read(&ready.catalog.table)
            {
                *newer = Some(latest);
                *read = generation;
            }
        }
        newer
            .as_ref()?
            .present(&ready.enforced, counter_name, source)
    })
}

/// Whether this worker is about to get a list that another has.
pub(super) fn awaits_lists() -> bool {
    let ready = Cycle::active().and_then(Cycle::ready);
    ready.is_some_and(catch_up_lists)
}

/// Takes the lists that were handed back, and brings resets and flags into this worker's zones that
/// a reload has replaced. Call it before a waiter is selected again. If this were left to the
/// timer, the waiters of newer workers would see the change first, and overtake that waiter.
pub(super) fn follow_changes() {
    let Some(ready) = Cycle::active().and_then(Cycle::ready) else {
        return;
    };
    let Some(keys) = totals(ready) else {
        return;
    };
    catch_up_lists(ready);
    let revision = commands::revision(keys);
    if COMMANDS.replace(revision) == revision {
        return;
    }
    for (plan, zone) in ready.planned_zones() {
        // The gossip thread applies commands only to the zones that are still current.
        if zone.is_retired() {
            commands::catch_up(zone, &plan.control_ids, keys);
        }
    }
}

/// Whether no process has this id.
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
    // The timer is armed again first, so that it goes on after an early return or a panic.
    start(cycle, ready);
    caught((), || {
        relay::send_backlog();
        count_exclusions(ready);
        collect(ready);
        if ready.catalog.table.any_queues() {
            recall_waiters(ready);
        }
        let Some(zone) = ready.slots.get() else {
            return;
        };
        // Each worker records its slots for recovery from a crash. This returns its spare records.
        zone.shrink();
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

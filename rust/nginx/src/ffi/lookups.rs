//! Has each worker follow its lookups, and passes their entries on in a reload.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use gabion::internal::lookups::{
    Followers, Handback, Handoff, Occasion, PATIENCE, PROXY_PATIENCE, inherit, problems,
};
use gabion::rule::RuleTable;

use super::conf::Ready;
use super::cycle::Process;
use super::log;

/// What the master has prepared for the workers of the active configuration.
struct Prepared {
    handoff: Handoff,
    handback: Handback,
    activated: Instant,
}

static PREPARED: Mutex<Option<Prepared>> = Mutex::new(None);
static FOLLOWERS: Mutex<Option<Followers>> = Mutex::new(None);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives a configuration that becomes active the entries that no copy on disk has. Its workers
/// inherit them. spec: lkp-8
pub(super) fn prepare(old: Option<&Ready>, new: Option<&Ready>) {
    let before = lock(&PREPARED).take();
    let Some(rules) = new.map(|new| &*new.catalog.table) else {
        return;
    };
    let mut handback = Handback::default();
    if let (Some(old), Some(before)) = (old, before) {
        before.handoff.restore(&old.catalog.table);
        let names = crate::events::get().map(|events| &**events.names());
        inherit(rules, &old.catalog.table, names);
        handback = before.handback;
    }
    let handback = handback.succeed(rules).unwrap_or_else(|error| {
        let text = format!("waiters will not follow lookups that a reload edits: {error}");
        log::say(log::ERROR, &text, "handoff_unavailable");
        Handback::default()
    });
    let handoff = Handoff::new(rules).unwrap_or_else(|error| {
        let text =
            format!("without a copy on disk, reloads will drop the entries of lookups: {error}");
        log::say(log::ERROR, &text, "handoff_unavailable");
        Handoff::default()
    });
    *lock(&PREPARED) = Some(Prepared {
        handoff,
        handback,
        activated: Instant::now(),
    });
}

/// Starts the threads, and ends those of an earlier configuration. Call it with signals blocked.
///
/// Connections wait in the listen queue meanwhile. So only a start waits for long. After a reload,
/// the old workers accept them for as long as a new one waits.
pub(super) fn follow(ready: &Ready) {
    let rules = &ready.catalog.table;
    let prepared = lock(&PREPARED);
    let handoff = prepared.as_ref().map(|own| &own.handoff);
    if let Some(handoff) = handoff {
        // This worker may replace one that has crashed.
        handoff.restore(rules);
    }
    let events = crate::events::EVENTS.get();
    let followers = match &*prepared {
        Some(own) if !ready.is_reload => {
            let patience = PATIENCE.saturating_sub(own.activated.elapsed());
            Followers::start(rules, Occasion::Start, patience, handoff, events)
        }
        _ => Followers::start(rules, Occasion::Reload, PROXY_PATIENCE, handoff, events),
    };
    *lock(&FOLLOWERS) = Some(followers);
}

/// Does this worker's part of the [`Handback`].
pub(super) fn hand_back(rules: &RuleTable, is_replaced: bool) {
    match &mut *lock(&PREPARED) {
        Some(own) if is_replaced => own.handback.take(rules),
        Some(own) => own.handback.offer(rules),
        None => {}
    }
}

/// See [`Handback::revision`].
pub(super) fn handed_back() -> u64 {
    let prepared = lock(&PREPARED);
    prepared.as_ref().map_or(0, |own| own.handback.revision())
}

/// See [`Followers::take_copies`].
pub(super) fn take_copies() {
    if let Some(followers) = &*lock(&FOLLOWERS) {
        followers.take_copies();
    }
}

/// See [`Followers::hand_over`].
pub(super) fn hand_over() {
    if let Some(followers) = &*lock(&FOLLOWERS) {
        followers.hand_over();
    }
}

/// Whether this process follows a configuration's lookups.
pub(super) fn is_following() -> bool {
    lock(&FOLLOWERS).is_some()
}

/// Under `nginx -t`, the warnings about the files of lookups.
pub(super) fn test(rules: &RuleTable) -> Vec<String> {
    if !Process::now().is_testing {
        return Vec::new();
    }
    problems(rules)
}

//! Starts the threads that keep each worker's lookups (lists from files or URLs) up to date, and
//! carries their entries across a reload.
//!
//! A [`Handoff`] gives new workers the entries that the old workers had not saved on disk, so that
//! a reload does not empty a list. A [`Handback`] gives old workers the entries of the new
//! configuration, because their queued requests must follow it. The master prepares both before it
//! forks.

use std::sync::Mutex;
use std::time::Instant;

use gabion_lists::{
    Followers, Handback, Handoff, Occasion, PATIENCE, PROXY_PATIENCE, check_usable, inherit,
    problems,
};
use gabion_rule::RuleTable;

use super::conf::Ready;
use super::cycle::Process;
use super::parser::Conf;
use super::{log, state_file};
use crate::config::error::ConfError;
use crate::lock;

/// What the master has prepared for the workers of the active configuration.
struct Prepared {
    handoff: Handoff,
    handback: Handback,
    /// When the configuration became active. The wait for lists at a start counts from here.
    activated: Instant,
}

static PREPARED: Mutex<Option<Prepared>> = Mutex::new(None);
static FOLLOWERS: Mutex<Option<Followers>> = Mutex::new(None);

/// Runs in the master when a configuration becomes active. It gives the new rules the old entries
/// that no copy on disk has, and the new workers inherit them. spec: lkp-8
pub(super) fn prepare(old: Option<&Ready>, new: Option<&Ready>) {
    let before = lock(&PREPARED).take();
    let Some(rules) = new.map(|new| &*new.catalog.table) else {
        return;
    };
    let mut handback = Handback::default();
    if let (Some(old), Some(before)) = (old, before) {
        // Only workers follow sources, so the master first takes the entries that they have left.
        before.handoff.restore(&old.catalog.table);
        // The customer names for usage exports must learn who has left a list.
        let names = crate::memory::events::get().map(|events| &**events.names());
        inherit(rules, &old.catalog.table, names);
        handback = before.handback;
    }
    // This derives the new configuration's handback from the previous one.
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
/// This blocks while the lists load, and new connections wait in the listen queue meanwhile. So it
/// waits up to 2 s only when nginx starts. After a reload it waits up to 100 ms, during which the
/// old workers still accept connections.
pub(super) fn follow(ready: &Ready) {
    let rules = &ready.catalog.table;
    let prepared = lock(&PREPARED);
    let handoff = prepared.as_ref().map(|prepared| &prepared.handoff);
    if let Some(handoff) = handoff {
        // This worker may replace one that has crashed, so the handoff can have newer entries than
        // it has inherited.
        handoff.restore(rules);
    }
    let events = crate::memory::events::EVENTS.get();
    let followers = match &*prepared {
        Some(prepared) if !ready.is_reload => {
            let patience = PATIENCE.saturating_sub(prepared.activated.elapsed());
            Followers::start(rules, Occasion::Start, patience, handoff, events)
        }
        _ => Followers::start(rules, Occasion::Reload, PROXY_PATIENCE, handoff, events),
    };
    *lock(&FOLLOWERS) = Some(followers);
}

/// Takes the newer entries if a reload has replaced this worker, and otherwise offers its entries
/// to older workers. This applies to a lookup that keeps its name, `from` and `networks`, but has
/// other `values` or another source. Entries are offered for an hour, which is the longest wait in
/// a queue. spec: que-8
pub(super) fn hand_back(rules: &RuleTable, is_replaced: bool) {
    match &mut *lock(&PREPARED) {
        Some(prepared) if is_replaced => prepared.handback.take(rules),
        Some(prepared) => prepared.handback.offer(rules),
        None => {}
    }
}

/// Changes when this worker has taken entries from newer workers. See [`Handback::revision`].
pub(super) fn handed_back() -> u64 {
    let prepared = lock(&PREPARED);
    prepared
        .as_ref()
        .map_or(0, |prepared| prepared.handback.revision())
}

/// Loads at once the lists that another worker has saved. See [`Followers::take_copies`].
pub(super) fn take_copies() {
    if let Some(followers) = &*lock(&FOLLOWERS) {
        followers.take_copies();
    }
}

/// Saves the keys that requests have sought in stale lists (those whose source fails or is
/// refused), for the next workers. See [`Followers::hand_over`].
pub(super) fn hand_over() {
    if let Some(followers) = &*lock(&FOLLOWERS) {
        followers.hand_over();
    }
}

/// Whether this process follows a configuration's lookups.
pub(super) fn is_following() -> bool {
    lock(&FOLLOWERS).is_some()
}

/// Refuses a test or a reload that would leave a lookup without its local list. A start is never
/// refused, since the site must be served. spec: lkp-6
pub(super) fn check(
    cf: &Conf<'_>,
    rules: &RuleTable,
    previous: Option<&Ready>,
) -> Result<(), ConfError> {
    let before = previous.map(|old| &*old.catalog.table);
    if before.is_none() && !Process::now().is_testing {
        return Ok(());
    }
    if let (Some(before), Some(prepared)) = (before, &*lock(&PREPARED)) {
        // The workers may have entries that they could not save on disk.
        prepared.handoff.restore(before);
    }
    check_usable(rules, before, Some(&state_file::workers(cf)))
        .map_err(|why| ConfError::new("gabion_rules_file", "", why.replace('\n', "; ")))
}

/// Under `nginx -t`, the warnings about the files of lookups.
pub(super) fn test(rules: &RuleTable) -> Vec<String> {
    if !Process::now().is_testing {
        return Vec::new();
    }
    problems(rules)
}

//! The thread that makes each running member follow the configuration of its filters.
//!
//! Reloading or stopping a member can block, so Envoy's threads only wake this thread, which also
//! runs once a second.

use std::sync::OnceLock;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use gabion::proxy::Member;
use gabion_support::sync::lock;

use super::versions::{self, Transition};
use super::{Entry, HOSTED, with_hosted};
use crate::admin::Admin;
use crate::{background, ffi};

/// How often statistics are copied.
const TICK: Duration = Duration::from_secs(1);
/// How often a member that is fetching its peers' counts is checked.
const CATCH_UP_POLL: Duration = Duration::from_millis(5);
/// How long a member without filters keeps its counts and ports.
const LINGER: Duration = Duration::from_secs(60);
/// How long a member may take to hand its counts to its peers.
const LEAVE: Duration = Duration::from_secs(1);

static THREAD: OnceLock<Thread> = OnceLock::new();

/// Starts the reconciler and the background runtime, unless they are running. Only Envoy's main
/// thread calls this.
pub(super) fn start() -> std::io::Result<()> {
    background::start()?;
    if THREAD.get().is_none() {
        let thread = thread::Builder::new().name("gabion-tick".into());
        let handle = thread.spawn(run)?;
        THREAD.get_or_init(|| handle.thread().clone());
        ffi::on_exit(leave);
    }
    Ok(())
}

/// Has the thread look at the filters now.
pub(super) fn wake() {
    if let Some(thread) = THREAD.get() {
        thread.unpark();
    }
}

/// Each member's name, the member, and its accepted filters from the newest to the oldest.
fn members() -> Vec<(String, Member, Vec<Entry>)> {
    let all = lock(&HOSTED);
    let running = all.iter().filter_map(|(name, hosted)| {
        let filters = hosted.filters.values().rev();
        let accepted = filters.filter(|entry| entry.is_accepted).cloned();
        Some((name.clone(), hosted.member.clone()?, accepted.collect()))
    });
    running.collect()
}

fn run() {
    let mut ticked = Instant::now();
    loop {
        let is_tick = ticked.elapsed() >= TICK;
        if is_tick {
            ticked = Instant::now();
        }
        let mut pause = TICK.saturating_sub(ticked.elapsed());
        for (name, member, accepted) in members() {
            // The first `active` filters have had a request, or count as if they had. They come
            // first, so that the filter of a listener that is still warming displaces none that
            // serves.
            let (filters, active) = versions::by_precedence(&accepted);
            let Some(first) = filters.first() else {
                stop_if_unused(&name);
                continue;
            };
            follow(&name, &member, &accepted, &filters, active);
            serve_admin(&name, &member, first.version.config.admin.as_ref());
            // Let the console's chart read the counters.
            member.tick();
            // The member has its peers' counts, or has waited long enough. A filter that has had no
            // request keeps its gate shut, because its rules may not apply yet.
            if member.is_warm() {
                for entry in &filters[..active] {
                    entry.gate.open();
                }
            } else {
                pause = pause.min(CATCH_UP_POLL);
            }
            // The newest filter reports the statistics, in the hook that this schedules.
            if is_tick && let Some(scheduler) = &accepted[0].scheduler {
                scheduler.schedule();
            }
        }
        thread::park_timeout(pause);
    }
}

/// Reloads the member if its filters call for another configuration. `filters` are the `accepted`
/// ones in order of precedence, of which the first `active` have had a request.
///
/// A `Transition` holds two candidate configurations: the filters by precedence, and by age alone.
/// `choose` takes the first unless the member's table or attributes do not suffice for it.
fn follow(name: &str, member: &Member, accepted: &[Entry], filters: &[Entry], active: usize) {
    let transition = Transition::new(filters, accepted);
    let (earlier, applied) = with_hosted(name, |hosted| {
        let earlier = std::mem::replace(&mut hosted.transition, transition.clone());
        (earlier, hosted.applied.clone())
    });
    // The filters call for the same as in the previous pass, which is the usual case.
    if earlier.is_like(&transition) {
        return;
    }
    let wanted = transition.choose();
    with_hosted(name, |hosted| hosted.applied = wanted.clone());
    if applied.is_like(&wanted) {
        return;
    }
    // Tell the operator if a filter that has served requests loses its own rules to a newer filter.
    if filters[..active]
        .iter()
        .any(|entry| !wanted.has_rules_of(&entry.version))
    {
        let text = "older filters now follow the newest rules for their domains. That is normal \
                    while they drain; give filters an owner to keep listeners apart";
        tracing::info!(event = "filters_superseded", name, "{text}");
    }
    if let Some(text) = wanted.disagreement_since(&applied) {
        tracing::warn!(event = "filters_disagree", name, "{text}");
    }
    // The member logs a refusal, and keeps its configuration. `true` makes the new selection of
    // filters apply even if an edit of their rule files is refused.
    member.switch_to(versions::source(name, wanted, true));
}

/// Starts, replaces or stops the admin API's server to match `wanted`. Dropping the old task stops
/// the old server.
fn serve_admin(name: &str, member: &Member, wanted: Option<&Admin>) {
    with_hosted(name, |hosted| {
        if wanted == hosted.admin.as_ref().map(|(admin, _)| admin) {
            return;
        }
        hosted.admin = match wanted {
            Some(admin) => {
                let task = background::spawn(admin.clone().serve((**member).clone()));
                Some((admin.clone(), task))
            }
            None => None,
        };
    });
}

/// Stops a member that has had no filter for `LINGER`. The shutdown blocks, so it runs outside the
/// lock.
fn stop_if_unused(name: &str) {
    let member = with_hosted(name, |hosted| {
        // `changed_at` is when a filter last came or went, and `None` while a filter is joining.
        let is_unused = hosted
            .changed_at
            .is_some_and(|changed_at| changed_at.elapsed() >= LINGER);
        if is_unused && hosted.filters.is_empty() {
            std::mem::take(hosted).member
        } else {
            None
        }
    });
    if let Some(member) = member {
        member.shutdown(LEAVE);
    }
}

/// Hands each member's counts to its peers when Envoy exits. This is an `atexit` handler, and the
/// main thread's thread-local storage is gone by then, so the work runs on a new thread.
extern "C" fn leave() {
    let thread = thread::Builder::new().spawn(|| {
        let all = lock(&HOSTED);
        let running = Vec::from_iter(all.values().filter_map(|hosted| hosted.member.clone()));
        drop(all);
        for member in &running {
            member.shutdown(LEAVE);
        }
    });
    if let Ok(thread) = thread {
        let _ = thread.join();
    }
}

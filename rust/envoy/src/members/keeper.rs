//! The thread that reloads and stops members, opens their filters' gates, and has Envoy copy their
//! statistics.
//!
//! That work can block, so Envoy's threads only wake this one. On each pass it orders every
//! member's filters by precedence, and reloads the member if they call for another configuration.
//! It then opens the gates of the filters that have had a request, once the member has its peers'
//! counts.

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

/// Called on the main thread.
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
            let (filters, reached) = versions::by_precedence(&accepted);
            let Some(first) = filters.first() else {
                stop_if_unused(&name);
                continue;
            };
            follow(&name, &member, &accepted, &filters, reached);
            serve_admin(&name, &member, first.version.config.admin.as_ref());
            if member.is_warm() {
                for entry in &filters[..reached] {
                    entry.gate.open();
                }
            } else {
                pause = pause.min(CATCH_UP_POLL);
            }
            if is_tick && let Some(scheduler) = &accepted[0].scheduler {
                scheduler.schedule();
            }
        }
        thread::park_timeout(pause);
    }
}

/// Reloads the member if its filters call for another configuration. `filters` are the `accepted`
/// ones in order of precedence, of which the first `reached` have had a request.
fn follow(name: &str, member: &Member, accepted: &[Entry], filters: &[Entry], reached: usize) {
    let transition = Transition::new(filters, accepted);
    let (earlier, applied) = with_hosted(name, |hosted| {
        let earlier = std::mem::replace(&mut hosted.transition, transition.clone());
        (earlier, hosted.applied.clone())
    });
    if earlier.is_like(&transition) {
        return;
    }
    let wanted = transition.choose();
    with_hosted(name, |hosted| hosted.applied = wanted.clone());
    if applied.is_like(&wanted) {
        return;
    }
    if filters[..reached]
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
    // The member logs a refusal, and keeps its configuration.
    member.switch_to(versions::source(name, wanted, true));
}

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

fn stop_if_unused(name: &str) {
    let member = with_hosted(name, |hosted| {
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

/// Hands the counts over when Envoy exits. The main thread's local storage is gone by then.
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

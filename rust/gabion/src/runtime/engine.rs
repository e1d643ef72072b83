//! Holds the active policy, and switches to the next without a lock in decisions.
//!
//! A decision loads the policy from an `ArcSwap`, and keeps the guard until it ends. A reload calls
//! `Engine::replace`. If the new policy keeps the counter table, that is a plain swap, and
//! decisions under both policies may overlap.
//!
//! If the counters move to a new table, a late hit in the old table could be lost. The new policy
//! is then installed *closed*, so new decisions wait while the reload waits for the old decisions
//! to end. Both waits are bounded, so that a stalled thread cannot block requests. A wait that
//! times out is counted as `Cause::ReloadRace`.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use gabion_driver::{ClusterClock, HitWaker};
use gabion_pipeline::Finding;
use gabion_support::sync::lock;

use super::warnings::Warnings;
use crate::exact::Owners;
use gabion_pipeline::stats::Cause;

/// The longest wait of a reload for the last decision under the old policy. A new decision waits
/// for up to twice as long, since the reload has yet to run its `handover` after that.
const SWITCH_PATIENCE: Duration = Duration::from_millis(20);
/// A wait usually lasts microseconds, so it starts with this many yields.
const YIELDS: u32 = 64;
/// After that it sleeps: on a busy machine, yielding starves the decision that it waits for.
const SLEEP: Duration = Duration::from_micros(50);

/// What a decision needs apart from its policy.
#[derive(Debug)]
pub struct Services {
    /// The cluster's clock.
    pub clock: Arc<ClusterClock>,
    /// Counts requests, and reports those that were not counted.
    pub warnings: Warnings,
    /// Asks the members that own the keys of exact rules for quota.
    pub owners: Owners,
    /// Wakes the gossip thread. It is set once that thread has started.
    pub(super) waker: OnceLock<Arc<HitWaker>>,
}

impl Services {
    /// Wakes the gossip thread if peers must learn of a finding soon. There is no waker without
    /// that thread.
    #[inline(always)]
    pub(crate) fn note(&self, finding: Finding<'_>, denied: bool) {
        if let Some(waker) = self.waker.get() {
            waker.note(finding, denied);
        }
    }

    /// Wakes the gossip thread if it rests. Call it after a request's findings.
    #[inline(always)]
    pub(crate) fn note_request(&self) {
        if let Some(waker) = self.waker.get() {
            waker.note_request();
        }
    }
}

/// What every decision needs, shared by all threads. It dereferences to its [`Services`].
#[derive(Debug)]
pub struct Engine<P> {
    active: ArcSwap<Active<P>>,
    /// Earlier policies on the active table, under which decisions may still be running. A reload
    /// that moves the counters must wait for those decisions too.
    earlier: Mutex<Vec<Weak<Active<P>>>>,
    services: Services,
    /// What the running requests of gabiond's callers hold, such as concurrency slots.
    #[cfg(feature = "exact")]
    pub(crate) leases: crate::in_flight::leases::Leases,
}

impl<P> Deref for Engine<P> {
    type Target = Services;

    #[inline(always)]
    fn deref(&self) -> &Services {
        &self.services
    }
}

/// A policy as decisions hold it. Apart from the engine, only decisions hold this, so its reference
/// count shows when the last of them has ended.
#[derive(Debug)]
struct Active<P> {
    policy: Arc<P>,
    /// Whether decisions may begin. Its Acquire loads pair with the store in [`Engine::replace`].
    open: AtomicBool,
}

/// A running decision's hold on its policy. A reload that moves the counters waits for its end.
pub(crate) struct Entered<P>(Guard<Arc<Active<P>>>);

impl<P> Entered<P> {
    #[inline(always)]
    pub(crate) fn policy(&self) -> &P {
        &self.0.policy
    }
}

impl<P> Engine<P> {
    /// An engine that decides by `policy`.
    pub fn new(policy: Arc<P>, clock: Arc<ClusterClock>, warnings: Warnings) -> Self {
        let open = true.into();
        Self {
            active: ArcSwap::from_pointee(Active { policy, open }),
            earlier: Mutex::default(),
            services: Services {
                clock,
                warnings,
                owners: Owners::default(),
                waker: OnceLock::new(),
            },
            #[cfg(feature = "exact")]
            leases: Default::default(),
        }
    }

    /// The active policy, for uses other than a decision. Holding it does not delay a reload.
    pub fn policy(&self) -> Arc<P> {
        Arc::clone(&self.active.load().policy)
    }

    /// Runs one decision under one policy. The decision must pass its findings to
    /// [`Services::note`].
    #[inline(always)]
    pub(crate) fn decide<T>(&self, decide: impl FnOnce(&P) -> T) -> T {
        let entered = self.enter();
        let result = decide(entered.policy());
        drop(entered);
        self.note_request();
        result
    }

    /// Begins a decision.
    #[inline(always)]
    pub(crate) fn enter(&self) -> Entered<P> {
        let active = self.active.load();
        if !active.open.load(Ordering::Acquire) {
            self.wait_until_open(&active);
        }
        Entered(active)
    }

    /// Switches to `policy`. If there is a `handover`, it runs after the last decision under the
    /// old policy, and new decisions wait for it. A reload passes one if the counters move to a new
    /// table. If the old decisions do not end in time, it runs all the same.
    pub(super) fn replace(&self, policy: P, handover: Option<impl FnOnce()>) {
        let next = Arc::new(Active {
            policy: Arc::new(policy),
            open: AtomicBool::new(handover.is_none()),
        });
        let mut before = self.active.swap(Arc::clone(&next));
        let mut earlier = lock(&self.earlier);
        let Some(handover) = handover else {
            earlier.retain(is_in_use);
            earlier.push(Arc::downgrade(&before));
            return;
        };
        // The swap turned each running decision's guard into a counted reference, so `get_mut`
        // succeeds once the last of those decisions has ended.
        let ended = wait(SWITCH_PATIENCE, || {
            Arc::get_mut(&mut before).is_some() && !earlier.iter().any(is_in_use)
        });
        // Pairs with the release of the last reference, so that its decision's hits are seen.
        fence(Ordering::Acquire);
        earlier.clear();
        handover();
        next.open.store(true, Ordering::Release);
        if !ended {
            self.warnings.fail_open(Cause::ReloadRace, 1);
        }
    }

    /// Holds a new decision back during a handover. After a timeout the decision goes ahead.
    #[cold]
    fn wait_until_open(&self, active: &Active<P>) {
        if !wait(2 * SWITCH_PATIENCE, || active.open.load(Ordering::Acquire)) {
            self.warnings.fail_open(Cause::ReloadRace, 1);
        }
    }
}

fn is_in_use<P>(policy: &Weak<Active<P>>) -> bool {
    policy.strong_count() > 0
}

/// Returns whether `condition` became true within `timeout`.
fn wait(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    let mut yields = 0;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        if yields < YIELDS {
            yields += 1;
            std::thread::yield_now();
        } else {
            std::thread::sleep(SLEEP);
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_that_outlasts_a_reload_is_counted() {
        let clock = Arc::new(ClusterClock::from_wall_clock());
        let engine = Engine::new(Arc::new(1), clock, Warnings::silent());
        let races = || engine.warnings.tally.of_cause(Cause::ReloadRace);
        engine.decide(|_| engine.replace(2, Some(|| {})));
        assert_eq!(races(), 1);
        engine.replace(3, Some(|| {}));
        assert_eq!((races(), *engine.policy()), (1, 3), "no decision ran");
        engine.decide(|_| {
            engine.replace(4, None::<fn()>);
            engine.replace(5, Some(|| {}));
        });
        assert_eq!(races(), 2, "it also outlasts a reload that kept the table");
    }
}

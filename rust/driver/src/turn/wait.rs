//! Sleeps between turns, until the next poll of the table, a deadline of the node or new work.
//!
//! In a burst of hits the next poll is due too soon for tokio's timers, which count whole
//! milliseconds, so the thread blocks instead. It does not block while requests may be waiting for
//! a grant under an exact limit, because nothing could wake it.

use std::pin::pin;
use std::time::Duration;

use gabion_pipeline::idle::Plan;
use gabion_pipeline::wake::Sleep;
use gabion_pump::Counters;
use gabion_rule::Monotonic;

use super::Loop;
use crate::clock::monotonic_now;
use crate::discovery::Discovery;
use crate::limits::{BURST_PAUSE_MAX_NS, POLL_MIN_NS, TIMER_EARLY_NS};
use crate::socket::Binder;
use crate::state::Jobs;
use crate::wake::first_of;

impl<T: Counters, B: Binder> Loop<'_, T, B> {
    /// Sleeps until a deadline, socket readiness or a signal from another thread.
    pub(super) async fn wait(&mut self) {
        let mono = monotonic_now();
        let sleep = self.plan_sleep(mono);
        let burst_ns = sleep.poll_at.nanos_since(mono);
        if burst_ns < BURST_PAUSE_MAX_NS && !self.kept.exact.is_active(mono) {
            // Urgent updates are due sooner than tokio's timers can fire.
            std::thread::sleep(Duration::from_nanos(burst_ns));
            tokio::task::yield_now().await;
        } else {
            let pause = self.pause(sleep.until, mono);
            let waker = &self.shared.waker;
            if waker.traffic().allowance.watch(sleep.wakes_at) {
                waker.rouse();
            }
            self.wait_for_event(pause).await;
        }
        let mono = monotonic_now();
        if let Some(late_ns) = self.rest.end(self.shared.waker.traffic(), mono) {
            // The node takes a long gap between turns for a stall, and widens the bound that it
            // reports on excess hits. Only the time since a rest or a doze should have ended, by
            // its timer or by a request, counts as a stall.
            self.node.rested_until(mono - late_ns);
            if self.rest.is_doze() {
                self.node.dozed_until(mono);
            }
        } else if self.is_unhurried() {
            self.node.rested_until(mono);
        }
    }

    /// Chooses the end of the sleep, and begins a rest or a doze if requests are able to end one.
    ///
    /// The schedule polls at full speed until the pump has made one pass over the table (`passes`),
    /// and follows the node's rounds of urgent updates (`rounds`). `grants` has the timeouts of
    /// requests that wait under exact limits.
    fn plan_sleep(&mut self, mono: Monotonic) -> Sleep {
        let passes = self.pump.stats().scrub_passes;
        let rounds = self.node.stats().rounds;
        let now = self.now();
        let grants = &self.kept.exact.grants;
        let grants_deadline = grants.deadline(&self.node);
        let deadline = self
            .node
            .next_deadline()
            .into_iter()
            .chain(grants_deadline)
            .min();
        let sleep = self.schedule.sleep(mono, passes, rounds, deadline);
        // A request would have to end a rest by a system call, although nobody waits for its hits.
        let traffic = self.shared.waker.traffic();
        if self.is_unhurried() || !traffic.allowance.is_attached() {
            return sleep;
        }
        let plan = Plan {
            now: mono,
            longest_ns: self.pump.longest_rest_ns(&self.node, grants, now),
            doze_ns: grants.longest_doze_ns(&self.node),
            deadline,
        };
        self.rest.begin(traffic, sleep, plan)
    }

    /// The length of the timer for a sleep until `until`, or until an earlier attempt to bind or
    /// step of a survey. Except in a rest it is shortened, since tokio rounds timers up.
    fn pause(&self, until: Monotonic, mono: Monotonic) -> Duration {
        let mut due_at = until;
        // While gossip is held, for the state file or for lack of a cluster, no bind is attempted.
        if let Some(retry_at) = self.port.retry_at()
            && !self.holds_gossip()
        {
            due_at = due_at.min(retry_at);
        }
        if let Some(survey_at) = self.kept.commands.surveyor.deadline() {
            due_at = due_at.min(survey_at);
        }
        // An early timer would cost a resting driver a second wake-up.
        let early_ns = if self.rest.is_resting() {
            0
        } else {
            TIMER_EARLY_NS
        };
        let pause_ns = due_at.nanos_since(mono).saturating_sub(early_ns);
        // At least 0.1 ms, which tokio rounds up to its next tick, so the loop never spins.
        Duration::from_nanos(pause_ns.max(POLL_MIN_NS - TIMER_EARLY_NS))
    }

    /// Waits for the timer or for any new work. Requests and readers of the status end the sleep
    /// through `roused`.
    async fn wait_for_event(&mut self, pause: Duration) {
        let held = self.holds_gossip();
        let Discovery {
            peers, has_ended, ..
        } = &mut self.kept.discovery;
        let full = !self.outgoing.is_empty();
        let port = &self.port;
        let stopped = &mut self.stopped;
        let is_listening = self.kept.reloads.is_listening();
        let reload = async { _ = self.kept.reloads.arrival().await };
        let commands = &mut self.kept.commands;
        let stop = async { stopped.changed().await.unwrap_or(()) };
        let discovered = async {
            let _ = peers.changed().await;
            // `changed` marks the set as seen, but the next turn has yet to take it.
            peers.mark_changed();
        };
        // Polling whenever the timer fires saves a second wake-up if it fires early.
        let poll = async {
            let timer = pin!(tokio::time::sleep(pause));
            let roused = pin!(self.shared.waker.roused());
            first_of([(true, roused), (true, timer)]).await;
            self.schedule.wake();
        };
        // Each flag says whether its event is awaited. A turn takes no peer set while gossip is
        // held, so a new set must not end the sleep then. `Jobs` come from the state file's thread.
        first_of([
            (true, pin!(stop)),
            (!*has_ended && !held, pin!(discovered)),
            (is_listening, pin!(reload)),
            (true, pin!(commands.wait())),
            (true, pin!(self.kept.exact.wait())),
            (true, pin!(Jobs::wait(self.state.as_mut()))),
            (true, pin!(poll)),
            (true, pin!(port.readable())),
            (full, pin!(port.writable())),
        ])
        .await;
    }
}

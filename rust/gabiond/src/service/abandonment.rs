//! Warns when an HTTP caller gives up while its call waits in a queue or for a delay.
//!
//! An HTTP call need not state its timeout. Most callers admit their request after a timeout, so
//! one that gabiond does not know, and that is shorter than the queue's, switches the limit off.
//! The HTTP server drops the future of a call whose caller has left, and a guard in that future
//! notices the drop.

use std::time::{Duration, Instant};

use gabion_driver::monotonic_now;
use gabion_rule::RuleTable;
use gabion_support::throttle::Throttle;

/// Shorter waits are not reported. Such a call was more likely waiting for the member that owns an
/// exact key than in a queue.
const WAIT_MIN: Duration = Duration::from_millis(100);

/// Logs a warning if it is dropped with its call. It holds the start of the wait, or `None` if no
/// rule has a queue or a delay, or the call was answered.
pub(crate) struct Abandonment(Option<Instant>);

impl Abandonment {
    pub(crate) fn watch(rules: &RuleTable) -> Self {
        let may_wait_long = rules.any_queues() || rules.any_delays();
        Abandonment(may_wait_long.then(Instant::now))
    }

    /// The call has its answer.
    pub(crate) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for Abandonment {
    fn drop(&mut self) {
        static THROTTLE: Throttle = Throttle::new();
        let Some(waited) = self.0.map(|since| since.elapsed()) else {
            return;
        };
        if waited >= WAIT_MIN && THROTTLE.pass(monotonic_now()) {
            tracing::warn!(
                event = "queue_abandoned",
                waited_ms = waited.as_millis(),
                "a caller gave up while it waited in a queue or for a delay; if it then admits its \
                 request, the limit does not hold, so send its timeout in the header \
                 Gabion-Timeout-Ms, or raise the timeout above that wait"
            );
        }
    }
}

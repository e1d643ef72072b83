//! Reports HTTP callers that give up while their call waits in a queue.
//!
//! Such a call has no deadline that gabiond could keep. Most callers admit their request after a
//! timeout, so one that is shorter than the queue's switches the limit off.

use std::time::{Duration, Instant};

use gabion::driver::monotonic_ns;
use gabion::runtime::Throttle;

use crate::engine::Engine;

/// A shorter wait is more likely for an owner than in a queue.
const WAIT_MIN: Duration = Duration::from_millis(100);

/// Logs a warning if it is dropped with its call.
pub(crate) struct Abandonment(Option<Instant>);

impl Abandonment {
    pub(crate) fn watch(engine: &Engine) -> Self {
        let has_queues = engine.policy().rules().any_queues();
        Abandonment(has_queues.then(Instant::now))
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
        if waited >= WAIT_MIN && THROTTLE.pass(monotonic_ns()) {
            tracing::warn!(
                event = "queue_abandoned",
                waited_ms = waited.as_millis(),
                "a caller gave up while it waited in a queue; if it then admits its request, the \
                 limit does not hold, so raise its timeout above the queue's"
            );
        }
    }
}

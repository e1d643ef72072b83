//! Lets a leader stop only once its workers have used the grants that it has passed on.
//!
//! An owner takes a grant back when the leader's channel closes. Unless the owner has learnt of the
//! request's slot or hits by then, it grants the same quota again. spec: slt-14
//!
//! So a leader that stops closes the [`Gate`]: it passes on no more rulings, and waits up to 250 ms
//! for its workers to decide the requests that have theirs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// Counts the requests that have their rulings but are not decided yet.
///
/// All accesses are SeqCst: [`Gate::pass`] and [`Gate::close`] each write one field and then read
/// the other, so at least one of them sees the other's write. A request is thus either refused or
/// waited for.
#[derive(Default)]
pub(crate) struct Gate {
    is_closed: AtomicBool,
    undecided: AtomicUsize,
}

/// A request that has its rulings, until its worker has reported the decision.
pub(super) struct Undecided(Arc<Gate>);

impl Drop for Undecided {
    fn drop(&mut self) {
        self.0.undecided.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Gate {
    /// `None` if the request must be left to the next leader.
    pub(super) fn pass(self: &Arc<Self>) -> Option<Undecided> {
        self.undecided.fetch_add(1, Ordering::SeqCst);
        let request = Undecided(Arc::clone(self));
        // Returning drops `request`, which takes the count back.
        if self.is_closed.load(Ordering::SeqCst) {
            return None;
        }
        Some(request)
    }

    /// Passes no more requests, and waits for those that have passed.
    pub(crate) fn close(&self, patience: Duration) {
        self.is_closed.store(true, Ordering::SeqCst);
        let deadline = Instant::now() + patience;
        while self.undecided.load(Ordering::SeqCst) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_testkit::wait::wait_for;

    use super::*;

    #[test]
    fn closing_refuses_requests_and_waits_for_those_that_have_passed() {
        let gate = Arc::new(Gate::default());
        let request = gate.pass();
        std::thread::scope(|scope| {
            let closing = scope.spawn(|| gate.close(Duration::from_secs(600)));
            wait_for("the gate", || gate.pass().is_none());
            assert!(!closing.is_finished());
            drop(request);
        });
    }
}

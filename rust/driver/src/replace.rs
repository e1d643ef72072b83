//! Gives a running driver new rules and a new table, for a reload.
//!
//! The thread, the socket and the member's identity stay. The node and the pump are rebuilt in a
//! higher session. Peers get no leave message, and see only a short silence.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{mpsc, Arc};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use gabion_discovery::PeerDiscovery;
use gabion_node::{LimiterSpec, Node, Progress};
use gabion_table::SubSpec;
use gabion_wire::KeyRing;

/// The configuration that a driver resumes with.
pub struct Next<T> {
    /// The counters.
    pub table: Arc<T>,
    /// In the order of the table's rules.
    pub rules: Vec<SubSpec>,
    /// In the order of the table's rules.
    pub limiters: Vec<LimiterSpec>,
    /// As in [`crate::DriverConfig`].
    pub rule_names: Vec<String>,
    /// Signing keys. With `None`, frames are neither signed nor verified.
    pub keys: Option<KeyRing>,
    /// The node's tunables.
    pub node_tunables: gabion_node::Tunables,
    /// As in [`crate::DriverConfig`].
    pub members_hint: u32,
    /// The source of peer addresses; `None` keeps the current one.
    pub discovery: Option<Box<dyn PeerDiscovery>>,
}

/// Moves a driver to another table in two steps, pause and resume, so that it does not write to the
/// old table while the counts are copied.
pub struct Replacer<T> {
    pub(crate) pause: Arc<AtomicBool>,
    pub(crate) paused: mpsc::Receiver<()>,
    pub(crate) next: mpsc::Sender<Option<Box<Next<T>>>>,
    restored: Arc<Restored>,
}

/// What the driver's current node has taken over from the previous one, a state file and peers.
#[derive(Default)]
struct Restored {
    /// Calls of [`Replacer::resume`].
    resumes: AtomicU64,
    /// Exceeds `resumes` once the current node has finished restoring: it is then `resumes + 1`.
    done: AtomicU64,
    retained: ArcSwap<BTreeSet<u64>>,
}

impl<T> Replacer<T> {
    /// Makes the driver send pending counts and stop using the table. Waits at most `patience`, and
    /// returns whether it has paused. Even after false, follow it with [`Replacer::resume`].
    pub fn pause(&self, patience: Duration) -> bool {
        // Discard late answers to an earlier pause.
        while self.paused.try_recv().is_ok() {}
        // Relaxed: the driver's writes to the table are atomic, and the answer orders the rest.
        self.pause.store(true, Ordering::Relaxed);
        self.paused.recv_timeout(patience).is_ok()
    }

    /// Resumes the driver, with `next` or with its previous configuration.
    pub fn resume(&self, next: Option<Next<T>>) {
        // Relaxed: only this thread reads it.
        self.restored.resumes.fetch_add(1, Ordering::Relaxed);
        // Fails only if the driver has ended.
        let _ = self.next.send(next.map(Box::new));
    }

    /// Waits until the table has the counts that were saved or that peers offer, but at most for
    /// `patience`. Returns whether it has. Peers that have not answered yet are not waited for.
    pub fn wait_until_restored(&self, patience: Duration) -> bool {
        let (resumes, started) = (
            self.restored.resumes.load(Ordering::Relaxed),
            Instant::now(),
        );
        // Acquire: pairs with `ReloadReceiver::observe`.
        while self.restored.done.load(Ordering::Acquire) <= resumes {
            if started.elapsed() >= patience {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// The wire names of the limiters whose counts the driver keeps although the table lacks them.
    pub fn retained_limiters(&self) -> Arc<BTreeSet<u64>> {
        self.restored.retained.load_full()
    }
}

/// The driver's end of a [`Replacer`].
pub(crate) struct ReloadReceiver<T> {
    pub(crate) pause: Arc<AtomicBool>,
    pub(crate) paused: mpsc::Sender<()>,
    pub(crate) next: mpsc::Receiver<Option<Box<Next<T>>>>,
    restored: Arc<Restored>,
    resumed: Cell<u64>,
    /// [`Node::orders_head`] when the retained limiters were last listed.
    listed_at: Cell<Option<u64>>,
}

/// How a pause ended.
pub(crate) enum Resume<T> {
    With(Box<Next<T>>),
    Unchanged,
    Stop,
}

/// The interval at which either side polls while it waits for the other.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl<T> ReloadReceiver<T> {
    /// Reports the node's state to the [`Replacer`], after a turn that left nothing to do.
    pub(crate) fn observe(&self, node: &Node, has_waiting_keys: bool) {
        if node.is_restoring() {
            return;
        }
        let head = Some(node.orders_head());
        if self.listed_at.replace(head) != head {
            let retained = node.retained_limiters().collect();
            self.restored.retained.store(Arc::new(retained));
        }
        let (done, resumed) = (&self.restored.done, self.resumed.get());
        let is_pending = || has_waiting_keys || node.progress() == Progress::Transferring;
        if done.load(Ordering::Relaxed) <= resumed && !is_pending() {
            done.store(resumed + 1, Ordering::Release);
        }
    }

    /// Acknowledges the pause, and blocks until a resume or shutdown.
    pub(crate) fn wait_for_resume(&self, stopped: impl Fn() -> bool) -> Resume<T> {
        // Cleared before the answer: once answered, the caller may resume and pause again at once.
        self.pause.store(false, Ordering::Relaxed);
        let _ = self.paused.send(()); // the caller may have stopped waiting, but still resumes
        self.resumed.set(self.resumed.get() + 1);
        self.listed_at.set(None);
        loop {
            match self.next.recv_timeout(POLL_INTERVAL) {
                Ok(Some(next)) => break Resume::With(next),
                Ok(None) | Err(mpsc::RecvTimeoutError::Disconnected) => break Resume::Unchanged,
                Err(mpsc::RecvTimeoutError::Timeout) if stopped() => break Resume::Stop,
                Err(mpsc::RecvTimeoutError::Timeout) => {}
            }
        }
    }
}

/// Creates both ends.
pub(crate) fn pair<T>() -> (Replacer<T>, ReloadReceiver<T>) {
    let pause = Arc::new(AtomicBool::new(false));
    let (paused, answers) = mpsc::channel();
    let (next, nexts) = mpsc::channel();
    let replacer = Replacer {
        pause: Arc::clone(&pause),
        paused: answers,
        next,
        restored: Arc::default(),
    };
    let replaced = ReloadReceiver {
        pause,
        paused,
        next: nexts,
        restored: Arc::clone(&replacer.restored),
        resumed: Cell::new(0),
        listed_at: Cell::new(None),
    };
    (replacer, replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_requested_before_the_driver_wakes_is_not_lost() {
        let (replacer, driver) = pair::<()>();
        replacer.pause(Duration::ZERO);
        // `stopped` runs during the pause, which fixes the order of events.
        let resume = driver.wait_for_resume(|| {
            replacer.resume(None);
            replacer.pause(Duration::ZERO);
            false
        });
        assert!(matches!(resume, Resume::Unchanged));
        assert!(driver.pause.load(Ordering::Relaxed));
    }
}

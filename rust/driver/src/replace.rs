//! Other rules and another table for a running driver.
//!
//! I own what is said between whoever reloads a configuration and the gossip thread. I promise that
//! the thread, the socket, discovery and the identity of this member stay: only the node and the
//! pump are made anew, under a higher session, over what is given. Nothing is said to the peers;
//! for them it is as if the link had been silent for a moment.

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

/// What a driver goes on with.
pub struct Next<T> {
    /// The counters.
    pub table: Arc<T>,
    /// In the order of the table's rules.
    pub rules: Vec<SubSpec>,
    /// In the order of the table's rules.
    pub limiters: Vec<LimiterSpec>,
    /// As in [`crate::DriverConfig`].
    pub rule_names: Vec<String>,
    /// Keys; `None`: frames are neither signed nor required to be.
    pub keys: Option<KeyRing>,
    /// The node's tunables.
    pub node_tunables: gabion_node::Tunables,
    /// As in [`crate::DriverConfig`].
    pub members_hint: u32,
    /// Who the peers are; `None`: discovery goes on as it is.
    pub discovery: Option<Box<dyn PeerDiscovery>>,
}

/// Takes a driver from one table to another, in two steps, so that nobody writes to the old one
/// while its counts are carried.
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
    asked: AtomicU64,
    /// One more than those after which the table has received all counts.
    done: AtomicU64,
    retained: ArcSwap<BTreeSet<u64>>,
}

impl<T> Replacer<T> {
    /// Sends what is due and lets go of the table. Waits at most `patience`; returns whether the
    /// driver rests. To be followed by [`Replacer::resume`] in any case.
    pub fn pause(&self, patience: Duration) -> bool {
        // Answers of an earlier pause that came too late.
        while self.paused.try_recv().is_ok() {}
        // Relaxed: what the driver wrote to the table is atomic, and the answer orders the rest.
        self.pause.store(true, Ordering::Relaxed);
        self.paused.recv_timeout(patience).is_ok()
    }

    /// Goes on, with something else or as before.
    pub fn resume(&self, next: Option<Next<T>>) {
        // Relaxed: only this thread reads it.
        self.restored.asked.fetch_add(1, Ordering::Relaxed);
        // Gone: the driver has ended, and needs nothing.
        let _ = self.next.send(next.map(Box::new));
    }

    /// Waits until the table has the counts that were saved or that peers offer, but at most for
    /// `patience`. Returns whether it has.
    pub fn wait_until_restored(&self, patience: Duration) -> bool {
        let (asked, started) = (self.restored.asked.load(Ordering::Relaxed), Instant::now());
        // Acquire: pairs with `Replaced::observe`.
        while self.restored.done.load(Ordering::Acquire) <= asked {
            if started.elapsed() >= patience {
                return false;
            }
            std::thread::sleep(LOOK_EVERY);
        }
        true
    }

    /// The wire names of the limiters whose counts the driver keeps although the table lacks them.
    pub fn retained_limiters(&self) -> Arc<BTreeSet<u64>> {
        self.restored.retained.load_full()
    }
}

/// The driver's end of it.
pub(crate) struct Replaced<T> {
    pub(crate) pause: Arc<AtomicBool>,
    pub(crate) paused: mpsc::Sender<()>,
    pub(crate) next: mpsc::Receiver<Option<Box<Next<T>>>>,
    restored: Arc<Restored>,
    resumed: Cell<u64>,
    /// [`Node::orders_head`] when the retained limiters were last listed.
    listed_at: Cell<Option<u64>>,
}

/// What a pause ended with.
pub(crate) enum Rest<T> {
    /// Go on with this.
    With(Box<Next<T>>),
    /// Go on as before.
    AsBefore,
    /// End.
    Stop,
}

/// How often a resting driver looks whether it has to end.
const LOOK_EVERY: Duration = Duration::from_millis(5);

impl<T> Replaced<T> {
    /// Reports the node's state to the [`Replacer`], after a turn that left nothing to do.
    pub(crate) fn observe(&self, node: &Node) {
        if node.is_restoring() {
            return;
        }
        let head = Some(node.orders_head());
        if self.listed_at.replace(head) != head {
            let retained = node.retained_limiters().collect();
            self.restored.retained.store(Arc::new(retained));
        }
        let (done, resumed) = (&self.restored.done, self.resumed.get());
        if done.load(Ordering::Relaxed) <= resumed && node.progress() != Progress::Transferring {
            done.store(resumed + 1, Ordering::Release);
        }
    }

    /// Rests until there is something to go on with.
    pub(crate) fn rest(&self, stopped: impl Fn() -> bool) -> Rest<T> {
        // Cleared before the answer: once answered, the caller may resume and pause again at once.
        self.pause.store(false, Ordering::Relaxed);
        let _ = self.paused.send(()); // nobody waits any more: the answer comes all the same
        self.resumed.set(self.resumed.get() + 1);
        self.listed_at.set(None);
        loop {
            match self.next.recv_timeout(LOOK_EVERY) {
                Ok(Some(next)) => break Rest::With(next),
                Ok(None) | Err(mpsc::RecvTimeoutError::Disconnected) => break Rest::AsBefore,
                Err(mpsc::RecvTimeoutError::Timeout) if stopped() => break Rest::Stop,
                Err(mpsc::RecvTimeoutError::Timeout) => {}
            }
        }
    }
}

/// Both ends.
pub(crate) fn pair<T>() -> (Replacer<T>, Replaced<T>) {
    let pause = Arc::new(AtomicBool::new(false));
    let (paused, answers) = mpsc::channel();
    let (next, nexts) = mpsc::channel();
    let replacer = Replacer {
        pause: Arc::clone(&pause),
        paused: answers,
        next,
        restored: Arc::default(),
    };
    let replaced = Replaced {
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
        // `stopped` runs while the driver rests, which fixes the order of events.
        let rest = driver.rest(|| {
            replacer.resume(None);
            replacer.pause(Duration::ZERO);
            false
        });
        assert!(matches!(rest, Rest::AsBefore));
        assert!(driver.pause.load(Ordering::Relaxed));
    }
}

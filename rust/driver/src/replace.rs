//! Gives the running driver new rules and a new counter table, for a reload.
//!
//! The thread, the socket and the gossip state all stay, so peers see no restart. The caller copies
//! the counts to the new table itself: between `pause` and `resume`, which stops gossip meanwhile,
//! or between `switch` and `end_copy`, while gossip goes on.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use gabion_discovery::PeerDiscovery;
use gabion_node::{LimiterSpec, Node, Progress};
use gabion_table::SubSpec;
use gabion_wire::KeyRing;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// The configuration that a driver resumes with.
pub struct Next<T> {
    /// The new counter table.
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

/// Moves a driver to another table: with `pause` and `resume`, so that it does not write to the old
/// table while the counts are copied, or with `switch`, without a pause.
pub struct Replacer<T> {
    requests: UnboundedSender<Request<T>>,
    restored: Arc<Restored>,
}

/// What a [`Replacer`] wants from the loop, in order.
pub(crate) enum Request<T> {
    /// Leave the table alone until the next request, and answer now.
    Pause(mpsc::Sender<()>),
    /// End the pause, with a new configuration or the previous one.
    Resume(Option<Box<Next<T>>>),
    /// Move to a new table without a pause; see [`Replacer::switch`].
    Switch(Box<Next<T>>, Switch),
    /// The new table has copied all rows of the old one.
    EndCopy,
}

/// The caller's function that makes requests use the new table.
type Step = Box<dyn FnOnce() + Send>;

/// The moment at which decisions move to another table.
///
/// The loop normally runs the step between two turns, so that it does not work on one table while
/// requests are charged to the other. If the loop is late, the caller runs the step, and the loop
/// stays on the old table until it takes this request.
pub(crate) struct Switch {
    /// Shared with the caller; `None` once either thread has taken it.
    step: Arc<Mutex<Option<Step>>>,
    /// Receives how long the loop took.
    pub(crate) done: mpsc::Sender<Duration>,
}

/// Runs the step, unless the other thread has taken it. The lock is held while the step runs, so
/// the step is complete when this returns in either thread.
fn run_once(step: &Mutex<Option<Step>>) {
    let mut step = step.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(step) = step.take() {
        step();
    }
}

impl Switch {
    pub(crate) fn run(&self) {
        run_once(&self.step);
    }

    /// Whether the step has run, or is running in the caller's thread.
    pub(crate) fn has_run(&self) -> bool {
        self.step.try_lock().map_or(true, |step| step.is_none())
    }
}

/// The loop's reports to the `Replacer`.
#[derive(Default)]
struct Restored {
    /// The configurations that the driver has been given, after its first.
    reloads: AtomicU64,
    /// The number of configurations, counting the first, for which the table has got the node's
    /// counts. So the latest configuration is complete when this equals `reloads + 1`.
    done: AtomicU64,
    /// See `Replacer::retained_limiters`.
    retained: ArcSwap<BTreeSet<u64>>,
}

impl<T> Replacer<T> {
    /// Makes the driver send pending counts and stop using the table. Waits at most `patience`, and
    /// returns whether it has paused. Even after false, follow it with [`Replacer::resume`].
    pub fn pause(&self, patience: Duration) -> bool {
        let (paused, answer) = mpsc::channel();
        self.send(Request::Pause(paused));
        answer.recv_timeout(patience).is_ok()
    }

    /// Resumes the driver, with `next` or with its previous configuration.
    pub fn resume(&self, next: Option<Next<T>>) {
        self.send(Request::Resume(next.map(Box::new)));
    }

    fn send(&self, request: Request<T>) {
        let is_reload = matches!(request, Request::Resume(Some(_)) | Request::Switch(..));
        // Relaxed: only this thread reads it.
        self.restored
            .reloads
            .fetch_add(is_reload.into(), Ordering::Relaxed);
        // Fails only if the driver has ended.
        let _ = self.requests.send(request);
    }

    /// Waits until the table has the counts that were saved or that peers offer, but at most for
    /// `patience`. Returns whether it has. Peers that have not answered yet are not waited for.
    pub fn wait_until_restored(&self, patience: Duration) -> bool {
        let reloads = self.restored.reloads.load(Ordering::Relaxed);
        let started = Instant::now();
        // Acquire: pairs with `ReloadReceiver::observe`.
        while self.restored.done.load(Ordering::Acquire) <= reloads {
            if started.elapsed() >= patience {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }

    /// The limiters (sets of counters) of removed rules, by their ids in gossip. The driver keeps
    /// their counts for a while, in case the rules return.
    pub fn retained_limiters(&self) -> Arc<BTreeSet<u64>> {
        self.restored.retained.load_full()
    }

    /// Has the driver run `step`, which moves decisions to the table of `next`, and go on with that
    /// table. Returns how long the driver took. If it does not answer within `patience`, the caller
    /// runs `step`, and the driver follows when it can.
    ///
    /// Follow it with [`Self::end_copy`] once the table has copied its predecessor's rows.
    /// spec: rel-4
    pub fn switch(&self, next: Next<T>, step: Step, patience: Duration) -> Option<Duration> {
        let (done, answer) = mpsc::channel();
        let step = Arc::new(Mutex::new(Some(step)));
        let switch = Switch {
            step: Arc::clone(&step),
            done,
        };
        self.send(Request::Switch(Box::new(next), switch));
        let took = answer.recv_timeout(patience).ok();
        run_once(&step);
        took
    }

    /// Says that the table has all its rows.
    pub fn end_copy(&self) {
        self.send(Request::EndCopy);
    }
}

/// The driver's end of a [`Replacer`].
pub(crate) struct ReloadReceiver<T> {
    requests: UnboundedReceiver<Request<T>>,
    /// A request that has been received, but not taken.
    next: Option<Request<T>>,
    restored: Arc<Restored>,
    /// The configurations that the loop has adopted after its first. It can trail
    /// `Restored::reloads`, which counts those that were sent.
    reloads: u64,
    /// [`Node::control_head`] when the retained limiters were last listed. That is the position of
    /// the latest entry in the node's replicated log of resets, flags and removed rules. Peers
    /// report removed rules through that log, so the list is renewed when the position moves.
    listed_at: Option<u64>,
}

/// The interval at which a caller polls while it waits for the driver.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl<T> ReloadReceiver<T> {
    /// Takes the next request. If `wait` returns true for it, the request stays first in the queue.
    /// The loop uses that to hold back a switch until it has read all rows of the previous reload.
    pub(crate) fn take(&mut self, wait: impl FnOnce(&Request<T>) -> bool) -> Option<Request<T>> {
        self.next = self.next.take().or_else(|| self.requests.try_recv().ok());
        self.next.take_if(|request| !wait(request))
    }

    /// Resolves when a new request arrives, with false if none can.
    pub(crate) async fn arrival(&mut self) -> bool {
        if self.next.is_none() {
            self.next = self.requests.recv().await;
        }
        self.next.is_some()
    }

    /// Whether [`ReloadReceiver::arrival`] is worth waiting for between turns. With a request held
    /// back or the channel closed, it would resolve at once, and the loop would spin.
    pub(crate) fn is_listening(&self) -> bool {
        self.next.is_none() && !self.requests.is_closed()
    }

    /// Notes that the node has another configuration.
    pub(crate) fn count_reload(&mut self, node: &Node) {
        self.reloads += 1;
        self.list_retained(node);
    }

    fn list_retained(&mut self, node: &Node) {
        self.listed_at = Some(node.control_head());
        let retained = node.retained_limiters().collect();
        self.restored.retained.store(Arc::new(retained));
    }

    /// Reports the node's state to the [`Replacer`], after a turn that left nothing to do.
    ///
    /// The table is complete once no state file is being read and no peer is sending its counts.
    /// The rows of token buckets are computed from those counts afterwards, so none may still be
    /// waiting either (`has_waiting_keys`).
    pub(crate) fn observe(&mut self, node: &Node, has_waiting_keys: bool) {
        if node.is_restoring() {
            return;
        }
        if self.listed_at != Some(node.control_head()) {
            self.list_retained(node);
        }
        let done = &self.restored.done;
        // The first condition means that this configuration has been reported already.
        if done.load(Ordering::Relaxed) > self.reloads || has_waiting_keys {
            return;
        }
        if node.progress() != Progress::Transferring {
            done.store(self.reloads + 1, Ordering::Release);
        }
    }
}

/// Creates both ends.
pub(crate) fn pair<T>() -> (Replacer<T>, ReloadReceiver<T>) {
    let (sender, requests) = unbounded_channel();
    let replacer = Replacer {
        requests: sender,
        restored: Arc::default(),
    };
    let receiver = ReloadReceiver {
        requests,
        next: None,
        restored: Arc::clone(&replacer.restored),
        reloads: 0,
        listed_at: None,
    };
    (replacer, receiver)
}

//! Gives each thread its own [`Worker`], so that a typical decision writes no memory that other
//! threads use, apart from its counters.
//!
//! Each [`WorkerCell`] caches the active policy. A reload therefore closes all cells, which waits
//! for their running decisions, and opens them again with the new policy. If a thread finds its
//! cell closed, or busy with another thread, it allocates a spare worker instead of waiting.

use std::cell::Cell;
use std::hint::cold_path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use gabion_rule::{ClusterTime, RuleIdx};
use try_lock::{Locked, TryLock};

use super::clock::Stopwatch;
use super::policy::{Policy, WORKERS};
use crate::runtime::{Engine, Entered, Services};
use gabion_pipeline::stats::{Counter, RuleStats, Tally};
use gabion_pipeline::{Batch, Finding};

thread_local! {
    /// The thread's number, which is 0 until its first check. The constant initializer makes
    /// reading it a plain load.
    static THREAD: Cell<usize> = const { Cell::new(0) };
}

/// Gives this thread the next number, so that consecutive threads take different cells.
#[cold]
fn number_thread() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(1);
    THREAD.set(THREADS.fetch_add(1, Relaxed));
    THREAD.get()
}

pub(super) struct Workers<P>(Arc<[WorkerCell<P>; WORKERS]>);

/// The place of one worker, on cache lines of its own. A thread picks a cell by the thread's
/// number, and locks the cell for one [`Turn`].
#[repr(align(128))]
struct WorkerCell<P> {
    /// `None` while it is closed. Unlike a mutex, this lock is released by a plain store.
    open: TryLock<Option<Active<P>>>,
    requests: Verdicts,
}

/// The requests that were decided in one cell.
#[derive(Default)]
struct Verdicts {
    allowed: Requests,
    denied: Requests,
}

/// An open cell: the active policy, and the worker that decides under it.
struct Active<P> {
    policy: Arc<P>,
    /// Allocated by the first decision, since most cells never have a thread.
    worker: Option<Box<Worker>>,
}

/// A count of requests. Only the holder of the cell adds to it, which needs no atomic addition. Any
/// thread can flush it, by raising `passed_on` to `counted`.
#[derive(Default)]
struct Requests {
    counted: AtomicU64,
    /// How much of `counted` has been added to the [`Tally`].
    passed_on: AtomicU64,
}

impl Requests {
    #[inline(always)]
    fn count(&self) {
        self.counted.store(self.counted.load(Relaxed) + 1, Relaxed);
    }

    /// The requests since the last call. If two threads flush at once, `fetch_max` lets only one of
    /// them take each request.
    fn take(&self) -> u64 {
        let counted = self.counted.load(Relaxed);
        counted.saturating_sub(self.passed_on.fetch_max(counted, Relaxed))
    }
}

/// The buffers and statistics with which one thread decides. A worker is not itself a thread.
#[derive(Default)]
pub(super) struct Worker {
    pub(super) batch: Batch,
    pub(super) stats: OwnStats,
    /// Gives the time with few reads of the system clock.
    pub(super) stopwatch: Stopwatch,
}

impl Worker {
    #[cold]
    fn new(policy: &Policy, index: usize) -> Box<Worker> {
        let mut worker = Box::<Worker>::default();
        // The batch may cache the start of each key's hash, because a worker lasts for only one
        // policy.
        worker.batch.cache_key_states();
        worker.stats = OwnStats(policy.stats_of_worker(index));
        worker
    }
}

/// A worker's part of each rule's statistics, by the rule's index. It is empty for a spare worker
/// and under a large policy, and the worker then adds to the shared statistics.
#[derive(Default)]
pub(super) struct OwnStats(Box<[Arc<RuleStats>]>);

impl OwnStats {
    #[inline(always)]
    pub(super) fn add(&self, policy: &Policy, rule: RuleIdx, counter: Counter, n: u64) {
        match self.0.get(usize::from(rule)) {
            Some(stats) => stats.add_unshared(counter, n),
            None => {
                cold_path();
                policy.shared_stats(rule).add(counter, n);
            }
        }
    }

    /// Counts a finding, which is one rule's verdict, for a request that [`Batch::run`] has
    /// admitted.
    #[inline(always)]
    pub(super) fn count_admitted(&self, policy: &Policy, finding: Finding<'_>, now: ClusterTime) {
        let rule = finding.check.rule;
        let Some(stats) = self.0.get(usize::from(rule)) else {
            cold_path();
            let stats = policy.shared_stats(rule);
            finding.count_admitted(|counter, n| stats.add(counter, n));
            return stats.note_match(now);
        };
        finding.count_admitted(|counter, n| stats.add_unshared(counter, n));
        note_match(stats, policy, rule, now);
    }

    pub(super) fn note_match(&self, policy: &Policy, rule: RuleIdx, now: ClusterTime) {
        match self.0.get(usize::from(rule)) {
            Some(stats) => note_match(stats, policy, rule, now),
            None => policy.shared_stats(rule).note_match(now),
        }
    }
}

/// Records when a rule last matched. The time is kept in whole seconds, so a worker writes to the
/// shared statistics only once in a second.
#[inline(always)]
fn note_match(of_worker: &RuleStats, policy: &Policy, rule: RuleIdx, now: ClusterTime) {
    if of_worker.last_match_s() != Some(now.as_secs()) {
        cold_path();
        of_worker.note_match(now);
        policy.shared_stats(rule).note_match(now);
    }
}

/// A worker for one decision, outside the cells. `entered` registers the decision with the engine,
/// so that a reload can wait for its end. A spare is boxed because it is large: on the stack, every
/// decision would have to probe its pages.
struct Spare<P> {
    entered: Entered<P>,
    worker: Worker,
}

impl<P> Spare<P> {
    #[cold]
    #[inline(never)]
    fn new(engine: &Engine<P>) -> Box<Self> {
        Box::new(Spare {
            entered: engine.enter(),
            worker: Worker::default(),
        })
    }
}

/// A thread's use of a worker. The policy does not change during it.
pub(crate) struct Turn<'t> {
    pub(super) services: &'t Services,
    pub(crate) policy: &'t Policy,
    pub(super) worker: &'t mut Worker,
    /// The counts of the worker's cell; `None` for a spare worker.
    cell: Option<&'t Verdicts>,
}

impl Turn<'_> {
    /// Counts a request. A cell's count reaches the tally with the next [`Workers::flush`]. A spare
    /// worker has no cell, and adds to the tally at once.
    #[inline(always)]
    pub(super) fn count_request(&self, is_allowed: bool) {
        match self.cell {
            Some(cell) if is_allowed => cell.allowed.count(),
            Some(cell) => cell.denied.count(),
            None => {
                cold_path();
                self.services.warnings.tally.requests(!is_allowed).add(1);
            }
        }
    }
}

impl<P: AsRef<Policy> + Send + Sync> Workers<P> {
    /// Creates the cells, all closed until `set` gives them a policy.
    pub(super) fn closed() -> Self {
        Workers(Arc::new(std::array::from_fn(|_| WorkerCell {
            open: TryLock::new(None),
            requests: Verdicts::default(),
        })))
    }

    /// Runs one decision. It never waits for a cell. A spare worker can wait briefly, while a
    /// reload moves the counters to a new table.
    #[inline(always)]
    pub(super) fn with<T>(
        &self,
        engine: &Engine<P>,
        decide: impl FnOnce(&mut Turn<'_>, &P) -> T,
    ) -> T {
        let index = match THREAD.get() {
            0 => number_thread() % WORKERS,
            number => number % WORKERS,
        };
        let cell = &self.0[index];
        // A closed cell is unlocked again at once, so that a reload need not wait for this
        // decision.
        let mut locked = cell.open.try_lock().filter(|open| open.is_some());
        let mut spare = None;
        let (policy, worker, cell) = match locked.as_deref_mut() {
            Some(Some(Active { policy, worker })) => {
                let policy: &P = policy;
                let worker = worker.get_or_insert_with(|| Worker::new(policy.as_ref(), index));
                (policy, &mut **worker, Some(&cell.requests))
            }
            _ => {
                let spare = &mut **spare.insert(Spare::new(engine));
                (spare.entered.policy(), &mut spare.worker, None)
            }
        };
        let mut turn = Turn {
            services: engine,
            policy: policy.as_ref(),
            worker,
            cell,
        };
        let decided = decide(&mut turn, policy);
        // The explicit test saves the common case a call to the drop code of `None`.
        if let Some(spare) = spare {
            cold_path();
            drop(spare);
        }
        decided
    }

    /// Adds the requests that the workers have counted to the tally.
    pub(super) fn flush(&self, tally: &Tally) {
        for cell in &*self.0 {
            tally.allowed.add(cell.requests.allowed.take());
            tally.denied.add(cell.requests.denied.take());
        }
    }

    /// A function that does as `flush` does, and does not keep the workers alive.
    pub(super) fn flusher(&self) -> impl Fn(&Tally) + Send + use<P> {
        let cells = Arc::downgrade(&self.0);
        move |tally| {
            if let Some(cells) = cells.upgrade() {
                Workers(cells).flush(tally);
            }
        }
    }

    /// Opens the cells for `policy`, or closes them. When this returns, no worker in a cell decides
    /// under the previous policy.
    pub(super) fn set(&self, policy: Option<&Arc<P>>) {
        for cell in &*self.0 {
            let next = policy.map(|policy| Active {
                policy: Arc::clone(policy),
                worker: None,
            });
            // The cell is unlocked at the end of this statement, before the old policy is dropped.
            let before = std::mem::replace(&mut *cell.lock(), next);
            drop(before);
        }
    }
}

impl<P> WorkerCell<P> {
    /// Waits for the decision that is using it.
    fn lock(&self) -> Locked<'_, Option<Active<P>>> {
        loop {
            match self.open.try_lock() {
                Some(open) => return open,
                None => std::thread::yield_now(),
            }
        }
    }
}

//! Starts the gossip thread, supervises its loop and provides the handle to it.
//!
//! A panic in the loop does not reach the caller: the loop restarts with a higher session number.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use gabion_node::LimiterSpec;
use gabion_pump::Counters;
use gabion_rule::attributes::Attributes;
use gabion_rule::{CounterIdentity, Key, KeyHasher, Monotonic, RuleIdx, Share};
use gabion_table::SubSpec;
use gabion_wire::Question;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{oneshot, watch};

use crate::bell::Bell;
use crate::blueprint::{Blueprint, DriverConfig};
use crate::clock::{ClusterClock, Steering, monotonic_now};
use crate::commands::{Command, CommandQueue, ControlError, Registers, Reset};
use crate::discovery::Discovery;
use crate::error::DriverError;
use crate::exact::{self, ExactLink};
use crate::exports::Billing;
use crate::limits::{COMMANDS_WAITING, RESTART_MAX_NS, RESTART_MIN_NS};
use crate::monitor::Hosting;
use crate::replace::{Replacer, pair};
use crate::resets::ResetListener;
use crate::shared::Shared;
use crate::socket::{Binder, UdpBinder};
use crate::state::{self, Persistence};
use crate::stats::{DriverSnapshot, DriverStats};
use crate::status::GossipStatus;
use crate::survey::{Caller, Reporter, Responder, Survey};
use crate::turn::{Loop, LoopState};
use crate::wake::HitWaker;

/// A running driver. Dropping it asks the thread to end, but does not wait, and skips the hand-over
/// of [`DriverHandle::shutdown`].
pub struct DriverHandle {
    shared: Arc<Shared>,
    clock: Arc<ClusterClock>,
    /// Set to true to end the loop.
    stop: watch::Sender<bool>,
    /// Operators' commands, and surveys.
    commands: tokio::sync::mpsc::Sender<Command>,
    /// Takes requests that must ask the member which owns their key, or wait in a queue.
    exact: ExactLink,
    runtime: tokio::runtime::Handle,
    /// Disconnects when the thread ends. Unlike a join, a wait for that can time out.
    ended: Mutex<mpsc::Receiver<()>>,
    /// Signals the end of the last save; `None` if counts are not saved.
    saved: Option<Mutex<mpsc::Receiver<()>>>,
    /// `None` once `shutdown` has joined it.
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl DriverHandle {
    /// The driver's status, normally at most 200 ms old. If the latest is older, this waits for
    /// one turn of the driver, and at most 100 ms.
    pub fn snapshot(&self) -> Arc<DriverSnapshot> {
        const PATIENCE_NS: u64 = 100_000_000;
        self.shared.snapshots.fresh(PATIENCE_NS, || self.rouse())
    }

    /// The latest snapshot, for a thread that polls and must not wait. If that snapshot is old,
    /// this asks the driver for a new one, which the next call gets.
    pub fn poll_snapshot(&self) -> Arc<DriverSnapshot> {
        self.shared.snapshots.fresh(0, || self.rouse())
    }

    /// The latest snapshot, without waking the driver. It can be about two seconds old.
    pub fn latest_snapshot(&self) -> Arc<DriverSnapshot> {
        self.shared.snapshots.latest()
    }

    /// Whether the table holds the counts that the peers had when this driver started, or the wait
    /// for them has timed out. Once true, it stays true. For readiness probes.
    pub fn is_caught_up(&self) -> bool {
        self.shared.ready.load(Ordering::Acquire)
    }

    /// Derives a fingerprint from the hasher of this member's counter keys, so that peers with a
    /// different secret are reported. Peers see 32 bits of one keyed hash, never the secret.
    pub fn set_key_hasher(&self, hasher: &KeyHasher) {
        let key = hasher.key(&CounterIdentity(*b"key fingerprint "), &[], 0);
        let [a, b, c, d, ..] = key.to_bytes();
        // A fingerprint of 0 would mean that it is unknown.
        let fingerprint = u32::from_le_bytes([a, b, c, d]).max(1);
        self.shared
            .key_fingerprint
            .store(fingerprint, Ordering::Relaxed);
    }

    /// Resets a limiter (`gabion_rule::limiter_name`) on all members, and returns its new reset
    /// generation. It applies on this member by the time this returns.
    ///
    /// The reset generation is hashed into the limiter's keys, so raising it starts new counters.
    ///
    /// # Errors
    /// [`ControlError`]; nothing changed.
    pub async fn raise_generation(&self, limiter: u64) -> Result<u32, ControlError> {
        let (answer, answered) = oneshot::channel();
        self.submit(Command::Raise { limiter, answer }).await?;
        answered.await.unwrap_or(Err(ControlError::NotRunning))
    }

    /// Sets a flag (`gabion_rule::flag_name`) on all members, or restores its default with `None`.
    ///
    /// # Errors
    /// [`ControlError`]; nothing changed.
    pub async fn set_flag(&self, flag: u64, share: Option<Share>) -> Result<(), ControlError> {
        let (answer, answered) = oneshot::channel();
        let command = Command::Set {
            flag,
            share,
            answer,
        };
        self.submit(command).await?;
        answered.await.unwrap_or(Err(ControlError::NotRunning))
    }

    /// Resets keys on all members. This member's rows are cleared when it returns. After a start it
    /// first waits for catch-up, at most 10 seconds.
    ///
    /// # Errors
    /// [`ControlError`]; nothing changed.
    pub async fn reset_keys(&self, keys: Vec<(RuleIdx, Key)>) -> Result<(), ControlError> {
        let (answer, answered) = oneshot::channel();
        self.submit(Command::Reset(Reset { keys, answer })).await?;
        answered.await.unwrap_or(Err(ControlError::NotRunning))
    }

    async fn submit(&self, command: Command) -> Result<(), ControlError> {
        let sent = self.commands.send(command).await;
        sent.map_err(|_| ControlError::NotRunning)
    }

    /// This member's current reset generations and flags.
    pub fn registers(&self) -> Arc<Registers> {
        self.shared.registers.load_full()
    }

    /// The socket's address, or `None` while unbound.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.latest_snapshot().local_addr
    }

    /// The cluster clock.
    pub fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.clock)
    }

    /// Lets the driver poll the table less often. From now on the caller must pass every finding
    /// to [`HitWaker::note`], and every request to [`HitWaker::note_request`].
    pub fn attach_waker(&self) -> Arc<HitWaker> {
        self.shared.waker.own.allowance.attach();
        Arc::clone(&self.shared.waker)
    }

    /// The connection to the owners of exact keys.
    pub fn exact(&self) -> ExactLink {
        self.exact.clone()
    }

    /// The gossip thread's event loop. Its tasks run between turns, and must not block.
    pub fn event_loop(&self) -> &tokio::runtime::Handle {
        &self.runtime
    }

    /// Iterations of the loop so far, for liveness checks.
    pub fn turns(&self) -> u64 {
        self.shared.turns.load(Ordering::Relaxed) // a statistic, which needs no ordering
    }

    /// Whether the thread still runs.
    pub fn is_running(&self) -> bool {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Declares that the member counts no more hits, and that no other driver follows this one.
    /// Call it before [`DriverHandle::shutdown`], so that the peers' usage exports do not list this
    /// member's counts as missing.
    pub fn stop_counting(&self) {
        // Relaxed: the loop reads it after the signal to stop, which has its own lock.
        self.shared.is_last.store(true, Ordering::Relaxed);
    }

    /// Hands any leases over to the peers, then counts for up to half of `patience` (5 seconds at
    /// most), sends a leave message and ends the thread. Waits at most `patience`; returns whether
    /// the thread has ended. May be called again.
    pub fn shutdown(&self, patience: Duration) -> bool {
        let patience_ns = u64::try_from(patience.as_nanos()).unwrap_or(u64::MAX);
        self.shared
            .patience_ns
            .store(patience_ns.min(u64::MAX / 2), Ordering::Relaxed);
        self.stop.send_replace(true);
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        // The sender is dropped with the thread, so a disconnect also means that it ended.
        if let Err(mpsc::RecvTimeoutError::Timeout) = ended.recv_timeout(patience) {
            return false;
        }
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        if let Some(thread) = thread {
            let _ = thread.join(); // panics were caught and counted inside
        }
        true
    }

    /// After [`DriverHandle::shutdown`], waits up to 20 seconds for the state file's last save.
    pub fn wait_until_saved(&self) {
        let Some(saved) = &self.saved else { return };
        let saved = saved.lock().unwrap_or_else(PoisonError::into_inner);
        if saved.recv_timeout(state::LAST_SAVE_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::error!(
                event = "state_save_timed_out",
                "state file: the last save timed out; the previous file is kept"
            );
        }
    }

    /// Describes the adapter to the monitor, which logs lasting faults of gossip. Its advice uses
    /// the adapter's names of the settings.
    pub fn set_hosting(&self, hosting: Hosting) {
        self.shared.hosting.store(Arc::new(hosting));
    }

    /// Whether the table has the counts of the peers that answer, or the wait for them is over.
    /// Unlike `is_caught_up`, this does not say that the member is ready for traffic. spec: rep-16
    pub fn is_warm(&self) -> bool {
        self.shared.warm.load(Ordering::Acquire)
    }

    /// What has kept limits from being shared for some time, with its remedy.
    pub fn problem(&self) -> Option<String> {
        self.shared.problem.load().as_deref().cloned()
    }

    /// Sets the callback that gives this member's busiest keys when a peer asks for them. Until
    /// then the driver answers that it has no samples.
    pub fn set_reporter(&self, reporter: Arc<Reporter>) {
        self.shared.reporter.store(Some(reporter));
    }

    /// Sets the callback that replies to *inquiries*: the encrypted questions of a peer's admin
    /// API, which the driver does not read. Until then its replies are empty.
    pub fn set_responder(&self, responder: Arc<Responder>) {
        self.shared.responder.store(Some(responder));
    }

    /// Has the driver call `ticker` about once a second or more often, when it is awake anyway.
    pub fn set_ticker(&self, ticker: Box<dyn Fn() + Send + Sync>) {
        self.shared.ticker.store(Some(Arc::new(ticker)));
    }

    /// Has the driver call `listener` for every key reset that it knows, and for each later one.
    pub fn set_reset_listener(&self, listener: ResetListener) {
        self.shared.reset_listener.store(Some(Arc::new(listener)));
        self.rouse();
    }

    /// Asks the peers for their busiest keys, and also sends them `inquiry` unless that is empty.
    /// `None` if gossip is not running, or too many callers wait.
    pub async fn survey(&self, question: Question, inquiry: Vec<u8>) -> Option<Survey> {
        let (answer, answered) = oneshot::channel();
        let caller = Caller {
            question,
            inquiry,
            answer,
        };
        self.submit(Command::Survey(caller)).await.ok()?;
        answered.await.ok()
    }

    /// Has the driver compare the lookups among these attributes with its peers' lookups, and
    /// report differences.
    pub fn set_attributes(&self, attributes: Attributes) {
        self.shared.attributes.store(Arc::new(attributes));
    }

    /// Lets the updates of the rules with these digests (hashes of their settings) wait longer
    /// under heavy load.
    pub fn set_deferrable(&self, digests: BTreeSet<u64>) {
        self.shared.deferrable.store(Arc::new(digests));
    }

    /// Has the driver replicate and save the names of customers. Usage exports need them, because
    /// counters hold only hashes.
    pub fn set_billing(&self, billing: Box<dyn Billing>) {
        let shared = self.shared.billing.lock();
        *shared.unwrap_or_else(std::sync::PoisonError::into_inner) = Some(billing);
        // This brings the next review forward, so that exports soon know their gaps.
        self.poll_snapshot();
    }

    /// Adds what a [`DriverSnapshot`] lacks to its status: the lookup differences, the state of
    /// exports, the largest limits and the problem.
    pub fn complete_status(&self, status: &mut GossipStatus) {
        let shared = &self.shared;
        status.lookup_differences = shared.lookup_differences.load().to_vec();
        status.exports = shared.exports.load().as_deref().cloned();
        status.largest_limits = shared.largest_limits.load().as_deref().cloned();
        status.problem = self.problem();
    }

    /// Whether it has been told to stop, and so may not read the table again.
    pub fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// Has the driver read the table now.
    pub fn rouse(&self) {
        self.shared.waker.rouse();
    }

    /// As [`DriverHandle::attach_waker`], where other processes serve the requests, as in nginx.
    /// They report to the bell, which wakes the driver through a pipe.
    pub fn listen_to(&self, bell: &'static Bell) {
        let waker = Arc::clone(&self.shared.waker);
        self.runtime.spawn(async move {
            if let Err(error) = bell.relay(waker).await {
                let text = "requests cannot wake the gossip thread, so it polls";
                tracing::warn!(event = "wake_unavailable", "{text}: {error}");
            }
        });
    }
}

impl Drop for DriverHandle {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

/// Starts a driver on its own thread. If the socket cannot be bound, the loop logs that and
/// retries.
///
/// `rules` and `limiters` are in the order of the table's rules.
///
/// # Errors
/// [`DriverError`] if the thread or its event loop cannot be created.
pub fn spawn<T: Counters + Send + Sync + 'static>(
    config: DriverConfig,
    table: Arc<T>,
    rules: Vec<SubSpec>,
    limiters: Vec<LimiterSpec>,
) -> Result<DriverHandle, DriverError> {
    spawn_persistent(config, table, rules, limiters, None).map(|(handle, _replacer)| handle)
}

/// As [`spawn`], and also returns a [`Replacer`] for reloads. Optionally keeps counts in a state
/// file or in memory.
///
/// # Errors
/// As [`spawn`]. A file that cannot be loaded or saved is only logged and counted.
pub fn spawn_persistent<T: Counters + Send + Sync + 'static>(
    config: DriverConfig,
    table: Arc<T>,
    rules: Vec<SubSpec>,
    limiters: Vec<LimiterSpec>,
    persistence: Option<Persistence>,
) -> Result<(DriverHandle, Replacer<T>), DriverError> {
    spawn_with(config, table, rules, limiters, UdpBinder, persistence)
}

/// As `spawn_persistent`, with a `binder` that opens the sockets, which tests replace.
///
/// `config.control.kept` has the reset generations and flags that the adapter already knows, which
/// the handle shows from the start.
pub(crate) fn spawn_with<T: Counters + Send + Sync + 'static, B: Binder>(
    config: DriverConfig,
    table: Arc<T>,
    rules: Vec<SubSpec>,
    limiters: Vec<LimiterSpec>,
    binder: B,
    persistence: Option<Persistence>,
) -> Result<(DriverHandle, Replacer<T>), DriverError> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(DriverError::Runtime)?;
    let (stop, stopped) = watch::channel(false);
    let (ending, ended) = mpsc::channel();
    let (commands, received) = tokio::sync::mpsc::channel(COMMANDS_WAITING);
    let clock = Arc::clone(&config.clock);
    let mut config = config;
    let state = persistence.map(|file| state::start(file, config.cluster, config.incarnation));
    let (state, saved) = state.transpose().map_err(DriverError::Thread)?.unzip();
    let known = std::mem::take(&mut config.control.kept);
    let (blueprint, source) = Blueprint::new(config, rules, limiters);
    let shared = Arc::new(Shared::new(blueprint.first_snapshot(), known));
    let (link, exact) = exact::pair();
    let event_loop = runtime.handle().clone();
    let (replacer, reloads) = pair();
    let kept = LoopState {
        reloads,
        discovery: Discovery::start(source, None, &event_loop),
        exact,
        binder,
        steering: Steering::new(clock.offset_ns(), monotonic_now()),
        stats: DriverStats::default(),
        bound: None,
        commands: CommandQueue::new(received),
        state,
    };
    let supervisor = Supervisor {
        table,
        blueprint,
        kept,
        shared: Arc::clone(&shared),
        stopped,
    };
    let thread = std::thread::Builder::new()
        .name("gabion-gossip".to_owned())
        .spawn(move || {
            let _ending: mpsc::Sender<()> = ending; // dropped last, to signal the thread's end
            supervisor.run(&runtime);
        })
        .map_err(DriverError::Thread)?;
    let handle = DriverHandle {
        shared,
        clock,
        stop,
        commands,
        exact: link,
        runtime: event_loop,
        ended: Mutex::new(ended),
        saved: saved.map(Mutex::new),
        thread: Mutex::new(Some(thread)),
    };
    Ok((handle, replacer))
}

/// Restarts the loop after panics, until shutdown. The pause before a restart doubles from 100 ms
/// to 5 s, and starts over once a run has lasted longer than 5 s.
struct Supervisor<T: Counters + Send + Sync + 'static, B: Binder> {
    table: Arc<T>,
    blueprint: Blueprint,
    kept: LoopState<T, B>,
    shared: Arc<Shared>,
    stopped: watch::Receiver<bool>,
}

impl<T: Counters + Send + Sync + 'static, B: Binder> Supervisor<T, B> {
    fn run(mut self, runtime: &Runtime) {
        let mut pause_ns = RESTART_MIN_NS;
        loop {
            let started_at = monotonic_now();
            if self.run_loop(runtime) {
                break;
            }
            self.kept.stats.restarts += 1;
            self.blueprint.next_session();
            if monotonic_now().nanos_since(started_at) > RESTART_MAX_NS {
                pause_ns = RESTART_MIN_NS;
            }
            tracing::error!(
                event = "gossip_panicked",
                pause_ms = pause_ns / 1_000_000,
                "gossip failed inside and is restarting; requests use local counts meanwhile. \
                 Please report this with the panic message above"
            );
            if self.stopped_within(runtime, Duration::from_nanos(pause_ns)) {
                break;
            }
            pause_ns = pause_ns.saturating_mul(2).min(RESTART_MAX_NS);
        }
        // The last snapshot stays fresh for ever, so that no reader waits for a thread that has
        // ended.
        let mut last = DriverSnapshot::clone(&self.shared.snapshots.latest());
        last.running = false;
        last.local_addr = None;
        last.stats = self.kept.stats;
        self.shared.snapshots.publish(last, Monotonic::MAX);
    }

    /// Builds a loop and runs it until a shutdown. Returns false if it panicked.
    fn run_loop(&mut self, runtime: &Runtime) -> bool {
        // State that a panic left inconsistent is dropped with the loop. Counts are in the table.
        let run = async {
            let stopped = self.stopped.clone();
            let table = &mut self.table;
            let blueprint = &mut self.blueprint;
            let kept = &mut self.kept;
            let mut gossip = Loop::new(table, blueprint, kept, &self.shared, stopped);
            gossip.run().await;
            gossip.finish();
        };
        catch_unwind(AssertUnwindSafe(|| runtime.block_on(run))).is_ok()
    }

    /// Waits for `pause`. Returns true, and does so early, if the driver is told to stop.
    fn stopped_within(&self, runtime: &Runtime, pause: Duration) -> bool {
        let mut stopped = self.stopped.clone();
        runtime.block_on(async move {
            tokio::time::timeout(pause, stopped.wait_for(|stop| *stop))
                .await
                .is_ok()
        })
    }
}

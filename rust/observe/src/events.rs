//! Logs the events of a member, such as thresholds, bans and reloads, and posts them to the
//! policy's receiver.
//!
//! A request must not block, so it puts thresholds and bans into queues, which the thread
//! `gabion-events` logs. Any other event is logged by the thread that causes it. Each event then
//! waits in the outbox, from which the thread `gabion-post` posts it. Neither thread exists until a
//! policy needs it.
//!
//! In nginx, all workers of one master share the marks of reported thresholds, the texts of keys,
//! the times of resets and the counts, and that memory outlives reloads. Each worker has its own
//! queues and outbox. A worker that a reload replaces hands what it could not deliver to a worker
//! that goes on. The master logs reloads, and relays them to a worker of the active configuration,
//! which posts them. A worker that replaces a crashed worker forgets all marks, because the events
//! behind them may have been lost in the crash.
// defines: evt-9

mod event;
mod handover;
mod memory;
mod outbox;
#[cfg(feature = "client")]
mod post;
mod queue;
mod rechecks;
#[cfg(test)]
mod tests;
mod thresholds;

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use gabion_driver::{Billing, ResetListener};
use gabion_pipeline::thresholds::Level;
use gabion_pipeline::{Finding, Store};
use gabion_rule::{ClusterTime, Counted, Key, KeyHasher, RuleIdx, RuleTable};
use gabion_support::sync::lock;
use gabion_table::RawMem;

use crate::billing::{self, Names, coverage, is_billed};
use crate::history::{HISTORY_BYTES, History};
use crate::masking::Name;
pub use event::{Event, Kind, TARGET};
use handover::Handover;
pub use memory::{Count, Failure, MEMORY_BYTES};
use memory::{LastSeen, Memory};
use outbox::Outbox;
use queue::Queue;
use rechecks::Rechecks;
pub use rechecks::{Look, Reader};
use thresholds::{Candidate, Crossing};

/// The longest that a member which stops waits for its receiver.
const FLUSH_MAX: Duration = Duration::from_secs(2);
/// How often the queues are looked at while events come, so that few requests wake the thread.
const POLL: Duration = Duration::from_millis(50);
/// How often the sockets of other processes are looked at otherwise.
const SOCKET_POLL: Duration = Duration::from_millis(250);
/// The most keys that are queued for a recheck, in a member with many threads.
const RECHECKS_OF_MEMBER: usize = 1 << 16;
/// The same for one of several processes, each of which decides on one thread.
const RECHECKS_OF_WORKER: usize = 1 << 14;
/// The most crossings that wait for the log.
const CROSSINGS_MAX: usize = 3 << 16;
/// The most starts of bans that wait for the log.
const BANS_MAX: usize = 1 << 14;
/// An estimate of the heap memory for the texts of a ban's event.
const BAN_TEXT_BYTES: usize = 400;
/// The most entries that are taken from each queue at a time, while `logging` is locked.
const LOGGED_PER_STEP: usize = 256;
/// The size of the buffer for one event from nginx's master.
const RELAYED_BYTES_MAX: usize = 4096;
const MINUTE_NS: u64 = 60_000_000_000;

/// The verdict of a rule with `notify` on one request.
#[derive(Clone, Copy)]
pub struct Decided<'a> {
    /// The rules of its request.
    pub rules: &'a Arc<RuleTable>,
    /// The rule's verdict.
    pub finding: Finding<'a>,
    /// The exact time of the decision, which determines its period.
    pub now: ClusterTime,
    /// Formats the key's text. It is `None` for a charge that ends a request, whose admission has
    /// cached the text.
    pub name: Option<&'a dyn Fn() -> Option<Name>>,
}

/// Takes the events of a member. Dropping it ends its threads.
pub struct Events {
    shared: Arc<Shared>,
    /// The names of customers, for usage exports.
    names: Arc<Names>,
    /// The capacity of the queue of rechecks.
    rechecks_max: usize,
    /// The thread `gabion-events`, for `close` to join.
    logger: Mutex<Option<JoinHandle<()>>>,
    occurrences: Mutex<Occurrences>,
}

/// The part of [`Events`] that its threads also use.
struct Shared {
    /// The marks, texts of keys, times of resets and counts, which nginx's processes share.
    memory: Memory,
    history: Arc<History>,
    /// Allocated for the first policy with `notify`.
    crossings: OnceLock<Queue<Crossing>>,
    /// A queue of their own, so that a flood of bans takes no space from thresholds.
    bans: OnceLock<Queue<Event>>,
    /// Locked while anything is on its way from a queue to the outbox, so that a flush which finds
    /// the queues empty also finds their events in the outbox.
    logging: Mutex<()>,
    /// The thread that logs, which a request can wake without a lock.
    logger: OnceLock<Thread>,
    /// Set while the thread that logs waits to be woken.
    is_asleep: AtomicBool,
    /// Events that another process has logged.
    relayed: Mutex<Option<UnixDatagram>>,
    /// The sockets over which a stopping worker passes undelivered events on. Only nginx has them.
    handover: OnceLock<Handover>,
    /// The events that wait to be posted.
    outbox: Outbox,
    rechecks: Rechecks,
    is_closed: AtomicBool,
}

/// How often each subject has had an event in the current minute.
#[derive(Default)]
struct Occurrences {
    minute: u64,
    /// By the event's id before `numbered` has completed it.
    counts: BTreeMap<u128, u64>,
}

impl Default for Events {
    fn default() -> Self {
        Self::new(Memory::private(), History::default(), RECHECKS_OF_MEMBER)
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}

impl Events {
    fn new(memory: Memory, history: History, rechecks_max: usize) -> Self {
        Events {
            shared: Arc::new(Shared {
                memory,
                history: Arc::new(history),
                crossings: OnceLock::new(),
                bans: OnceLock::new(),
                logging: Mutex::default(),
                logger: OnceLock::new(),
                is_asleep: AtomicBool::new(false),
                relayed: Mutex::default(),
                handover: OnceLock::new(),
                outbox: Outbox::default(),
                rechecks: Rechecks::default(),
                is_closed: AtomicBool::new(false),
            }),
            names: Arc::default(),
            rechecks_max,
            logger: Mutex::default(),
            occurrences: Mutex::default(),
        }
    }

    /// Creates the events of a member whose processes share two zeroed blocks of [`MEMORY_BYTES`].
    /// The process can fork until [`Events::configure`], which starts threads.
    ///
    /// # Errors
    /// The system has no sockets left.
    pub fn of_processes(blocks: [RawMem; 2], history: History) -> std::io::Result<Self> {
        let handover = Handover::new()?;
        let events = Self::new(Memory::shared(blocks), history, RECHECKS_OF_WORKER);
        events.shared.handover.get_or_init(|| handover);
        Ok(events)
    }

    /// What the member remembers, which includes its events.
    #[inline]
    pub fn history(&self) -> &History {
        &self.shared.history
    }

    /// What the driver calls to replicate and save the names of these rules' customers.
    /// `hides_values` keeps their keys out of gossip.
    pub fn billing(
        &self,
        rules: &RuleTable,
        hasher: &KeyHasher,
        hides_values: bool,
    ) -> Box<dyn Billing> {
        let names = Arc::clone(&self.names);
        let history = Arc::clone(&self.shared.history);
        billing::exchange(rules, hasher, hides_values, names, history)
    }

    /// The customers that this member has counted. A member with several processes must give them
    /// shared memory before it forks.
    pub fn names(&self) -> &Arc<Names> {
        &self.names
    }

    /// Prepares for the requests of a policy that is about to be active. It allocates the memory
    /// and starts the threads that the policy needs, unless an earlier policy has.
    pub fn configure(&self, rules: &RuleTable) {
        let shared = &self.shared;
        // Note from when each billed rule is counted, so that a usage export can say what it
        // covers.
        coverage::begin(rules, &shared.history.rules);
        if is_billed(rules) {
            // Without that memory, an export reports the names as lost.
            let _ = self.names.allocate(RawMem::private);
        }
        if any_notifies(rules) {
            shared.memory.allocate();
            shared.crossings.get_or_init(|| Queue::new(CROSSINGS_MAX));
            shared.rechecks.allocate(self.rechecks_max);
            self.start_logger();
        }
        if rules.any_bans() {
            shared.bans.get_or_init(|| Queue::new(BANS_MAX));
            self.start_logger();
        }
        let receiver = rules.receiver();
        // This is true only if there is a receiver, and no thread posts yet.
        if shared.outbox.set_receiver(receiver, &shared.memory) {
            #[cfg(feature = "client")]
            self.spawn("gabion-post", post::run);
        }
    }

    /// Sets the `reader` through which a key's level is read again, two heartbeats after its last
    /// request. It is `None` for a member without peers.
    pub fn look_again(&self, reader: Option<Reader>, heartbeat_ns: u64) {
        let rechecks = &self.shared.rechecks;
        rechecks.set_reader(reader, Duration::from_nanos(heartbeat_ns));
        // A policy with `notify` may have been configured before there was a reader.
        if self.shared.crossings.get().is_some() {
            rechecks.allocate(self.rechecks_max);
        }
    }

    /// Also posts what arrives on this non-blocking socket: results of [`Events::log`].
    pub fn relay_from(&self, socket: UnixDatagram) {
        *lock(&self.shared.relayed) = Some(socket);
        self.start_logger();
    }

    fn start_logger(&self) {
        let mut logger = lock(&self.logger);
        if logger.is_none() {
            *logger = self.spawn("gabion-events", Shared::run);
        }
        // It may have a socket to look at from now on.
        self.shared.wake();
    }

    fn spawn(&self, name: &str, run: fn(&Shared)) -> Option<JoinHandle<()>> {
        let shared = Arc::clone(&self.shared);
        let thread = thread::Builder::new().name(name.to_owned());
        match thread.spawn(move || run(&shared)) {
            Ok(thread) => Some(thread),
            Err(error) => {
                tracing::error!(
                    event = "events_thread_failed",
                    "events will be dropped, because a thread did not start: {error}"
                );
                None
            }
        }
    }

    /// Reports the thresholds that the finding's key has reached, unless this member already has.
    #[inline(never)]
    pub fn notify(&self, decided: Decided<'_>, store: &impl Store) {
        let shared = &*self.shared;
        let check = decided.finding.check;
        let cached_name = || shared.memory.names()?.get(check.key);
        let name = decided.name.unwrap_or(&cached_name);
        // An upper bound of the key's level, which `report` confirms from the `store` of counters.
        // It is `None` if the counter has not decided, as for a banned or unlimited key.
        let at_most = Level::at_most(decided.finding);
        let limit = at_most.map_or(0, |level| level.limit);
        // A check that only reads is charged when its request ends, and that charge needs the name.
        // Rechecks use the same cache to find a key's first request in each second, because
        // `refresh` returns the name only then, or when the key's limit has changed.
        if (check.counted == Counted::Read || shared.rechecks.is_on())
            && let Some(names) = shared.memory.names()
            && let Some(name) = names.refresh(check.key, LastSeen::new(decided.now, limit), name)
            && limit > 0
        {
            shared.queue_recheck(decided, name, limit);
        }
        if let Some(at_most) = at_most {
            let candidate = Candidate {
                rules: decided.rules,
                check,
                at_most,
                now: decided.now,
                name,
            };
            shared.report(candidate, store);
        }
    }

    /// Leaves the start of a ban to the thread that logs, or logs it now if no policy has needed
    /// that queue.
    pub(crate) fn report_ban(&self, event: Event) {
        match self.shared.bans.get() {
            Some(queue) => _ = self.shared.push(queue, event),
            None => self.emit(event),
        }
    }

    /// Logs an event now, and has it posted. Not for requests, since it locks and writes.
    pub fn emit(&self, event: Event) {
        self.shared.publish(&[self.numbered(event)]);
    }

    /// Logs an event, and returns its JSON for the process that posts it.
    pub fn log(&self, event: Event) -> String {
        let event = self.numbered(event);
        event.log();
        self.shared.remember(&event);
        self.shared.memory.add(Count::Emitted, 1);
        event.to_json()
    }

    /// Completes the id of an event that every member has for itself, such as a reload. The id
    /// gains the minute, and how many such events this process has had in that minute. So members
    /// that have seen the same thing agree on the id, but no member repeats one. spec: evt-5
    fn numbered(&self, mut event: Event) -> Event {
        if !event.kind.is_of_each_member() {
            return event;
        }
        let mut occurrences = lock(&self.occurrences);
        let minute = event.time_ns / MINUTE_NS;
        if occurrences.minute != minute {
            occurrences.minute = minute;
            occurrences.counts.clear();
        }
        let count = occurrences.counts.entry(event.id).or_default();
        *count += 1;
        event.id = event::digest(&event.id.to_le_bytes(), &[minute, *count]);
        event
    }

    /// Notes that a key was reset at this cluster time, so that its thresholds are new again.
    pub fn note_reset(&self, key: Key, at_ms: u64) {
        self.shared.memory.resets().insert(key, at_ms);
    }

    /// A callback that does [`Events::note_reset`] for the resets that a driver learns.
    pub fn reset_listener(&self) -> ResetListener {
        let shared = Arc::clone(&self.shared);
        Box::new(move |key, at_ms| shared.memory.resets().insert(key, at_ms))
    }

    /// Notes that a worker has started. If the last worker with this number had the same
    /// configuration, it has crashed, and may not have logged what it had queued. Keys then report
    /// their thresholds again.
    pub fn note_worker(&self, number: usize, configuration: u64) {
        let memory = &self.shared.memory;
        if memory.replace_worker(number, configuration) == Some(configuration) {
            memory.forget_reported();
        }
    }

    /// One of the member's totals.
    pub fn count(&self, count: Count) -> u64 {
        self.shared.memory.count(count)
    }

    /// Why the last post has failed, if it has.
    pub fn failure(&self) -> Option<Failure> {
        self.shared.memory.failure()
    }

    /// Logs what requests have left, and waits up to `timeout` for the receiver to take it all.
    pub fn flush(&self, timeout: Duration) {
        Self::report_undelivered(self.deliver(timeout));
    }

    /// As [`Events::flush`], for a worker of this configuration. If a reload has replaced the
    /// configuration, the new workers get what the receiver has not taken.
    pub fn retire(&self, configuration: u64) {
        let shared = &self.shared;
        let mut left = self.deliver(FLUSH_MAX);
        // Worker 0 records its configuration when it starts, so another value means a successor.
        if let Some(handover) = shared.handover.get()
            && left > 0
            && shared.memory.latest_configuration() != configuration
        {
            handover.offer(&shared.outbox, &shared.memory);
            // This does not wait. It counts the events that could not be handed over.
            left = shared.outbox.flush(Instant::now());
        }
        Self::report_undelivered(left);
    }

    /// Logs what is queued, and waits for the receiver. Returns how many events are left.
    fn deliver(&self, timeout: Duration) -> usize {
        if let Some(handover) = self.shared.handover.get() {
            // This process is about to end, so it must not take the events of other workers.
            handover.leave();
        }
        let start = Instant::now();
        while self.shared.work(true) && start.elapsed() < FLUSH_MAX {}
        self.shared.take_relayed();
        self.shared.outbox.flush(start + timeout.min(FLUSH_MAX))
    }

    fn report_undelivered(left: usize) {
        if left > 0 {
            tracing::warn!(
                event = "events_abandoned",
                "{left} events have not reached their receiver, and this process is stopping; \
                 they are in its log"
            );
        }
    }

    /// Ends its threads, and drops what is not delivered. Nothing is logged after this returns.
    pub fn close(&self) {
        // Relaxed: the flag publishes no other memory.
        self.shared.is_closed.store(true, Ordering::Relaxed);
        if let Some(logger) = lock(&self.logger).take() {
            logger.thread().unpark();
            // That thread can be the last owner of the member after a recheck, and so be here.
            if logger.thread().id() != thread::current().id() {
                let _ = logger.join(); // a panic ended it: there is nothing more to end
            }
        }
        self.shared.history.timeline.close();
        self.shared.outbox.close(&self.shared.memory);
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    /// The loop of the thread that logs.
    fn run(&self) {
        self.logger.get_or_init(thread::current);
        loop {
            // Read before the work, so that everything queued before the close is still logged.
            let is_closed = self.is_closed.load(Ordering::Relaxed);
            let mut has_worked = false;
            while self.work(false) {
                has_worked = true;
            }
            if is_closed {
                return;
            }
            self.take_relayed();
            if let Some(handover) = self.handover.get() {
                has_worked |= handover.accept(&self.outbox, &self.memory);
            }
            if has_worked || !self.sleep() {
                thread::park_timeout(POLL);
            }
        }
    }

    /// Sleeps until a request queues something. Returns false if anything waits already. Other
    /// processes cannot wake this thread, so it sleeps only briefly if it has their sockets to
    /// read.
    fn sleep(&self) -> bool {
        // SeqCst, like the queues: a request either sees the flag, or has its entry seen below.
        self.is_asleep.store(true, Ordering::SeqCst);
        let is_idle = self.crossings.get().is_none_or(Queue::is_empty)
            && self.bans.get().is_none_or(Queue::is_empty)
            && self.rechecks.is_empty();
        let has_sockets = self.handover.get().is_some() || lock(&self.relayed).is_some();
        match (is_idle, has_sockets) {
            (false, _) => {}
            (true, true) => thread::park_timeout(SOCKET_POLL),
            (true, false) => thread::park(),
        }
        self.is_asleep.store(false, Ordering::SeqCst);
        is_idle
    }

    /// Only the first call after a pause in events makes a system call.
    fn wake(&self) {
        if self.is_asleep.swap(false, Ordering::SeqCst)
            && let Some(logger) = self.logger.get()
        {
            logger.unpark();
        }
    }

    /// Leaves an entry to the thread that logs. Returns false if its queue is full.
    fn push<T>(&self, queue: &Queue<T>, entry: T) -> bool {
        let is_queued = queue.push(entry);
        if is_queued {
            self.wake();
        } else {
            self.memory.add(Count::RingFull, 1);
        }
        is_queued
    }

    /// Runs some rechecks and logs some events. Returns whether there may be more to do. With
    /// `is_last`, which is for a member that stops, rechecks do not wait until they are due.
    fn work(&self, is_last: bool) -> bool {
        let has_rechecked = self.run_rechecks(is_last);
        self.log_some() || has_rechecked
    }

    /// Logs some events. Returns whether there were any.
    fn log_some(&self) -> bool {
        let _logging = lock(&self.logging);
        let mut events = Vec::new();
        if let Some(queue) = self.crossings.get() {
            for crossing in queue.drain().take(LOGGED_PER_STEP) {
                events.extend(crossing.events());
            }
        }
        if let Some(queue) = self.bans.get() {
            events.extend(queue.drain().take(LOGGED_PER_STEP));
        }
        if events.is_empty() {
            return false;
        }
        self.publish(&events);
        true
    }

    /// Puts events into the outbox, the history and the log.
    fn publish(&self, events: &[Event]) {
        self.memory.add(Count::Emitted, events.len() as u64);
        // First, so that a log which blocks does not hold these back.
        if self.outbox.has_receiver() {
            let texts = Vec::from_iter(events.iter().map(Event::to_json));
            self.outbox.push(texts, &self.memory);
        }
        for event in events {
            self.remember(event);
            event.log();
        }
    }

    /// Adds an event to the history.
    fn remember(&self, event: &Event) {
        if let Ok(serde_json::Value::Object(fields)) = serde_json::to_value(event) {
            let time_s = event.time_ns / 1_000_000_000;
            self.history.journal.add(fields, time_s);
        }
    }

    /// Moves the events that nginx's master has logged to the outbox.
    fn take_relayed(&self) {
        let Some(socket) = &*lock(&self.relayed) else {
            return;
        };
        let mut bytes = [0; RELAYED_BYTES_MAX];
        while let Ok(length @ 1..) = socket.recv(&mut bytes) {
            let text = String::from_utf8_lossy(&bytes[..length]).into_owned();
            self.outbox.push(vec![text], &self.memory);
        }
    }
}

fn any_notifies(rules: &RuleTable) -> bool {
    let mut all = (0..=RuleIdx::MAX).take(rules.rules().len());
    all.any(|rule| rules.notify(rule).is_some())
}

/// The most memory that the events and the history of a member with one process take.
pub fn memory_bound(rules: &RuleTable, has_peers: bool) -> u64 {
    let [always, of_notify] = MEMORY_BYTES;
    let mut bytes = always + HISTORY_BYTES.iter().sum::<usize>();
    if any_notifies(rules) {
        bytes += of_notify + CROSSINGS_MAX * size_of::<Crossing>();
        if has_peers {
            bytes += Rechecks::bytes_max(RECHECKS_OF_MEMBER);
        }
    }
    if rules.any_bans() {
        bytes += BANS_MAX * (size_of::<Event>() + BAN_TEXT_BYTES);
    }
    if rules.receiver().is_some() {
        bytes += outbox::BYTES_MAX;
    }
    bytes as u64
}

/// Why no event could be posted to the policy's receiver, if its URL, CA file or token file is at
/// fault.
#[cfg(feature = "client")]
pub fn receiver_problem(rules: &RuleTable) -> Option<String> {
    let receiver = rules.receiver()?;
    post::check(receiver)
        .err()
        .map(|why| format!("events: {why}"))
}

/// Emits an event, or only logs it if its cause belongs to no running member.
pub fn emit(events: Option<&Events>, event: Event) {
    match events {
        Some(events) => events.emit(event),
        None => event.log(),
    }
}

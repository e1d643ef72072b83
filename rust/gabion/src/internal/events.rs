//! The events of one member, for every adapter. See `docs/spec/events.md`.
//!
//! Requests put thresholds and bans into rings, and a thread logs those. Every other event is
//! logged by the thread that causes it. Each then waits in the outbox, from which another thread
//! posts it. Neither thread exists until a policy needs it.

mod event;
mod handover;
mod memory;
mod outbox;
#[cfg(feature = "lookup-url")]
mod post;
mod requests;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_queue::ArrayQueue;
use gabion_driver::internal::ResetListener;
use gabion_rule::internal::notify;
use gabion_rule::internal::receiver::Receiver;
use gabion_rule::{Key, RuleIdx, RuleTable};
use gabion_table::RawMem;

pub(crate) use event::Kind;
pub use event::{Event, TARGET};
use handover::Handover;
use memory::Memory;
pub use memory::MEMORY_BYTES;
pub(crate) use memory::{Count, Failure};
use outbox::Outbox;
use requests::Crossing;
pub use requests::{Decided, Name};
use watches::Watches;
pub use watches::{Look, Reader};

use super::history::History;
use super::lookups::coverage;
use crate::sync::lock;

/// The longest that a member which stops waits for its receiver.
pub const FLUSH_MAX: Duration = Duration::from_secs(2);
/// How often the rings are looked at, since a request makes no system call to wake a thread.
const POLL: Duration = Duration::from_millis(50);
/// The crossings in the ring of a member with many threads.
const RING_OF_MEMBER: usize = 1 << 16;
/// The same for one of several processes, each of which decides on one thread.
const RING_OF_WORKER: usize = 1 << 14;
const BANS_MAX: usize = 1 << 14;
/// The crossings that have left the ring and wait for the log.
const UNLOGGED_MAX: usize = 1 << 17;
/// The ring is emptied again after this many have been logged.
const LOGGED_PER_STEP: usize = 256;
const RELAYED_BYTES_MAX: usize = 4096;
const MINUTE_NS: u64 = 60_000_000_000;

/// Takes the events of a member. Dropping it ends its threads.
pub struct Events {
    shared: Arc<Shared>,
    ring_len: usize,
    logger: Mutex<Option<JoinHandle<()>>>,
    occurrences: Mutex<Occurrences>,
}

/// What its threads also use.
struct Shared {
    memory: Memory,
    history: History,
    crossings: OnceLock<ArrayQueue<Crossing>>,
    /// A ring of their own, so that a flood of bans takes no space from thresholds.
    bans: OnceLock<ArrayQueue<Box<Event>>>,
    /// Locked while anything is on its way from a ring to the outbox.
    unlogged: Mutex<VecDeque<Crossing>>,
    /// Events that another process has logged.
    relayed: Mutex<Option<UnixDatagram>>,
    handover: OnceLock<Handover>,
    outbox: Outbox,
    watches: Watches,
    is_closed: AtomicBool,
}

/// How often each subject has had an event in the current minute.
#[derive(Default)]
struct Occurrences {
    minute: u64,
    counts: BTreeMap<u128, u64>,
}

impl Default for Events {
    fn default() -> Self {
        Self::new(Memory::private(), History::default(), RING_OF_MEMBER)
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Events")
    }
}

impl Events {
    fn new(memory: Memory, history: History, ring_len: usize) -> Self {
        Events {
            shared: Arc::new(Shared {
                memory,
                history,
                crossings: OnceLock::new(),
                bans: OnceLock::new(),
                unlogged: Mutex::default(),
                relayed: Mutex::default(),
                handover: OnceLock::new(),
                outbox: Outbox::default(),
                watches: Watches::default(),
                is_closed: AtomicBool::new(false),
            }),
            ring_len,
            logger: Mutex::default(),
            occurrences: Mutex::default(),
        }
    }

    /// Those of a member whose processes share two zeroed blocks of [`MEMORY_BYTES`]. The process
    /// can fork until [`Events::configure`].
    ///
    /// # Errors
    /// The system has no sockets left.
    pub fn of_processes(blocks: [RawMem; 2], history: History) -> std::io::Result<Self> {
        let handover = Handover::new()?;
        let events = Self::new(Memory::shared(blocks), history, RING_OF_WORKER);
        events.shared.handover.get_or_init(|| handover);
        Ok(events)
    }

    /// What the member remembers, which includes its events.
    #[inline]
    pub fn history(&self) -> &History {
        &self.shared.history
    }

    /// Prepares for the requests of a policy that is about to be active.
    pub fn configure(&self, rules: &RuleTable) {
        let shared = &self.shared;
        coverage::begin(rules, &shared.history.rules);
        let mut all = (0..=RuleIdx::MAX).take(rules.rules().len());
        if all.any(|rule| notify::is_set(rules.extensions(rule))) {
            shared.memory.allocate();
            shared
                .crossings
                .get_or_init(|| ArrayQueue::new(self.ring_len));
            shared.watches.allocate(self.ring_len);
            self.start_logger();
        }
        if rules.any_bans() {
            shared.bans.get_or_init(|| ArrayQueue::new(BANS_MAX));
            self.start_logger();
        }
        let receiver = Receiver::of(rules.attributes().attributes());
        if shared.outbox.set_receiver(receiver, &shared.memory) {
            self.start_poster();
        }
    }

    /// Has keys looked at again through `reader`, two heartbeats after their last request. It is
    /// `None` for a member without peers.
    pub fn look_again(&self, reader: Option<Reader>, heartbeat_ns: u64) {
        let watches = &self.shared.watches;
        watches.set_reader(reader, Duration::from_nanos(heartbeat_ns));
        if self.shared.crossings.get().is_some() {
            watches.allocate(self.ring_len);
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
    }

    fn start_poster(&self) {
        #[cfg(feature = "lookup-url")]
        self.spawn("gabion-post", post::run);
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

    /// Gives an id to an event that every member has for itself, such as a reload. Members agree
    /// on it if the same thing has happened to them in the same minute. spec: evt-5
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
    pub(crate) fn note_reset(&self, key: Key, at_ms: u64) {
        self.shared.memory.note_reset(key, at_ms);
    }

    /// What tells it of the resets that a driver learns.
    pub fn reset_listener(&self) -> ResetListener {
        let shared = Arc::clone(&self.shared);
        Box::new(move |key, at_ms| shared.memory.note_reset(key, at_ms))
    }

    /// Notes that a process has started under some configuration. If it replaces one that has
    /// crashed, keys report their thresholds again, since that may not have passed them on.
    pub fn note_worker(&self, number: usize, configuration: u64) {
        let memory = &self.shared.memory;
        if memory.replace_worker(number, configuration) == Some(configuration) {
            memory.forget_reported();
        }
    }

    pub(crate) fn count(&self, count: Count) -> u64 {
        self.shared.memory.count(count)
    }

    /// Why the last post has failed, if it has.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.shared.memory.failure()
    }

    /// Logs what requests have left, and waits up to `patience` for the receiver to take it all.
    pub fn flush(&self, patience: Duration) {
        Self::report_undelivered(self.deliver(patience));
    }

    /// As [`Events::flush`], for a process of this configuration. If another has replaced that,
    /// its processes get what the receiver has not taken.
    pub fn retire(&self, configuration: u64) {
        let shared = &self.shared;
        let mut left = self.deliver(FLUSH_MAX);
        if let Some(handover) = shared.handover.get() {
            if left > 0 && shared.memory.latest_configuration() != configuration {
                handover.offer(&shared.outbox, &shared.memory);
                left = shared.outbox.flush(Instant::now());
            }
        }
        Self::report_undelivered(left);
    }

    /// Returns how many events are left.
    fn deliver(&self, patience: Duration) -> usize {
        if let Some(handover) = self.shared.handover.get() {
            handover.leave();
        }
        let start = Instant::now();
        while self.shared.work(true) && start.elapsed() < FLUSH_MAX {}
        self.shared.take_relayed();
        self.shared.outbox.flush(start + patience.min(FLUSH_MAX))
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
            // That thread drops the member itself if it was looking at its counters.
            if logger.thread().id() != thread::current().id() {
                let _ = logger.join(); // a panic ended it: there is nothing more to end
            }
        }
        self.shared.outbox.close(&self.shared.memory);
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn run(&self) {
        loop {
            let is_closed = self.is_closed.load(Ordering::Relaxed);
            while self.work(false) {}
            if is_closed {
                return;
            }
            self.take_relayed();
            if let Some(handover) = self.handover.get() {
                handover.accept(&self.outbox, &self.memory);
            }
            thread::park_timeout(POLL);
        }
    }

    /// Returns whether there may be more to do. `is_last` if nothing can wait until it is due.
    fn work(&self, is_last: bool) -> bool {
        let has_looked = self.look(is_last);
        self.step() || has_looked
    }

    /// Empties the ring, and logs some events. Returns whether there were any.
    fn step(&self) -> bool {
        let mut unlogged = lock(&self.unlogged);
        if let Some(ring) = self.crossings.get() {
            let space = UNLOGGED_MAX - unlogged.len();
            unlogged.extend(std::iter::from_fn(|| ring.pop()).take(space));
        }
        let mut events = Vec::new();
        let count = unlogged.len().min(LOGGED_PER_STEP);
        for crossing in unlogged.drain(..count) {
            events.extend(crossing.events());
        }
        if let Some(ring) = self.bans.get() {
            events.extend(std::iter::from_fn(|| Some(*ring.pop()?)).take(LOGGED_PER_STEP));
        }
        if events.is_empty() {
            unlogged.shrink_to_fit();
            return false;
        }
        self.publish(&events);
        true
    }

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

    fn remember(&self, event: &Event) {
        if let Ok(serde_json::Value::Object(fields)) = serde_json::to_value(event) {
            let time_s = event.time_ns / 1_000_000_000;
            self.history.journal.add(fields, time_s);
        }
    }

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

/// Why no event could be posted to the policy's receiver, if its files show that.
#[cfg(feature = "lookup-url")]
pub fn receiver_problem(rules: &RuleTable) -> Option<String> {
    let receiver = Receiver::of(rules.attributes().attributes())?;
    post::check(receiver)
        .err()
        .map(|why| format!("events: {why}"))
}

/// Emits an event, or only logs it if its cause belongs to no running member.
pub(crate) fn emit(events: Option<&Events>, event: Event) {
    match events {
        Some(events) => events.emit(event),
        None => event.log(),
    }
}

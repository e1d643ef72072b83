//! Holds the events that wait to be posted to the policy's receiver, in bounded memory.
//!
//! Events are posted in order, as JSON arrays, and again with exponential backoff until the
//! receiver answers 2xx. If a reload changes the receiver, the waiting events go to the new one. If
//! a reload removes the receiver, they are dropped.
//!
//! The thread that posts takes a [`Batch`], and holds no lock while it waits for the answer. So a
//! slow receiver delays neither the log, nor a request, nor a reload. A full backlog drops its
//! oldest events. A process that stops logs what is in its queues, and waits at most 2 s for the
//! receiver. Every dropped event is counted. After a loss, the member forgets which thresholds it
//! has reported, so that keys report them again.
// defines: evt-8
#![cfg_attr(not(feature = "client"), allow(dead_code))]

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use gabion_rule::receiver::Receiver;
use gabion_support::sync::lock;

use super::memory::{Count, Failure, Memory};

/// About 200,000 events. Beyond it the oldest are dropped.
const BACKLOG_BYTES_MAX: usize = 64 << 20;
/// The backlog's memory. The allocator and the queue add about an eighth to each text.
pub(super) const BYTES_MAX: usize = BACKLOG_BYTES_MAX + BACKLOG_BYTES_MAX / 8;
/// Below the 100 kB that common web frameworks accept by default.
const BODY_BYTES_MAX: usize = 96_000;
/// The pause after a first failure. It doubles with each further failure, up to `RETRY_MAX`.
const RETRY_FIRST: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// How often a lasting failure is logged.
const REPEAT_LOG: Duration = Duration::from_secs(60);
const TOO_LARGE: Failure = Failure::Status(413);

#[derive(Default)]
pub(super) struct Outbox {
    state: Mutex<State>,
    /// Wakes `wait` and `flush` when the state changes.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    receiver: Option<Receiver>,
    /// Whether the thread that posts has been started.
    has_poster: bool,
    /// As JSON, from the oldest.
    waiting: VecDeque<Box<str>>,
    waiting_bytes: usize,
    /// A copy of the batch that is being posted, so that a stop can count those events or hand them
    /// to another process.
    in_flight: Vec<Box<str>>,
    /// How often the size of a body was halved, because this receiver answered 413.
    halvings: u32,
    /// Set while posts fail.
    retry: Option<Retry>,
    /// Whether any events were dropped since the backlog was last empty.
    has_dropped: bool,
    /// Set while the process is stopping, when retries do not back off.
    is_flushing: bool,
    /// Set by `close`. No more events are accepted, and the thread that posts ends.
    is_closed: bool,
}

/// The backoff after a failed post.
#[derive(Clone, Copy)]
struct Retry {
    /// When the last post failed.
    failed: Instant,
    /// How long after that the next post is due.
    pause: Duration,
    /// When the failure was last logged.
    logged: Instant,
}

/// The events of one post.
pub(super) struct Batch {
    pub(super) receiver: Receiver,
    events: Vec<Box<str>>,
}

impl Batch {
    /// A JSON array.
    pub(super) fn body(&self) -> String {
        format!("[{}]", self.events.join(","))
    }
}

/// A post that has failed.
pub(super) struct Refusal {
    /// The status, or the lack of an answer.
    pub(super) failure: Failure,
    /// The reason, for the log.
    pub(super) why: String,
    /// The receiver's `Retry-After`. It can lengthen the pause, but not beyond `RETRY_MAX`.
    pub(super) retry_after: Option<Duration>,
}

impl State {
    fn pop(&mut self) -> Option<Box<str>> {
        let event = self.waiting.pop_front()?;
        self.waiting_bytes -= event.len();
        Some(event)
    }

    /// Drops the oldest events until the backlog is within its bound.
    fn trim(&mut self, memory: &Memory) {
        while self.waiting_bytes > BACKLOG_BYTES_MAX && self.pop().is_some() {
            memory.add(Count::BacklogFull, 1);
            self.has_dropped = true;
        }
    }

    fn undelivered(&self) -> usize {
        self.waiting.len() + self.in_flight.len()
    }

    /// The time until the next post; `None` if there is nothing to post.
    fn pause(&self) -> Option<Duration> {
        self.waiting.front()?;
        let Some(retry) = self.retry else {
            return Some(Duration::ZERO);
        };
        let pause = if self.is_flushing {
            RETRY_FIRST
        } else {
            retry.pause
        };
        Some(pause.saturating_sub(retry.failed.elapsed()))
    }

    /// Moves the oldest events that fit one body to `in_flight`. It always takes at least one.
    fn take(&mut self) -> Option<Batch> {
        let receiver = self.receiver.clone()?;
        let mut events = Vec::from_iter(self.pop());
        let mut bytes = events.first()?.len() + "[]".len();
        while let Some(next) = self.waiting.front() {
            bytes += ",".len() + next.len();
            if bytes > BODY_BYTES_MAX >> self.halvings {
                break;
            }
            events.extend(self.pop());
        }
        self.in_flight.clone_from(&events);
        Some(Batch { receiver, events })
    }

    /// Drops everything that is not delivered.
    fn abandon(&mut self, memory: &Memory) {
        let count = self.undelivered();
        if count > 0 {
            memory.add(Count::Abandoned, count as u64);
            // Other processes of this member go on, and can report the thresholds again.
            memory.forget_reported();
        }
        self.waiting = VecDeque::new();
        self.waiting_bytes = 0;
        self.in_flight.clear();
        self.end_failure(memory);
    }

    fn end_failure(&mut self, memory: &Memory) {
        if self.retry.take().is_some() {
            memory.set_failure(None);
        }
    }

    fn delivered(&mut self, batch: &Batch, memory: &Memory) {
        memory.add(Count::Delivered, batch.events.len() as u64);
        memory.set_failure(None);
        if self.retry.take().is_some() {
            let origin = batch.receiver.origin();
            tracing::info!(event = "events_delivered", "{origin} takes events again");
        }
        if self.waiting.is_empty() {
            self.waiting.shrink_to_fit();
            // Keys report again only now, when the backlog has space for their events.
            if std::mem::take(&mut self.has_dropped) {
                memory.forget_reported();
            }
        }
    }

    /// Puts a batch back at the front of the backlog, and schedules the next attempt.
    fn refused(&mut self, batch: Batch, refusal: &Refusal, memory: &Memory) {
        let can_be_split = batch.events.len() > 1;
        for event in batch.events.into_iter().rev() {
            self.waiting_bytes += event.len();
            self.waiting.push_front(event);
        }
        self.trim(memory);
        // The failure of a receiver that has been replaced must not delay the new one.
        if self.receiver.as_ref() != Some(&batch.receiver) {
            return;
        }
        // The receiver takes only smaller bodies, so half the size is tried without a further
        // backoff. A single event cannot be split, and is retried like any other failure.
        if refusal.failure == TOO_LARGE && can_be_split {
            self.halvings += 1;
            return;
        }
        memory.set_failure(Some(refusal.failure));
        let now = Instant::now();
        let mut logged = self.retry.map_or(now, |retry| retry.logged);
        if self.retry.is_none() || logged.elapsed() >= REPEAT_LOG {
            logged = now;
            tracing::error!(
                event = "events_undelivered",
                "{} events wait for {}, and will be posted again: {}",
                self.waiting.len(),
                batch.receiver.origin(),
                refusal.why
            );
        }
        let backoff = self.retry.map_or(RETRY_FIRST, |retry| retry.pause * 2);
        let pause = backoff.max(refusal.retry_after.unwrap_or_default());
        self.retry = Some(Retry {
            failed: now,
            pause: pause.min(RETRY_MAX),
            logged,
        });
    }
}

impl Outbox {
    /// Sets the receiver, at the start or after a reload. The waiting events go to the new
    /// receiver, or are dropped if there is none. Returns whether a thread must be started to post.
    pub(super) fn set_receiver(&self, receiver: Option<&Receiver>, memory: &Memory) -> bool {
        let mut state = lock(&self.state);
        if state.receiver.as_ref() == receiver {
            return false;
        }
        state.receiver = receiver.cloned();
        state.halvings = 0;
        state.end_failure(memory);
        self.changed.notify_all();
        if receiver.is_none() {
            state.abandon(memory);
            return false;
        }
        !std::mem::replace(&mut state.has_poster, true)
    }

    pub(super) fn has_receiver(&self) -> bool {
        lock(&self.state).receiver.is_some()
    }

    pub(super) fn push(&self, events: Vec<String>, memory: &Memory) {
        let mut state = lock(&self.state);
        if state.receiver.is_none() || state.is_closed {
            return;
        }
        for event in events {
            state.waiting_bytes += event.len();
            state.waiting.push_back(event.into());
        }
        state.trim(memory);
        self.changed.notify_all();
    }

    /// The next post, if it is due now.
    pub(super) fn take_due(&self) -> Option<Batch> {
        let mut state = lock(&self.state);
        if state.pause()?.is_zero() {
            state.take()
        } else {
            None
        }
    }

    /// Waits until a post is due. Returns false once the outbox is closed.
    pub(super) fn wait(&self) -> bool {
        let mut state = lock(&self.state);
        while !state.is_closed {
            state = match state.pause() {
                Some(Duration::ZERO) => return true,
                Some(pause) => {
                    let woken = self.changed.wait_timeout(state, pause);
                    let (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
                    state
                }
                None => (self.changed.wait(state)).unwrap_or_else(PoisonError::into_inner),
            };
        }
        false
    }

    /// Takes the result of a post. It logs while it holds the lock, so that nothing is logged after
    /// `close` has returned.
    pub(super) fn finish(&self, batch: Batch, result: Result<(), Refusal>, memory: &Memory) {
        let mut state = lock(&self.state);
        if std::mem::take(&mut state.in_flight).is_empty() {
            return; // they were abandoned meanwhile
        }
        match result {
            Ok(()) => state.delivered(&batch, memory),
            Err(refusal) => state.refused(batch, &refusal, memory),
        }
        self.changed.notify_all();
    }

    /// Posts without long pauses until the deadline, and returns how many events are left.
    pub(super) fn flush(&self, deadline: Instant) -> usize {
        let mut state = lock(&self.state);
        state.is_flushing = true;
        self.changed.notify_all();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let woken = self
            .changed
            .wait_timeout_while(state, timeout, |state| state.undelivered() > 0);
        let (mut state, _) = woken.unwrap_or_else(PoisonError::into_inner);
        state.is_flushing = false;
        state.undelivered()
    }

    /// Removes all events that are not delivered, from the oldest, to hand them to another process.
    /// That includes a batch which is being posted, so the receiver may get those events twice.
    pub(super) fn take_all(&self) -> Vec<Box<str>> {
        let mut state = lock(&self.state);
        let mut all = std::mem::take(&mut state.in_flight);
        all.extend(std::iter::from_fn(|| state.pop()));
        all
    }

    pub(super) fn close(&self, memory: &Memory) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.abandon(memory);
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbox(memory: &Memory) -> Outbox {
        let outbox = Outbox::default();
        let receiver = Receiver::new("http://127.0.0.1:1").unwrap();
        assert!(outbox.set_receiver(Some(&receiver), memory));
        outbox
    }

    fn refusal(status: u16) -> Result<(), Refusal> {
        Err(Refusal {
            failure: Failure::Status(status),
            why: String::new(),
            retry_after: None,
        })
    }

    /// Events of 1,024 bytes, each of which is its number.
    fn numbered(count: usize) -> Vec<String> {
        Vec::from_iter((0..count).map(|number| format!("{number:1024}")))
    }

    fn numbers(batch: &Batch) -> Vec<usize> {
        serde_json::from_str(&batch.body()).unwrap()
    }

    #[test]
    fn a_full_backlog_drops_and_counts_its_oldest_events() {
        let memory = Memory::private();
        let outbox = outbox(&memory);
        outbox.push(numbered(65_536 + 7), &memory);
        assert_eq!(memory.count(Count::BacklogFull), 7);
        let batch = outbox.take_due().unwrap();
        assert_eq!(numbers(&batch), Vec::from_iter(7..100));
        outbox.close(&memory);
        outbox.finish(batch, Ok(()), &memory);
        assert_eq!(memory.count(Count::Abandoned), 65_536);
        assert_eq!(memory.count(Count::Delivered), 0);
    }

    #[test]
    fn a_body_that_is_too_large_is_halved_and_any_other_refusal_is_retried_later() {
        let memory = Memory::private();
        let outbox = outbox(&memory);
        outbox.push(numbered(100), &memory);
        outbox.finish(outbox.take_due().unwrap(), refusal(413), &memory);
        let batch = outbox.take_due().unwrap();
        assert_eq!(numbers(&batch), Vec::from_iter(0..46));
        outbox.finish(batch, refusal(400), &memory);
        assert_eq!(memory.failure(), Some(Failure::Status(400)));
        assert!(outbox.wait());
        let batch = outbox.take_due().unwrap();
        assert_eq!(numbers(&batch), Vec::from_iter(0..46));
        outbox.finish(batch, Ok(()), &memory);
        assert_eq!(memory.failure(), None);
        assert_eq!(outbox.flush(Instant::now()), 54);
    }
}

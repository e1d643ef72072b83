//! Carries admin writes and surveys to the worker that runs the driver, and its responses back.
//!
//! A tray's state is one word: a deadline in nanoseconds, whose lowest two bits hold the phase. A
//! tray is free again after its deadline, so a worker that dies blocks nobody. The rest of the tray
//! is a [`Board`], which holds the request, and later the response.
//!
//! ```text
//! free --claim--> 0 --send--> SENT --receive--> RECEIVED --answer--> ANSWERED --collect--> free
//! ```
//!
//! Every step is a compare-and-swap that includes the deadline, so it fails once the tray has gone
//! to another request.

use gabion_rule::Monotonic;
use gabion_table::{Mem, RawMem};

use crate::memory::board::{Board, Posted};

/// How long a write keeps its tray. A new driver holds a key's reset back until it has its peers'
/// counts, and this must be longer than that wait.
const TIMEOUT_NS: u64 = 30_000_000_000;
/// Longer than a survey waits for its turn and for its answers.
#[cfg(feature = "ngx-module")]
const SURVEY_TIMEOUT_NS: u64 = 3_000_000_000;
const TRAYS: usize = 16;
/// Surveys use only this many of the trays. Anyone may ask for a survey, so the others are kept for
/// writes.
#[cfg(feature = "ngx-module")]
const SURVEY_TRAYS: usize = 8;
const TRAY_WORDS: usize = 16 << 10;

const PHASE_BITS: u64 = 3;
const SENT: u64 = 1;
const RECEIVED: u64 = 2;
const ANSWERED: u64 = 3;

/// The deadline in a state word.
fn deadline_of(state: u64) -> Monotonic {
    Monotonic::from_nanos(state & !PHASE_BITS)
}

/// A fixed number of request trays in shared memory.
#[derive(Debug)]
pub(crate) struct Mailbox(RawMem);

/// Identifies one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    /// The index of its tray's first word, which holds the state.
    word: usize,
    /// When the tray is free again. It also tells this request from later ones in the same tray.
    deadline: Monotonic,
}

impl Ticket {
    /// Whether its tray may have gone to another request.
    pub(crate) fn has_expired(self, now: Monotonic) -> bool {
        now >= self.deadline
    }

    /// The state word of its tray in this phase.
    fn state(self, phase: u64) -> u64 {
        self.deadline.as_nanos() | phase
    }

    fn buffer(self) -> Board {
        Board {
            pointer: self.word + 1,
            start: self.word + 2,
            end: self.word + TRAY_WORDS,
        }
    }
}

impl Mailbox {
    pub(crate) const BYTES: usize = 8 * TRAYS * TRAY_WORDS;
    /// The longest request or response.
    ///
    /// A tray has 8 bytes in each word. Without its state and pointer, it has two halves that each
    /// start with a checksum: `(TRAY_WORDS - 2) / 2 - 1` words of text.
    pub(crate) const MESSAGE_BYTES: usize = 4 * TRAY_WORDS - 16;

    pub(crate) fn new(memory: RawMem) -> Self {
        Self(memory)
    }

    fn trays(&self) -> impl Iterator<Item = (usize, u64)> + '_ {
        (0..TRAYS).map(|tray| (tray * TRAY_WORDS, self.0.load(tray * TRAY_WORDS)))
    }

    fn is_in(&self, ticket: Ticket, phase: u64) -> bool {
        self.0.load(ticket.word) == ticket.state(phase)
    }

    /// Moves a tray to the phase `to` from the one before it.
    fn advance(&self, ticket: Ticket, to: u64) -> bool {
        let next = ticket.state(to);
        self.0.cas(ticket.word, next - 1, next).is_ok()
    }

    fn read(&self, ticket: Ticket) -> Option<String> {
        match ticket.buffer().read(&self.0) {
            Posted::Text(text) => Some(text),
            Posted::Nothing | Posted::Torn => None,
        }
    }

    /// Queues a request; `None` while every tray is taken, or if the request is longer than
    /// `MESSAGE_BYTES`.
    pub(crate) fn send(&self, request: &str, now: Monotonic) -> Option<Ticket> {
        self.send_in(TRAYS, request, now, TIMEOUT_NS)
    }

    /// As [`Mailbox::send`], for a survey.
    #[cfg(feature = "ngx-module")]
    pub(crate) fn send_survey(&self, request: &str, now: Monotonic) -> Option<Ticket> {
        self.send_in(SURVEY_TRAYS, request, now, SURVEY_TIMEOUT_NS)
    }

    fn send_in(
        &self,
        trays: usize,
        request: &str,
        now: Monotonic,
        timeout_ns: u64,
    ) -> Option<Ticket> {
        let deadline = deadline_of((now + timeout_ns).as_nanos());
        let ticket = self.claim(trays, now, deadline)?;
        // The request is too long. Its tray stays claimed until the deadline.
        if !ticket.buffer().post(&self.0, request) {
            return None;
        }
        self.advance(ticket, SENT).then_some(ticket)
    }

    /// Takes one of the first `trays` trays that is free or has expired.
    fn claim(&self, trays: usize, now: Monotonic, deadline: Monotonic) -> Option<Ticket> {
        for (word, state) in self.trays().take(trays) {
            // The state is the deadline, give or take its phase. A free tray's state is 0.
            if state > now.as_nanos() {
                continue;
            }
            if self.0.cas(word, state, deadline.as_nanos()).is_ok() {
                return Some(Ticket { word, deadline });
            }
        }
        None
    }

    /// Takes the request that expires first. Only one worker has it at a time.
    pub(crate) fn receive(&self, now: Monotonic) -> Option<(Ticket, String)> {
        let sent = self
            .trays()
            .filter(|(_, state)| state & PHASE_BITS == SENT && *state > now.as_nanos());
        let (word, state) = sent.min_by_key(|(_, state)| *state)?;
        let deadline = deadline_of(state);
        let ticket = Ticket { word, deadline };
        // The text is read first. If the swap then succeeds, the tray still belonged to this
        // request.
        let request = self.read(ticket)?;
        self.advance(ticket, RECEIVED).then_some((ticket, request))
    }

    /// Answers a request, unless its tray has gone to another.
    pub(crate) fn answer(&self, ticket: Ticket, response: &str) {
        if !self.is_in(ticket, RECEIVED) {
            return;
        }
        if ticket.buffer().post(&self.0, response) {
            self.advance(ticket, ANSWERED);
        }
    }

    /// Queues a received request again, with its old deadline, so that the next driver takes it.
    pub(crate) fn put_back(&self, ticket: Ticket) {
        // It fails if the tray has gone to another request.
        let _ = self
            .0
            .cas(ticket.word, ticket.state(RECEIVED), ticket.state(SENT));
    }

    /// Takes the response, if there is one yet, and frees the tray.
    pub(crate) fn collect(&self, ticket: Ticket) -> Option<String> {
        if !self.is_in(ticket, ANSWERED) {
            return None;
        }
        let response = self.read(ticket)?;
        self.0.cas(ticket.word, ticket.state(ANSWERED), 0).ok()?;
        Some(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_trays_are_reused_and_late_answers_are_dropped() {
        let mailbox = Mailbox::new(RawMem::private(Mailbox::BYTES).unwrap());
        let sent =
            (0..99).filter_map(|n| mailbox.send(&n.to_string(), Monotonic::from_nanos(n * 8)));
        assert_eq!(sent.count(), TRAYS);
        let (stale, request) = mailbox.receive(Monotonic::from_nanos(999)).unwrap();
        assert_eq!(request, "0");
        let later = Monotonic::from_nanos(2 * TIMEOUT_NS);
        let longest = "x".repeat(Mailbox::MESSAGE_BYTES);
        let ticket = mailbox.send(&longest, later).unwrap();
        assert_eq!(mailbox.receive(later), Some((ticket, longest)));
        assert_eq!(mailbox.receive(later), None);
        mailbox.answer(stale, "late");
        assert_eq!(mailbox.collect(ticket), None);
        mailbox.answer(ticket, "done");
        assert_eq!(mailbox.collect(stale), None);
        assert_eq!(mailbox.collect(ticket).as_deref(), Some("done"));
    }
}

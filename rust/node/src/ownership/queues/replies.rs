//! Handles the owners' replies to the asks of waiters. spec: que-2
//!
//! # Waiting for quota
//!
//! A window or a token bucket with a queue is exact. It excludes the options `delay`, `overdraft`,
//! `strict` and nginx's `local`. Each request joins its line, and every waiter asks. The owner
//! keeps an ask that does not fit, replies with an estimate of its wait, and grants it when it
//! fits. A cost above the limit, a ban and a limit of 0 are denied at once, since waiting would not
//! help.
//!
//! A member uses a grant only once its own counter agrees, so that a clock which is behind charges
//! no window that is used up. If the decision lacks the quota all the same, the request rejoins,
//! and its line asks nothing for the minimum of the exact timeout (50 to 500 ms by default).
// defines: que-10

use gabion_admit::exact::Ruling;
use gabion_admit::queue::Exit;
use gabion_admit::{Outcome, Reading};

use super::Queuer;
use super::line::Line;
use super::waiter::{LineId, NEVER, Turn};
use crate::limits::SECOND;
use crate::ownership::asker::Reply;

/// A longer estimate shows that charged hits fill the limit, and not attempts that are running. An
/// implied queue waits only for the latter. spec: pace-11
const ATTEMPTS_WAIT_MAX_NS: u64 = SECOND;

impl Queuer<'_, '_> {
    /// Acts on an owner's reply to a waiter's current ask.
    pub(in crate::ownership) fn on_reply(&mut self, ticket: u64, reply: Reply) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        // The owner is alive, so the timer that would decide the ask locally (a lapse) stops.
        waiter.turn_at = NEVER;
        let claim = waiter.need().claim;
        let is_for_quota = !claim.hold.is_for_slot();
        match reply {
            Reply::Full => self.contend(ticket),
            Reply::Expected(wait_ns) => {
                let id = waiter.line();
                self.ask_with_all(id);
                self.expect(ticket, wait_ns);
            }
            Reply::Ruled(Ruling::Granted(reading)) if is_for_quota => {
                self.on_quota(ticket, reading)
            }
            Reply::Ruled(Ruling::Granted(reading)) => {
                self.give_turn(ticket, Turn::Granted(reading))
            }
            // The owner has not kept an ask for quota that could fit later.
            Reply::Ruled(Ruling::Denied(verdict)) if is_for_quota && claim.hits <= claim.limit => {
                self.ask_later(ticket, verdict.retry_after_ns);
            }
            // Any other denial is final, since waiting would not help.
            Reply::Ruled(ruling) => {
                if let Some(waiter) = self.take(ticket) {
                    self.dismiss(waiter, ruling);
                }
            }
        }
    }

    /// Has all waiters of a line ask again, and not only the fronts as after a [`Queuer::pause`].
    /// An estimate shows that the owner keeps the asks that do not fit.
    fn ask_with_all(&mut self, id: LineId) {
        if let Some(line) = self.queues.lines.get_mut(&id)
            && line.asks_with_front
        {
            line.asks_with_front = false;
            self.queues.unbalance(id);
        }
    }

    /// Follows an estimate: the request goes on waiting, or is denied now if its turn would come
    /// too late. spec: que-11
    fn expect(&mut self, ticket: u64, wait_ns: u64) {
        let Some(waiter) = self.queues.waiters.get(&ticket) else {
            return;
        };
        let served_at = self.step.times.mono.saturating_add(wait_ns);
        if let Some(line) = self.queues.lines.get_mut(&waiter.line()) {
            line.expected_at = Some(served_at);
        }
        // A turn beyond the queue's timeout counts as a full queue, and a turn beyond only the
        // caller's deadline as a timeout.
        let is_implied = waiter
            .need()
            .place
            .is_some_and(|place| place.queue.is_implied);
        let is_used_up = is_implied && wait_ns > ATTEMPTS_WAIT_MAX_NS;
        let exit = if is_used_up || served_at > waiter.timeout_at() {
            Exit::Full
        } else if served_at > waiter.deadline {
            Exit::TimedOut
        } else {
            return self.contend(ticket);
        };
        if let Some(waiter) = self.take(ticket) {
            let ruling = exit.ruling(&waiter.need().claim, wait_ns.max(1));
            self.dismiss(waiter, ruling);
        }
    }

    /// Takes a grant of quota once this member's own counter agrees. If its clock is behind the
    /// owner's, the hits would otherwise be charged to the window that is used up.
    fn on_quota(&mut self, ticket: u64, reading: Reading) {
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        let local = self.step.books.peek(&waiter.need().claim);
        let Some(denial) = local.filter(|verdict| verdict.outcome == Outcome::Denied) else {
            return self.give_turn(ticket, Turn::Granted(reading));
        };
        let times = self.step.times;
        // A short wait keeps the grant until this member's counter agrees. For a longer one, the
        // line gives its asks back and asks again later.
        if denial.retry_after_ns > times.timeout.min_ns {
            return self.ask_later(ticket, denial.retry_after_ns);
        }
        // The waiter's timer gives it the turn at `turn_at`.
        waiter.early_grant = Some(reading);
        waiter.turn_at = times.mono + denial.retry_after_ns;
        self.queues.rearm(ticket);
    }

    /// Has a waiter's line withdraw its asks, and ask again when the owner can grant one.
    fn ask_later(&mut self, ticket: u64, wait_ns: u64) {
        let Some(id) = self.queues.waiters.get(&ticket).map(|waiter| waiter.line()) else {
            return;
        };
        self.expect(ticket, wait_ns);
        if self.queues.contains(ticket) {
            // Quota can also return sooner, by a refund or a reset, so the pause is capped.
            self.pause(id, wait_ns.min(self.step.times.timeout.max_ns));
        }
    }

    /// Has a line ask nothing for a while, and then only with its fronts.
    pub(super) fn pause(&mut self, id: LineId, for_ns: u64) {
        let until = self.step.times.mono + for_ns;
        if let Some(line) = self.queues.lines.get_mut(&id) {
            line.asks_with_front = true;
            line.paused_until = until;
        }
        self.queues.pauses.insert((until, id));
        self.queues.unbalance(id);
    }

    /// Restarts the lapse timers after asks have moved to new owners, which must answer in time
    /// too. An ask that its owner has told to wait has no such timer.
    pub(in crate::ownership) fn follow_owners(&mut self) {
        let times = self.step.times;
        let lines = self.queues.lines.values();
        for ticket in Vec::from_iter(lines.flat_map(Line::asking)) {
            if let Some(waiter) = self.queues.waiters.get_mut(&ticket)
                && !self.asker.is_full((ticket, waiter.current))
            {
                waiter.turn_at = waiter.turn_at.min(times.mono + times.timeout.max_ns);
                self.queues.rearm(ticket);
            }
        }
    }
}

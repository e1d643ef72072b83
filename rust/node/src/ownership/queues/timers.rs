//! The timers of waiters, of paused lines and of a recall. spec: que-2, que-4, que-9

use gabion_admit::exact::{Ending, Lapse};
use gabion_admit::queue::Exit;
use gabion_rule::Monotonic;

use super::waiter::{NEVER, Turn};
use super::{Queuer, Queues};

impl Queues {
    /// Sets a waiter's one timer to the earliest of its times, after any change to the waiter or to
    /// its line's state.
    pub(super) fn rearm(&mut self, ticket: u64) {
        let Some(waiter) = self.waiters.get_mut(&ticket) else {
            return;
        };
        let line = self.lines.get(&waiter.line());
        // Until the key is known to be full, the request waits for the owner's answer and not for
        // its turn, so the queue's timeout does not apply.
        let timeout_at = if line.is_some_and(|line| line.is_contended) {
            waiter.timeout_at().min(self.closing_at.unwrap_or(NEVER))
        } else {
            NEVER
        };
        // The caller's deadline always applies.
        let deadline = timeout_at.min(waiter.deadline);
        self.timers.remove(&(waiter.due, ticket));
        waiter.due = deadline.min(waiter.turn_at).min(waiter.grace_until);
        self.timers.insert((waiter.due, ticket));
    }

    /// Makes every wait in a contended line end by this time, because the member is stopping.
    pub(in crate::ownership) fn close(&mut self, deadline: Monotonic) {
        self.closing_at = Some(deadline);
        for ticket in Vec::from_iter(self.waiters.keys().copied()) {
            self.rearm(ticket);
        }
    }

    pub(in crate::ownership) fn deadline(&self) -> Option<Monotonic> {
        let deadlines = [
            self.timers.first().map(|(due, _)| *due),
            self.pauses.first().map(|(due, _)| *due),
            self.recall.as_ref().map(|recall| recall.until),
        ];
        deadlines.into_iter().flatten().min()
    }
}

impl Queuer<'_, '_> {
    /// Handles the timers that are due.
    pub(in crate::ownership) fn expire(&mut self) {
        let now = self.step.times.mono;
        self.end_recall_if_due(now);
        while let Some(&(due, id)) = self.queues.pauses.first()
            && due <= now
        {
            self.queues.pauses.pop_first();
            // The pause is over, so the line is queued to send its asks again.
            self.queues.unbalance(id);
        }
        while let Some(&(due, ticket)) = self.queues.timers.first()
            && due <= now
        {
            self.on_timer(ticket, now);
        }
    }

    /// Handles one waiter's timer. Every branch rearms the timer or removes the waiter from its
    /// line, so the loop in `expire` ends.
    fn on_timer(&mut self, ticket: u64, now: Monotonic) {
        let waiter = &self.queues.waiters[&ticket];
        let is_contended = self.queues.lines[&waiter.line()].is_contended;
        if waiter.grace_until <= now {
            self.end_grace(ticket, is_contended);
        } else if let Some(reading) = waiter.early_grant {
            self.give_turn(ticket, Turn::Granted(reading));
        } else if waiter.turn_at <= now || !is_contended {
            // The owner has not answered, by the lapse timer or by the caller's deadline. Only a
            // key that is known to be full may deny a request, so the claim lapses.
            let ask = self
                .asker
                .withdraw((ticket, waiter.current), Ending::Unused, self.step);
            let lapse = ask.map_or(Lapse::NoOwner, |ask| ask.lapse());
            self.give_turn(ticket, Turn::Lapsed(lapse));
        } else if let Some(waiter) = self.take(ticket) {
            self.refuse(waiter, Exit::TimedOut);
        }
    }

    /// The end of the grace period for a request that arrives beyond its queue's size. A slot may
    /// have been freed just before it came, so it gets the time that any request has to learn of
    /// that.
    pub(super) fn end_of_grace(&self) -> Monotonic {
        let times = self.step.times;
        times.mono + times.timeout.for_claims(1, times.round_trip_ns).max(1)
    }

    /// Makes a request that came beyond its queue's size fit, or denies it.
    fn end_grace(&mut self, ticket: u64, is_contended: bool) {
        // Until the owner has reported the key as full, the grace period is renewed.
        let grace_until = if is_contended {
            NEVER
        } else {
            self.end_of_grace()
        };
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        waiter.grace_until = grace_until;
        let mut displaced = None;
        if is_contended && let Some(line) = self.queues.lines.get_mut(&waiter.line()) {
            // The waiter counts towards the size from now on. If the line is then too long, it or a
            // waiter of a tenant with more requests must leave.
            displaced = line.settle(waiter.position());
        }
        self.queues.rearm(ticket);
        if let Some(waiter) = displaced.and_then(|ticket| self.take(ticket)) {
            self.refuse(waiter, Exit::Full);
        }
    }
}

//! The timers of waiters, of paused lines and of a recall. spec: que-2, que-4, que-9

use gabion_admit::exact::{Ending, Lapse};
use gabion_admit::queue::Exit;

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
        let timeout_ns = if line.is_some_and(|line| line.is_contended) {
            waiter.timeout_at_ns().min(self.closing_ns.unwrap_or(NEVER))
        } else {
            NEVER
        };
        // `until_ns` is the caller's deadline, which always applies.
        let deadline_ns = timeout_ns.min(waiter.until_ns);
        self.timers.remove(&(waiter.due_ns, ticket));
        waiter.due_ns = deadline_ns.min(waiter.turn_ns).min(waiter.grace_ns);
        self.timers.insert((waiter.due_ns, ticket));
    }

    /// Makes every wait in a contended line end by this time, because the member is stopping.
    pub(in crate::ownership) fn close(&mut self, mono_ns: u64) {
        self.closing_ns = Some(mono_ns);
        for ticket in Vec::from_iter(self.waiters.keys().copied()) {
            self.rearm(ticket);
        }
    }

    pub(in crate::ownership) fn deadline_ns(&self) -> Option<u64> {
        let deadlines = [
            self.timers.first().map(|(due_ns, _)| *due_ns),
            self.pauses.first().map(|(due_ns, _)| *due_ns),
            self.recall.as_ref().map(|recall| recall.until_ns),
        ];
        deadlines.into_iter().flatten().min()
    }
}

impl Queuer<'_, '_> {
    /// Handles the timers that are due.
    pub(in crate::ownership) fn expire(&mut self) {
        let now_ns = self.step.times.mono_ns;
        self.end_recall_if_due(now_ns);
        while let Some(&(due_ns, id)) = self.queues.pauses.first()
            && due_ns <= now_ns
        {
            self.queues.pauses.pop_first();
            // The pause is over, so the line is queued to send its asks again.
            self.queues.unbalance(id);
        }
        while let Some(&(due_ns, ticket)) = self.queues.timers.first()
            && due_ns <= now_ns
        {
            self.on_timer(ticket, now_ns);
        }
    }

    /// Handles one waiter's timer. Every branch rearms the timer or removes the waiter from its
    /// line, so the loop in `expire` ends.
    fn on_timer(&mut self, ticket: u64, now_ns: u64) {
        let waiter = &self.queues.waiters[&ticket];
        let is_contended = self.queues.lines[&waiter.line()].is_contended;
        if waiter.grace_ns <= now_ns {
            self.end_grace(ticket, is_contended);
        } else if let Some(reading) = waiter.early_grant {
            self.give_turn(ticket, Turn::Granted(reading));
        } else if waiter.turn_ns <= now_ns || !is_contended {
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
    pub(super) fn end_of_grace_ns(&self) -> u64 {
        let times = self.step.times;
        times.mono_ns + times.timeout.for_claims(1, times.round_trip_ns).max(1)
    }

    /// Makes a request that came beyond its queue's size fit, or denies it.
    fn end_grace(&mut self, ticket: u64, is_contended: bool) {
        // Until the owner has reported the key as full, the grace period is renewed.
        let next_ns = if is_contended {
            NEVER
        } else {
            self.end_of_grace_ns()
        };
        let Some(waiter) = self.queues.waiters.get_mut(&ticket) else {
            return;
        };
        waiter.grace_ns = next_ns;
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

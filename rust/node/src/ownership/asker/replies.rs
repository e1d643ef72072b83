//! Follows what owners say about asks.

use gabion_admit::Verdict;
use gabion_admit::exact::{Ending, Ruling};
use gabion_wire::Message;

use super::{Ask, Asker, ClaimId, OF_ASKER, reading};
use crate::ownership::{Step, ask_id};

/// What an owner has said about an ask.
#[derive(Clone, Copy, Debug)]
pub(in crate::ownership) enum Reply {
    /// Grants and slots exhaust the limit.
    Full,
    /// The ask waits for quota, for at least this many nanoseconds.
    Expected(u64),
    Ruled(Ruling),
}

impl Asker {
    /// Handles a message for the asking side. If it is a reply to an ask, returns it with the
    /// request's ticket, for the queues.
    pub(in crate::ownership) fn handle(
        &mut self,
        from: u64,
        message: Message,
        step: &mut Step<'_>,
    ) -> Option<(u64, Reply)> {
        match message {
            Message::Ended(id) => {
                self.on_ended(id, step);
                None
            }
            Message::Confirm {
                token: token @ OF_ASKER..,
                is_reply: true,
                ..
            } => {
                self.on_witness(from, token);
                None
            }
            Message::Full(id) => {
                let (at @ (ticket, _), ask) = self.awaiting(id, from)?;
                ask.is_full = true;
                self.on_full(at, step);
                Some((ticket, Reply::Full))
            }
            Message::Answer {
                id,
                used,
                reset_ns,
                wait_ns,
            } => {
                if let Some(id) = ask_id::estimated(id) {
                    let ((ticket, _), ask) = self.awaiting(id, from)?;
                    ask.is_full = true;
                    return Some((ticket, Reply::Expected(wait_ns)));
                }
                let (at @ (ticket, _), ask) = self.awaiting(id, from)?;
                let reading = reading(&ask.claim, used, reset_ns);
                // On the wire, a denial is an answer with a time to wait.
                let ruling = if wait_ns == 0 {
                    ask.is_granted = true;
                    Ruling::Granted(reading)
                } else {
                    self.take(at);
                    Ruling::Denied(Verdict::denied(reading, wait_ns))
                };
                self.on_ruling(at, ruling, step);
                Some((ticket, Reply::Ruled(ruling)))
            }
            _ => None,
        }
    }

    /// The ask with this id, if it still waits for that owner.
    fn awaiting(&mut self, id: u64, owner: u64) -> Option<(ClaimId, &mut Ask)> {
        let at = *self.by_id.get(&id)?;
        let ask = self.asks.get_mut(&at)?;
        (!ask.is_granted && ask.owner == Some(owner)).then_some((at, ask))
    }

    /// Handles the owner's notice that another member's report has ended a grant of this member.
    /// spec: exa-10
    fn on_ended(&mut self, id: u64, step: &mut Step<'_>) {
        let Some(&at) = self.by_id.get(&id) else {
            if let Some(&counter) = self.withdrawn.get(&id) {
                // The grant had ended anyway, so the report must end another.
                self.report(counter, Ending::Unused, step);
            }
            return;
        };
        match self.asks.get_mut(&at) {
            Some(ask) if !ask.is_running => ask.reports = ask.reports.saturating_add(1),
            _ => {
                self.withdraw(at, Ending::Unused, step);
            }
        }
    }
}

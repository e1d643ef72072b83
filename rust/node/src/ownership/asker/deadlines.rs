//! Ends the waits of parked requests that no ruling has ended. spec: exa-9

use std::collections::BTreeMap;

use gabion_admit::Outcome;
use gabion_admit::exact::{Ending, Lapse, Ruling};

use super::{Asker, crowded_out};
use crate::ownership::{Step, Times};

impl Asker {
    /// Ends the waits and grants whose time is up.
    pub(in crate::ownership) fn expire(&mut self, step: &mut Step<'_>) {
        self.deny_hopeless(step);
        let now_ns = step.times.mono_ns;
        while let Some(&(due_ns, ticket)) = self.deadlines.first() {
            if due_ns > now_ns {
                break;
            }
            if self.extend(ticket, step) {
                continue;
            }
            let at = (ticket, self.parked[&ticket].rulings.len());
            let ruling = match self.withdraw(at, Ending::Unused, step) {
                // Otherwise a burst would pass by making its own requests time out.
                Some(ask) if self.full.contains(&ticket) => crowded_out(&ask.claim),
                Some(ask) if self.is_witnessed_full(ticket, &ask.claim, step) => {
                    crowded_out(&ask.claim)
                }
                ask => Ruling::Local(ask.map_or(Lapse::NoOwner, |ask| ask.lapse())),
            };
            self.proceed(ticket, Some(ruling), step);
        }
        while let Some(&(due_ns, at)) = self.expiries.first() {
            if due_ns > now_ns {
                break;
            }
            self.expiries.pop_first();
            self.withdraw(at, Ending::Unused, step);
        }
    }

    /// Puts off a lapse, once, while views are changing or holders confirm their slots. The wait
    /// stays below the adapter's, which is twice the usual one. A request for a slot waits as long
    /// as any may, until the holders of the others have answered. spec: exa-9, slt-6
    fn extend(&mut self, ticket: u64, step: &mut Step<'_>) -> bool {
        let is_first = self.parked.get(&ticket).is_some_and(|own| !own.is_extended);
        let is_in_doubt =
            is_first && !self.full.contains(&ticket) && self.call_witnesses(ticket, step);
        let Some(request) = self.parked.get_mut(&ticket) else {
            return false;
        };
        let last_ns = request.last_ns(step.times);
        if request.is_for_slot() && !self.full.contains(&ticket) && request.deadline_ns < last_ns {
            self.deadlines.remove(&(request.deadline_ns, ticket));
            request.deadline_ns = last_ns;
            request.is_extended = true;
            return self.deadlines.insert((last_ns, ticket));
        }
        let waited_ns = request.deadline_ns - request.started_ns;
        let is_moving = self.changed_ns + waited_ns >= request.started_ns;
        let is_final = request.is_extended || request.is_for_slot() || self.full.contains(&ticket);
        if is_final || !(is_moving || is_in_doubt) {
            return false;
        }
        let Times {
            timeout,
            round_trip_ns,
            ..
        } = step.times;
        let wait_ns = timeout.for_claims(request.rulings.len() + 1, round_trip_ns) / 4 * 7;
        self.deadlines.remove(&(request.deadline_ns, ticket));
        request.deadline_ns = (request.started_ns + wait_ns).min(last_ns);
        request.is_extended = true;
        self.deadlines.insert((request.deadline_ns, ticket))
    }

    /// Denies requests that queue for one counter while a later one is exhausted. Each would take
    /// a grant for a round trip, and so make requests that do fit miss their deadline.
    fn deny_hopeless(&mut self, step: &mut Step<'_>) {
        let mut known = BTreeMap::new();
        let mut hopeless = Vec::new();
        for ticket in &self.full {
            let request = &self.parked[ticket];
            let current = request.rulings.len();
            for (index, claim) in request.claims.iter().enumerate().skip(current + 1) {
                let verdict = *known
                    .entry(*claim)
                    .or_insert_with(|| step.books.peek(claim));
                if let Some(verdict) = verdict.filter(|v| v.outcome == Outcome::Denied) {
                    hopeless.push((*ticket, current, index, verdict));
                    break;
                }
            }
        }
        for (ticket, current, index, verdict) in hopeless {
            self.withdraw((ticket, current), Ending::Unused, step);
            if let Some(request) = self.parked.get_mut(&ticket) {
                request.rulings.resize(index, Ruling::Unasked);
            }
            self.proceed(ticket, Some(Ruling::Denied(verdict)), step);
        }
    }
}

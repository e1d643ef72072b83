//! Ends the waits of parked requests whose owners have not ruled in time.
//!
//! A request usually waits for the timeout's minimum plus four round trips for each counter, up to
//! the maximum. The round trip is the longest smoothed one to a peer. With the default of 50 to 500
//! ms and a round trip of 5 ms, a request with two counters waits up to 90 ms. Then:
//!
//! - If the owner has reported the limit as full, the request is denied, with a wait of 1 s.
//! - Otherwise that counter is decided from local counts (a lapse).
//!
//! A lapse can admit too much, so it is put off to 1.75 times the wait, up to the maximum, in two
//! cases. One is while the members' views of the owners are changing, since an answer is likely to
//! come soon. The other is when the peers' slots or reservations leave no room. The member then
//! asks their holders to confirm them, and denies the request if they do. Those holders are called
//! *witnesses* here, since they stand in for the silent owner. A request for a slot can wait up to
//! the maximum instead.
//!
//! The adapter runs apart from this code. If it gets no answer at all, it lapses by itself after
//! twice the usual wait.
// defines: exa-9

use std::collections::BTreeMap;

use gabion_admit::Outcome;
use gabion_admit::exact::{Claim, Ending, Hold, Lapse, Ruling};
use gabion_wire::Message;

use super::{Asker, crowded_out};
use crate::ownership::{Step, send};

/// Marks the tokens of the confirmations that the asker requests, whose other bits are an ask's id.
/// The owner's side (the ledger) sends the same message with tokens that count up from 0, so this
/// bit tells whom a reply is for.
pub(in crate::ownership) const OF_ASKER: u64 = 1 << 63;

/// Whether this member's slots, and those of the `holders`, leave no room for a claim.
///
/// False if the holders have no slots, since no peer's slots are then in the way.
fn is_filled(claim: &Claim, holders: &[u64], step: &mut Step<'_>) -> bool {
    let (_, key) = claim.counter;
    let all = step.gauges.holders(key.slot_id());
    let theirs = all.filter(|(member, _)| holders.contains(member));
    let theirs: u64 = theirs.map(|(_, weight)| weight).sum();
    let wanted = theirs + step.books.own_slots(key.slot_id()) + u64::from(claim.hits);
    theirs > 0
        && step
            .books
            .peek(claim)
            .is_some_and(|verdict| wanted > verdict.reading.remaining.into())
}

impl Asker {
    /// Ends the waits and grants whose time is up.
    pub(in crate::ownership) fn expire(&mut self, step: &mut Step<'_>) {
        self.deny_hopeless(step);
        let now = step.times.mono;
        while let Some(&(due, ticket)) = self.deadlines.first()
            && due <= now
        {
            if self.extend(ticket, step) {
                continue;
            }
            // The current claim is the first without a ruling.
            let claim_id = (ticket, self.parked[&ticket].rulings.len());
            let ruling = match self.withdraw(claim_id, Ending::Unused, step) {
                // A full limit denies, or a burst would pass by making its own requests time out.
                Some(ask) if self.full.contains(&ticket) => crowded_out(&ask.claim),
                Some(ask) if self.is_witnessed_full(ticket, &ask.claim, step) => {
                    crowded_out(&ask.claim)
                }
                ask => Ruling::Local(ask.map_or(Lapse::NoOwner, |ask| ask.lapse())),
            };
            self.proceed(ticket, Some(ruling), step);
        }
        // These grants have waited in vain for the report of their response.
        while let Some(&(due, claim_id)) = self.expiries.first()
            && due <= now
        {
            self.expiries.pop_first();
            self.withdraw(claim_id, Ending::Unused, step);
        }
    }

    /// Puts off a request's deadline if there is a reason to, and returns whether it did.
    ///
    /// A request for a slot waits as long as any request may, until the holders of the other slots
    /// have answered. Any other request is put off once, while views are changing or witnesses are
    /// asked. Its wait stays below the adapter's, which is twice the usual one. spec: slt-6
    fn extend(&mut self, ticket: u64, step: &mut Step<'_>) -> bool {
        let is_first = self
            .parked
            .get(&ticket)
            .is_some_and(|request| !request.is_extended);
        let is_in_doubt =
            is_first && !self.full.contains(&ticket) && self.call_witnesses(ticket, step);
        let Some(request) = self.parked.get_mut(&ticket) else {
            return false;
        };
        let last_deadline = request.last_deadline(step.times);
        if request.is_for_slot() && !self.full.contains(&ticket) && request.deadline < last_deadline
        {
            request.set_deadline(ticket, last_deadline, &mut self.deadlines);
            request.is_extended = true;
            return true;
        }
        let waited_ns = request.deadline - request.started_at;
        // A view has changed during the wait, or no more than one such wait before it.
        let is_moving = self.changed_at + waited_ns >= request.started_at;
        let is_final = request.is_extended || request.is_for_slot() || self.full.contains(&ticket);
        if is_final || !(is_moving || is_in_doubt) {
            return false;
        }
        let times = step.times;
        let usual_ns = times
            .timeout
            .for_claims(request.rulings.len() + 1, times.round_trip_ns);
        // 1.75 times the usual wait.
        let deadline = (request.started_at + usual_ns / 4 * 7).min(last_deadline);
        request.set_deadline(ticket, deadline, &mut self.deadlines);
        request.is_extended = true;
        true
    }

    /// Denies the requests that wait for one counter although this member's own counts already deny
    /// a later claim of theirs. Each would take a grant for a round trip, and so make requests that
    /// do fit miss their deadline.
    fn deny_hopeless(&mut self, step: &mut Step<'_>) {
        let mut known = BTreeMap::new();
        let mut hopeless = Vec::new();
        for ticket in &self.full {
            let request = &self.parked[ticket];
            let current = request.rulings.len();
            for (index, claim) in request.claims.iter().enumerate().skip(current + 1) {
                // Many requests make the same claim, so each claim is evaluated once.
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
                // The claims before the denied one no longer matter.
                request.rulings.resize(index, Ruling::Unasked);
            }
            self.proceed(ticket, Some(Ruling::Denied(verdict)), step);
        }
    }

    /// Asks the holders of a request's key to confirm their slots, if those would deny it.
    /// Returns whether it has asked.
    fn call_witnesses(&self, ticket: u64, step: &mut Step<'_>) -> bool {
        let current = self
            .parked
            .get(&ticket)
            .map(|request| request.rulings.len());
        let Some(ask) = current.and_then(|index| self.asks.get(&(ticket, index))) else {
            return false;
        };
        let counter @ (_, key) = ask.claim.counter;
        let holders = Vec::from_iter(step.gauges.holders(key.slot_id()).map(|(member, _)| member));
        // This member judges a `Confirm` claim itself, and has asked the holders already.
        if ask.claim.hold == Hold::Confirm || !is_filled(&ask.claim, &holders, step) {
            return false;
        }
        for member in holders {
            let message = Message::Confirm {
                counter,
                token: OF_ASKER | ask.id,
                is_reply: false,
            };
            send(step.out, member, message);
        }
        true
    }

    /// Records a holder's reply to [`Asker::call_witnesses`].
    pub(super) fn on_witness(&mut self, member: u64, token: u64) {
        let Some(&(ticket, index)) = self.by_id.get(&(token & !OF_ASKER)) else {
            return;
        };
        if let Some(request) = self.parked.get_mut(&ticket) {
            request.witnesses.push((index, member));
        }
    }

    /// Whether confirmed slots leave no room for a request's current claim.
    fn is_witnessed_full(&self, ticket: u64, claim: &Claim, step: &mut Step<'_>) -> bool {
        let Some(request) = self.parked.get(&ticket) else {
            return false;
        };
        let current = request.rulings.len();
        let witnesses = request
            .witnesses
            .iter()
            .filter(|(index, _)| *index == current);
        let holders = Vec::from_iter(witnesses.map(|(_, member)| *member));
        is_filled(claim, &holders, step)
    }
}

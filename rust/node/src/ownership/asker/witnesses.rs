//! Stands in for a silent owner where peers' slots fill a limit. As under `fast`, those that their
//! holders confirm deny the request. spec: exa-9, slt-6

use gabion_admit::exact::{Claim, Hold};
use gabion_wire::Message;

use super::Asker;
use crate::ownership::{Step, send};

/// Marks the tokens of these confirmations, whose other bits are an ask's id. Those of the ledger
/// count up from 0.
pub(in crate::ownership) const OF_ASKER: u64 = 1 << 63;

/// Whether this member's slots, and those of the `holders`, leave no room for a claim.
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
    /// Asks the holders of a request's key to confirm their slots, if those would deny it.
    pub(super) fn call_witnesses(&self, ticket: u64, step: &mut Step<'_>) -> bool {
        let current = self.parked.get(&ticket).map(|own| own.rulings.len());
        let Some(ask) = current.and_then(|index| self.asks.get(&(ticket, index))) else {
            return false;
        };
        let counter @ (_, key) = ask.claim.counter;
        let holders = Vec::from_iter(step.gauges.holders(key.slot_id()).map(|(member, _)| member));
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

    pub(super) fn on_witness(&mut self, member: u64, token: u64) {
        let Some(&(ticket, index)) = self.by_id.get(&(token & !OF_ASKER)) else {
            return;
        };
        if let Some(request) = self.parked.get_mut(&ticket) {
            request.witnesses.push((index, member));
        }
    }

    /// Whether confirmed slots leave no room for a request's current claim.
    pub(super) fn is_witnessed_full(
        &self,
        ticket: u64,
        claim: &Claim,
        step: &mut Step<'_>,
    ) -> bool {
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

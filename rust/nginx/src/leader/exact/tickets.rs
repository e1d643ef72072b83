//! A worker's side of [`crate::leader::exact`]: its requests that wait for rulings or hold grants.
//!
//! A request stays here until all its claims have ended, so that it can be sent again to a new
//! leader. This file does no I/O.

use std::collections::BTreeMap;

use gabion_admit::exact::{Claim, Ending, Lapse, Ruling};
use gabion_admit::queue::Queueing;
use gabion_node::ownership::PARKED_MAX;

use super::record::{self, Arrival, Step};
use crate::limits::EXACT_UNSENT_BYTES_MAX;

/// The open requests by ticket. `W` is the caller's handle for waking a parked request.
pub(crate) struct Tickets<W> {
    open: BTreeMap<u64, Request<W>>,
    /// The latest ticket.
    last: u64,
    /// The value of `last` when this worker last recalled its waiters itself, for lack of a leader.
    /// No leader keeps a place for the tickets up to this one.
    last_leaderless: u64,
    /// Whether a recall was needed while this worker had no waiter. A record needs a claim, so the
    /// next waiter asks for the recall.
    owes_recall: bool,
    /// The start of a record that has not arrived completely.
    input: Vec<u8>,
    /// What has yet to be sent to the leader.
    pub(crate) output: Vec<u8>,
}

struct Request<W> {
    /// The claims that have not ended. Each ruling starts as a timeout, which stands if no answer
    /// comes.
    rulings: Vec<(Claim, Ruling)>,
    /// Set if the request waits in a queue, and not only for an owner.
    queueing: Option<Queueing>,
    /// How many of the claims have their ruling.
    answered: usize,
    /// The handle that wakes the request. It is set until the request is answered, recalled or
    /// resumes after a timeout.
    waiter: Option<W>,
}

impl<W> Request<W> {
    /// Whether it was woken without any ruling, to have its rules selected again.
    fn is_recalled(&self) -> bool {
        let mut rulings = self.rulings.iter();
        self.waiter.is_none() && rulings.all(|(_, ruling)| *ruling == Ruling::Unasked)
    }

    /// Writes its records: a request for grants if it waits, or else the grants that it holds.
    fn ask(&self, ticket: u64, out: &mut Vec<u8>) {
        let step = match self.waiter {
            Some(_) => Step::Ask(self.rulings.len()),
            None => Step::Hold(self.rulings.len()),
        };
        for (at, (claim, _)) in self.rulings.iter().enumerate() {
            if let Some(queue) = self.queue_step(at) {
                record::put_step(ticket, claim, queue, out);
            }
            record::put_step(ticket, claim, step, out);
        }
    }

    /// The step that queues the claim with this index, if the request still waits.
    fn queue_step(&self, at: usize) -> Option<Step> {
        let (Some(queueing), Some(_)) = (&self.queueing, &self.waiter) else {
            return None;
        };
        let place = queueing.places.get(at).copied().flatten()?;
        let arrival = Arrival {
            at: queueing.arrived_at,
            is_returning: queueing.is_returning,
            has_lacked_quota: queueing.has_lacked_quota,
        };
        Some(Step::Queue(place, arrival))
    }
}

impl<W> Tickets<W> {
    pub(crate) const fn new() -> Self {
        Tickets {
            open: BTreeMap::new(),
            last: 0,
            last_leaderless: 0,
            owes_recall: false,
            input: Vec::new(),
            output: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether no further request may be parked. The caller then decides on local counts.
    pub(crate) fn is_full(&self) -> bool {
        self.open.len() >= PARKED_MAX || self.output.len() >= EXACT_UNSENT_BYTES_MAX
    }

    /// Opens a request, queues its claims for the leader, and returns its ticket.
    pub(crate) fn ask(&mut self, claims: Vec<Claim>, queueing: Option<Queueing>, waiter: W) -> u64 {
        let unanswered = Ruling::Local(Lapse::Timeout);
        let request = Request {
            rulings: claims
                .into_iter()
                .map(|claim| (claim, unanswered))
                .collect(),
            queueing,
            answered: 0,
            waiter: Some(waiter),
        };
        self.last += 1;
        if request.queueing.is_some()
            && let Some((claim, _)) = request.rulings.first()
            && std::mem::take(&mut self.owes_recall)
        {
            record::put_step(self.last, claim, Step::Recall, &mut self.output);
        }
        request.ask(self.last, &mut self.output);
        self.open.insert(self.last, request);
        self.last
    }

    /// Starts over on a new connection. Grants that are held are registered again, so that the
    /// next leader counts their requests as in flight.
    pub(crate) fn restart(&mut self) {
        self.input.clear();
        self.output.clear();
        for (ticket, request) in &mut self.open {
            request.answered = 0;
            // A recalled request holds no grant, and asks again once it has selected its rules.
            if !request.is_recalled() {
                request.ask(*ticket, &mut self.output);
            }
        }
    }

    /// Takes bytes from the leader, and calls `wake` for each request that they complete.
    pub(crate) fn receive(&mut self, bytes: &[u8], mut wake: impl FnMut(W)) {
        self.input.extend_from_slice(bytes);
        for (ticket, ruling) in record::take_rulings(&mut self.input) {
            // A ruling is ignored if its request has ended, or has stopped waiting.
            let request = self.open.get_mut(&ticket);
            let Some(request) = request.filter(|request| request.waiter.is_some()) else {
                continue;
            };
            let (_, answer) = &mut request.rulings[request.answered];
            *answer = ruling;
            request.answered += 1;
            if request.answered == request.rulings.len()
                && let Some(waiter) = request.waiter.take()
            {
                wake(waiter);
            }
        }
    }

    /// Wakes the requests in queues to be selected again. It is for when there is no leader to do
    /// so. A ruling of `Unasked` on every claim marks them as recalled.
    pub(crate) fn recall(&mut self, mut wake: impl FnMut(W)) {
        self.last_leaderless = self.last;
        for request in self.open.values_mut() {
            if request.queueing.is_some()
                && let Some(waiter) = request.waiter.take()
            {
                for (_, ruling) in &mut request.rulings {
                    *ruling = Ruling::Unasked;
                }
                wake(waiter);
            }
        }
    }

    /// Asks the leader to recall the waiters of all workers. If this worker has no waiter, that is
    /// put off until it has one.
    pub(crate) fn ask_for_recall(&mut self) {
        let is_queued =
            |request: &Request<W>| request.queueing.is_some() && request.waiter.is_some();
        if let Some((ticket, request)) = self.open.iter().find(|(_, request)| is_queued(request)) {
            if let Some((claim, _)) = request.rulings.first() {
                record::put_step(*ticket, claim, Step::Recall, &mut self.output);
            }
        } else {
            self.owes_recall = true;
        }
    }

    /// Whether a leader has woken a request only to be selected again, and keeps its place
    /// meanwhile. The caller may then hold the request back, as until a newer lookup has loaded.
    ///
    /// It is false once this worker has lost that leader and run `recall`. The next leader does not
    /// know of the request, so it must rejoin its queue at once.
    pub(crate) fn is_recalled(&self, ticket: u64) -> bool {
        ticket > self.last_leaderless && self.open.get(&ticket).is_some_and(Request::is_recalled)
    }

    /// Ignores further answers to a request. Returns whether the request was still waiting for one.
    pub(crate) fn stop_waiting(&mut self, ticket: u64) -> bool {
        match self.open.get_mut(&ticket) {
            Some(request) => request.waiter.take().is_some(),
            None => false,
        }
    }

    /// The rulings on the claims that have not ended.
    pub(crate) fn rulings(&self, ticket: u64) -> &[(Claim, Ruling)] {
        self.open.get(&ticket).map_or(&[], |open| &open.rulings)
    }

    /// Has the leader count the relayed charges before it ends any more of a request's claims.
    ///
    /// After a reload, an old worker *relays* its hits to the new counters. If a grant ended before
    /// its hits were counted there, the quota would seem unused.
    pub(crate) fn collect(&mut self, ticket: u64) {
        let request = self.open.get(&ticket);
        if let Some((claim, _)) = request.and_then(|request| request.rulings.first()) {
            record::put_step(ticket, claim, Step::Collect, &mut self.output);
        }
    }

    /// Ends each claim for which `how`, given its index in [`Tickets::rulings`], has an ending.
    pub(crate) fn end(&mut self, ticket: u64, how: &dyn Fn(usize, &Claim) -> Option<Ending>) {
        let Some(request) = self.open.get_mut(&ticket) else {
            return;
        };
        let mut index = 0;
        request.rulings.retain(|(claim, _)| {
            let ending = how(index, claim);
            index += 1;
            if let Some(ending) = ending {
                record::put_step(ticket, claim, Step::End(ending), &mut self.output);
            }
            ending.is_none()
        });
        if request.rulings.is_empty() {
            self.open.remove(&ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use gabion_admit::Reading;
    use gabion_admit::exact::Hold;
    use gabion_rule::Key;

    use super::*;

    fn claim(name: u64, hold: Hold) -> Claim {
        Claim {
            counter: (name, Key::new(2, 3)),
            hits: 4,
            limit: 5,
            hold,
        }
    }

    #[test]
    fn a_new_leader_learns_the_grants_still_held_and_is_asked_for_the_rest() {
        let mut tickets = Tickets::new();
        let held = claim(9, Hold::Response);
        let ticket = tickets.ask(vec![claim(1, Hold::Decision), held], None, "request");
        let (granted, mut answer, mut woken) =
            (Ruling::Granted(Reading::unused(5)), vec![], vec![]);
        (0..2).for_each(|_| record::put_ruling(ticket, granted, &mut answer));
        for piece in answer.chunks(7) {
            assert!(woken.is_empty());
            tickets.receive(piece, |waiter| woken.push(waiter));
        }
        assert_eq!(woken, ["request"]);
        let charged = Ending::Charged(gabion_rule::ClusterTime::from_nanos(7));
        tickets.end(ticket, &|at, _| (at == 0).then_some(charged));
        assert_eq!(tickets.rulings(ticket), [(held, granted)]);
        let waiting = tickets.ask(vec![held], None, "another");
        tickets.restart();
        let sent = Vec::from_iter(record::take_steps(&mut tickets.output));
        let hold = (ticket, held, Step::Hold(1));
        let ask = (waiting, held, Step::Ask(1));
        assert_eq!(sent, [hold, ask]);
    }

    #[test]
    fn open_requests_and_unsent_bytes_are_bounded() {
        for is_ended in [false, true] {
            let mut tickets = Tickets::new();
            while !tickets.is_full() {
                let ticket = tickets.ask(vec![claim(1, Hold::Decision)], None, ());
                tickets.end(ticket, &|_, _| is_ended.then_some(Ending::Unused));
                assert!(ticket <= PARKED_MAX as u64);
            }
            assert_eq!(tickets.is_empty(), is_ended);
        }
    }
}

//! The protocol of `pace: exact`, in which one member, a key's *owner*, grants the key's quota to
//! all others.
//!
//! Under other paces each member decides from replicated counts, which lag, so the cluster can
//! admit slightly too much. Here one member decides for each key, at the cost of a round trip.
//!
//! `Ownership` is a state machine without I/O. Its caller passes in requests and the events of the
//! channels to peers. It then calls `advance`, sends the messages that come back, and takes the
//! rulings of the requests that are done.
//!
//! # How a request is decided
//!
//! A request that needs `hits` on an exact counter has a *claim* on it. The request is *parked*
//! while its member sends the owner an *ask* for each claim. The owner answers with a *grant* if
//! the hits that have been charged and granted leave room. The member then decides the request,
//! charges its own counter, and *releases* the grant together with the new count. A claim that gets
//! no answer in time is decided from local counts, which is called a *lapse*. A claim can also be
//! for a slot or a reservation.
//!
//! The protocol reads counters through [`Books`], so a model checker can run it without a node or a
//! table. A member that owns a key sends itself the same messages. `docs/spec/exact.md` specifies
//! what members must agree on.
//!
//! # Guarantee
//!
//! While all members reach each other and no request lapses, the cluster admits what one limiter
//! would, with each request taking effect at some time between its arrival and its answer. The
//! exceptions are:
//!
//! - Requests in flight count against the limit even if they are then not charged, so they can
//!   cause a denial.
//! - A member that crashes loses the hits that it had not replicated, and the grants that it held.
//!   The same happens if a member and the key's owner are both nginx and reload together, and to
//!   hits in a full table.
//! - Clocks can differ. A hit counts in the window that the clock of the charging member shows.
//! - A new owner computes a token bucket's debt from replicated history, which can forgive the
//!   refill of one interval.
// defines: exa-15

mod ask_id;
mod asker;
mod gauges;
mod ledger;
mod queues;
mod roster;
mod status;
pub(crate) mod waiting;

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::Verdict;
use gabion_admit::exact::{Claim, Counter, Ending, Hold, Ruling, Timeout};
use gabion_rule::{ClusterTime, Monotonic};
use gabion_wire::Message;

use asker::Asker;
pub use asker::PARKED_MAX;
use gauges::Gauges;
use ledger::Ledger;
use queues::{Queuer, Queues};
use roster::Roster;
pub use roster::rank;
pub use status::{ExactStatus, Inexact, Owner, RuleStatus};

/// A request's ticket (the number that its adapter gave it), and the index of one of its claims.
pub type ClaimId = (u64, usize);

/// What happened on the channel to a peer, which is named by its member id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Event {
    /// Messages can be sent.
    Opened(u64),
    /// The channel has closed, so all that the peer said is void.
    Closed(u64),
    /// The peer's next message.
    Message(u64, Message),
}

/// A message for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Outgoing {
    /// The peer's member id.
    pub to: u64,
    /// The message.
    pub message: Message,
    /// Whether it must wait until the peer has all counts that this member has now.
    pub after_counts: bool,
}

/// What a member reports when it releases a grant: the hits that it has charged.
#[derive(Clone, Copy, Debug)]
pub struct Settled {
    /// The member that reports them.
    pub member: u64,
    /// The hits that it charged under a grant of this owner.
    pub hits: u32,
    /// When it charged them.
    pub at: ClusterTime,
    /// The reporting member's [`Books::own_counts`] at that time.
    pub counts: [u32; 2],
}

/// The protocol's access to this member's counters and slots, which the caller implements.
///
/// A slot's *weight* is 1 under a concurrency limit, or a request's estimated cost. A key's slots
/// are stored under a 64-bit *id*. The *slot table* has this member's weight for each id, and the
/// sum of its peers' weights.
pub trait Books {
    /// The verdict on a claim by all hits that this member knows of, without charging it.
    fn peek(&mut self, claim: &Claim) -> Option<Verdict>;
    /// This member's counts of a window, in the epoch of `at` and in the next.
    fn own_counts(&mut self, counter: Counter, at: ClusterTime) -> [u32; 2];
    /// Called before a counter's first grant, and with `false` after its last has ended.
    fn set_granting(&mut self, counter: Counter, is_granting: bool);
    /// Makes [`Books::peek`] include hits that may not have been replicated yet.
    fn settle(&mut self, counter: Counter, settled: Settled);

    /// The least time in which a claim's counter can admit this many further hits.
    fn accrual_ns(&mut self, _claim: &Claim, _hits: u64) -> u64 {
        0
    }

    /// Whether a counter is a token bucket, whose quota is not lost by waiting.
    fn is_bucket(&self, _counter: Counter) -> bool {
        false
    }

    /// Whether this member has a slot table. The defaults below are for one that has none.
    fn has_slots(&self) -> bool {
        false
    }
    /// The weight of this member's slots for an id.
    fn own_slots(&self, _id: u64) -> u64 {
        0
    }
    /// This member's weight for an id, if it differs from the weight that peers were last sent. The
    /// caller must then send it to them.
    fn publish(&mut self, _id: u64) -> Option<u32> {
        None
    }
    /// Whether peers have been sent a weight above 0.
    fn is_published(&self, _id: u64) -> bool {
        false
    }
    /// All ids for which peers have been sent a weight above 0, with those weights.
    fn published(&self) -> Vec<(u64, u32)> {
        Vec::new()
    }
    /// Stores the peers' weight of an id. False if there is no memory for it.
    fn set_remote(&mut self, _id: u64, _weight: u64) -> bool {
        true
    }
    /// Requests that the next change of this member's slots for an id be passed to
    /// [`Ownership::publish`]. False if that is not possible.
    fn watch(&mut self, _id: u64) -> bool {
        false
    }
    /// The ids that have a weight from peers.
    fn remote_ids(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// The times that one step works with.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// Monotonic time.
    pub mono: Monotonic,
    /// Cluster time.
    pub cluster: ClusterTime,
    /// The round trip to the furthest peer.
    pub round_trip_ns: u64,
    /// How long requests wait.
    pub timeout: Timeout,
}

/// The state that the asker and the ledger both borrow during one call, and their outbox.
struct Step<'s> {
    roster: &'s Roster,
    gauges: &'s Gauges,
    books: &'s mut dyn Books,
    out: &'s mut Vec<Outgoing>,
    times: Times,
}

impl Step<'_> {
    /// The member that rules on a claim: the key's owner, unless the claim only needs the peers'
    /// slots confirmed.
    fn judge(&self, claim: &Claim) -> Option<u64> {
        match claim.hold {
            Hold::Confirm => Some(self.roster.me()),
            _ => self.roster.owner(claim.counter),
        }
    }
}

fn send(out: &mut Vec<Outgoing>, to: u64, message: Message) {
    out.push(Outgoing {
        to,
        message,
        after_counts: false,
    });
}

/// One member's part in the protocol. After any other call, [`Ownership::advance`] must run.
#[derive(Clone, Debug, Default, Hash)]
pub struct Ownership {
    roster: Roster,
    asker: Asker,
    ledger: Ledger,
    gauges: Gauges,
    queues: Queues,
    /// The messages that `advance` has yet to handle or return.
    out: Vec<Outgoing>,
}

impl Ownership {
    /// Starts as member `me` with these exact limiters, and no peers. Requests that are parked or
    /// hold grants continue.
    ///
    /// No owner knows of those asks any more, so they are sent again once there are owners. The
    /// peers' slots count as stale until the peers have sent them again.
    pub fn restart(&mut self, me: u64, rules: BTreeSet<u64>) {
        self.roster = Roster::new(me, rules);
        self.ledger = Ledger::default();
        self.out.clear();
        self.asker.forget(|_| true);
        self.gauges.mark_stale(|_| true);
        self.gauges.is_complete = false;
    }

    /// Announces `rules`, and has the peers send their slots in use again. spec: exa-18
    pub fn set_rules(&mut self, rules: BTreeSet<u64>) {
        self.roster.set_rules(rules, &mut self.out);
    }

    /// The member id given to [`Ownership::restart`].
    pub fn me(&self) -> u64 {
        self.roster.me()
    }

    /// Whether any channel is open.
    pub fn has_peers(&self) -> bool {
        self.roster.peers().next().is_some()
    }

    /// Whether this member or any peer still takes this member for an owner. A member that stops
    /// waits until none does.
    pub fn is_named(&self) -> bool {
        self.roster.is_named()
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// When a member or a view last changed.
    pub(crate) fn changed_at(&self) -> Monotonic {
        self.asker.changed_at
    }

    /// Says whether this member has its peers' counts and is not leaving, and whether it has
    /// peers whose channel is not open yet. spec: exa-3
    pub fn set_ready(&mut self, is_ready: bool, is_opening: bool) {
        self.roster.set_ready(is_ready, is_opening);
    }

    /// Says whether this member is starting, and still waits for a listed peer to answer. It then
    /// leaves the keys to the present owners, if there are any. spec: exa-3
    pub fn set_awaits_peer(&mut self, awaits_peer: bool) {
        self.roster.set_awaits_peer(awaits_peer);
    }

    /// Borrows the asker and the ledger apart from what they share.
    fn parts<'s>(
        &'s mut self,
        books: &'s mut dyn Books,
        times: Times,
    ) -> (&'s mut Asker, &'s mut Ledger, Step<'s>) {
        let step = Step {
            roster: &self.roster,
            gauges: &self.gauges,
            books,
            out: &mut self.out,
            times,
        };
        (&mut self.asker, &mut self.ledger, step)
    }

    /// Runs `act` with the queues, which also need the asker to send and withdraw asks.
    fn with_queues(
        &mut self,
        books: &mut dyn Books,
        times: Times,
        act: impl FnOnce(&mut Queuer<'_, '_>),
    ) {
        let step = &mut Step {
            roster: &self.roster,
            gauges: &self.gauges,
            books,
            out: &mut self.out,
            times,
        };
        act(&mut Queuer {
            queues: &mut self.queues,
            asker: &mut self.asker,
            step,
        });
    }

    /// The number of queued requests, by the wire name of their rule.
    pub(crate) fn waiters(&self) -> BTreeMap<u64, u64> {
        self.queues.waiting()
    }

    /// Parks a request. `ticket` identifies the request and must be new. `claims` must be sorted,
    /// so that all members ask in the same order and cannot deadlock. Each claim needs an
    /// [`Ownership::end`], whatever its ruling.
    pub fn ask(&mut self, ticket: u64, claims: Vec<Claim>, books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.ask(ticket, claims, Vec::new(), u64::MAX, &mut step);
    }

    /// As [`Ownership::ask`], for a request that must be ruled on within `patience_ns`.
    pub fn ask_within(
        &mut self,
        ticket: u64,
        claims: Vec<Claim>,
        patience_ns: u64,
        books: &mut dyn Books,
        times: Times,
    ) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.ask(ticket, claims, Vec::new(), patience_ns, &mut step);
    }

    /// Holds the claim of an admitted request until its response is reported, even if the owner has
    /// not granted it. [`Self::take_reported`] returns the claim once it has ended.
    ///
    /// A rule that is charged after the response has no hits yet for the requests in flight. So a
    /// member counts the requests that it has admitted under such a rule in its slot table, until
    /// their response. While any of them has lapsed, it denies a request that would make them
    /// exceed the remaining hits, with a wait of 1 s. In gabiond any member may learn of the
    /// response, so a lapsed request is registered here as a grant, which a report can end.
    // defines: exa-16
    pub fn run(&mut self, claim_id: ClaimId, claim: Claim, books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.run(claim_id, claim, &mut step);
    }

    /// The claims of [`Self::run`] that have ended.
    pub fn take_reported(&mut self) -> Vec<ClaimId> {
        std::mem::take(&mut self.asker.reported)
    }

    /// The peers whose slots were dropped for their silence, each with the weight of those.
    pub fn take_forgotten(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.gauges.forgotten)
    }

    /// Takes over the grants of a request that was admitted before this state machine existed, as
    /// after a reload of nginx. They end as usual.
    pub fn hold(&mut self, ticket: u64, claims: &[Claim], books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        for (index, claim) in claims.iter().enumerate() {
            asker.register((ticket, index), *claim, &mut step);
        }
    }

    /// Ends a request's claim. A request that is still parked is abandoned.
    pub fn end(&mut self, claim_id: ClaimId, how: Ending, books: &mut dyn Books, times: Times) {
        let (ticket, _) = claim_id;
        self.with_queues(books, times, |queuer| {
            queuer.leave(ticket);
            queuer.asker.end(claim_id, how, queuer.step);
        });
    }

    /// Reports a response under a rule that is charged after the response. That ends the counter's
    /// oldest grant which awaits such a report, whichever member holds it.
    pub fn report(&mut self, counter: Counter, how: Ending, books: &mut dyn Books, times: Times) {
        let (asker, _, mut step) = self.parts(books, times);
        asker.report(counter, how, &mut step);
    }

    /// Sends peers this member's slot weights for these ids, where they have changed. Asks that
    /// wait here for those slots are evaluated again.
    pub fn publish(&mut self, ids: &[u64], books: &mut dyn Books) {
        for id in ids {
            gauges::publish(*id, &self.roster, books, &mut self.out);
            self.ledger.wake(*id);
        }
    }

    /// Queues a message from outside the protocol. False if `to` has no open channel, in which case
    /// the message will not be delivered.
    pub fn send(&mut self, to: u64, message: Message) -> bool {
        send(&mut self.out, to, message);
        self.roster.peers().any(|peer| peer == to)
    }

    /// The peers' gauges that there was no memory for.
    pub fn dropped_gauges(&self) -> u64 {
        self.gauges.dropped
    }

    /// Processes an event of a channel.
    ///
    /// The gauges see the event before the roster does, since they must know whether a peer's
    /// greeting is its first.
    pub fn handle(&mut self, event: Event, books: &mut dyn Books, times: Times) {
        self.gauges
            .handle(event, &self.roster, books, &mut self.out);
        self.roster.handle(event, &mut self.out);
        if let Event::Closed(member) = event {
            self.out.retain(|out| out.to != member);
        }
        let (asker, ledger, mut step) = self.parts(books, times);
        match event {
            // The peer has forgotten any request to confirm its slots.
            Event::Opened(member) => ledger.ask_again(member),
            Event::Closed(member) => {
                asker.forget(|other| other == member);
                ledger.forget(member, &mut step);
            }
            Event::Message(from, message) => {
                let reply = asker.handle(from, message, &mut step);
                ledger.handle(from, message, &mut step);
                if let Some((ticket, reply)) = reply
                    && self.queues.contains(ticket)
                {
                    self.with_queues(books, times, |queuer| queuer.on_reply(ticket, reply));
                }
            }
        }
    }

    /// Does all that is due. Returns the messages for peers.
    pub fn advance(&mut self, books: &mut dyn Books, times: Times) -> Vec<Outgoing> {
        if self.roster.review() {
            // An owner must know of held grants before it learns that it may answer. spec: exa-6
            self.with_queues(books, times, |queuer| {
                queuer.asker.follow_owners(queuer.step);
                queuer.follow_owners();
            });
            self.ledger.wake_all();
            self.roster.announce(&mut self.out);
        }
        self.gauges.advance(&self.roster, books, times.mono);
        let me = self.me();
        // Messages to this member itself are handled at once and can cause more, so the loop runs
        // until nothing is left to do.
        let mut for_peers = Vec::new();
        loop {
            self.with_queues(books, times, |queuer| queuer.balance());
            while !self.out.is_empty() {
                for out in std::mem::take(&mut self.out) {
                    if out.to == me {
                        self.handle(Event::Message(me, out.message), books, times);
                    } else {
                        for_peers.push(out);
                    }
                }
            }
            for id in self.gauges.changed.drain(..) {
                self.ledger.wake(id);
            }
            let (_, ledger, mut step) = self.parts(books, times);
            ledger.answer(&mut step);
            // Timeouts come last, so that no request times out while its answer is queued.
            if self.out.is_empty() {
                self.with_queues(books, times, |queuer| {
                    queuer.asker.expire(queuer.step);
                    queuer.expire();
                });
            }
            // A mark tells all members that a key has queued requests, so that new requests do not
            // overtake them. It travels like a slot in use.
            for mark in self.queues.marks.take_changes() {
                self.gauges
                    .set_mark(mark, &self.roster, books, &mut self.out);
            }
            // The queues are balanced once no queued request has an ask to send or withdraw.
            if self.out.is_empty() && self.queues.is_balanced() {
                return for_peers;
            }
        }
    }

    /// The tickets of the requests that no longer wait, with a ruling for each claim.
    pub fn take_rulings(&mut self) -> Vec<(u64, Vec<Ruling>)> {
        self.asker.take_rulings()
    }

    /// Whether this member holds grants that other members' reports will end.
    pub fn awaits_reports(&self) -> bool {
        self.asker.awaits_reports()
    }

    /// Whether this member has no ask and no grant, as an asker or as an owner.
    pub fn is_idle(&self) -> bool {
        self.asker.is_idle() && self.deadline().is_none()
    }

    /// When [`Ownership::advance`] is next due.
    pub fn deadline(&self) -> Option<Monotonic> {
        let deadlines = [
            self.asker.deadline(),
            self.ledger.deadline(),
            self.queues.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}

//! Delivers each release to the member that holds its lease, and hands leases over when this member
//! stops. spec: slt-11, slt-12
//!
//! gabiond keeps the slots and reservations of a request in flight under a *lease*. The caller ends
//! the lease with a *release*, which may reach any member, and not only the lease's *issuer*.
//! spec: slt-9
//!
//! Releases and offers travel as parcels, outside the node's sessions and channels, so they survive
//! a restart of either. The [`Courier`] repeats every parcel until it has an answer, and remembers
//! its own answers, so that a repeated parcel changes nothing.

mod handover;
mod releases;

use std::collections::{BTreeMap, VecDeque};

use gabion_node::{Arrival, Node, Peer};
use gabion_rule::Monotonic;
use gabion_rule::in_flight::{Report, Transfer};
use gabion_wire::{Answer, LeaseRole, Parcel, Release};

use crate::limits::MS;
use handover::Handover;
use releases::Releases;

/// The most entries in a [`Memory`].
const ENTRIES_MAX: usize = 1 << 16;
/// How long a member that went silent is expected back.
const EXPECTED_NS: u64 = 10_000 * MS;
/// How often the peers that are up are noted in `Courier::seen`.
const ROLL_CALL_NS: u64 = 100 * MS;
/// How long a member stays after it has accepted a lease, so that it can repeat its answer.
const LINGER_NS: u64 = 500 * MS;

/// The leases that this member holds, as the courier needs them.
pub trait Lessor {
    /// Ends a lease, and returns whether this member had it.
    fn release(&mut self, lease: u64, report: &Report) -> bool;
    /// Notes a release for which no member had a lease. The `report` says how the request ended.
    fn miss(&mut self, report: &Report);
    /// Takes over a lease, and returns whether there was room for it.
    fn adopt(&mut self, transfer: &Transfer) -> bool;
    /// Sets all leases aside for a hand-over, and describes each. They keep their slots, but take
    /// no release.
    fn pack(&mut self) -> Vec<Transfer>;
    /// Disposes of leases that `pack` has set aside, according to what became of them.
    fn unpack(&mut self, transfers: &[Transfer], fate: Fate);
    /// Keeps releases that a member stops too soon to deliver, for the process that follows it.
    fn save_releases(&mut self, releases: &[Release]);
    /// Removes and returns the releases that an earlier process has saved.
    fn take_saved_releases(&mut self) -> Vec<Release>;
}

/// What became of a lease when its member stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// A peer has accepted the slots and reservations that the transfer lists. Any other
    /// reservations of the lease are charged their estimates.
    Moved,
    /// No peer has taken the lease. It is saved for the next process, or charged its estimates.
    Stranded,
    /// A peer may hold it, but has not answered.
    Uncertain,
}

/// What one turn of the courier works with.
struct Round<'r> {
    node: &'r mut Node,
    lessor: &'r mut dyn Lessor,
    /// Listed on first use.
    peers: Option<Vec<Peer>>,
    now: Monotonic,
}

impl Round<'_> {
    fn peers(&mut self) -> &[Peer] {
        self.peers.get_or_insert_with(|| self.node.parcel_peers())
    }

    fn is_up(&mut self, member: u64) -> bool {
        self.peers().iter().any(|peer| peer.member == member)
    }

    /// The peers that may have a lease, and take parcels.
    fn lessors(&mut self) -> impl Iterator<Item = &Peer> + use<'_> {
        let peers = self.peers().iter();
        peers.filter(|peer| peer.role == Some(LeaseRole::Lessor))
    }
}

/// Sends and answers parcels.
#[derive(Debug, Default)]
pub(crate) struct Courier {
    /// The releases that this member has yet to deliver.
    pub(crate) releases: Releases,
    /// Set once this member has begun to stop.
    handover: Option<Handover>,
    /// The token of the release that ended each lease here. A *token* is a number that tells a
    /// repeated parcel from a second release of the same lease. A repetition has the same token,
    /// and gets the same answer.
    ended: Memory<u64>,
    /// The answer to each offer.
    offered: Memory<Answer>,
    /// The members that have said that they leave.
    left: Memory<()>,
    /// When each other peer was last up, in the past `EXPECTED_NS`. A silent peer that is still
    /// here may come back, so releases and the hand-over wait for it.
    seen: BTreeMap<u64, Monotonic>,
    /// When `seen` is next updated.
    roll_call_at: Monotonic,
    /// Until when this member must not stop, because it has just accepted a lease.
    stays_until: Monotonic,
}

impl Courier {
    /// Takes the place of `turn` in a member without leases. It tells peers that the member has
    /// none, ignores their parcels, and only notes who has left.
    pub(crate) fn listen(&mut self, node: &mut Node) {
        node.open_for_parcels(LeaseRole::Without);
        while let Some(arrival) = node.next_arrival() {
            if let Arrival::Left(member) = arrival {
                self.left.insert(member, ());
            }
        }
    }

    pub(crate) fn has_left(&self, member: u64) -> bool {
        self.left.get(member).is_some()
    }

    /// Answers the peers, and sends what is due.
    pub(crate) fn turn(&mut self, node: &mut Node, lessor: &mut dyn Lessor, now: Monotonic) {
        node.open_for_parcels(LeaseRole::Lessor);
        let round = &mut Round {
            node,
            lessor,
            peers: None,
            now,
        };
        if now >= self.roll_call_at {
            self.roll_call_at = now + ROLL_CALL_NS;
            self.seen.retain(|_, up_at| now < *up_at + EXPECTED_NS);
            for peer in round.peers() {
                self.seen.insert(peer.member, now);
            }
        }
        while let Some(arrival) = round.node.next_arrival() {
            match arrival {
                Arrival::Parcel(from, parcel) => self.receive(from, parcel, round),
                Arrival::Left(member) => {
                    self.left.insert(member, ());
                    self.seen.remove(&member);
                    if let Some(handover) = &mut self.handover {
                        handover.give_up_on(member);
                    }
                }
            }
        }
        // No caller waits for a release that an earlier process has saved, so it has no ticket.
        for release in round.lessor.take_saved_releases() {
            self.releases.add(release, None);
        }
        // Each attempt tries this member's own leases first, since it may have taken the lease
        // over.
        while let Some(release) = self.releases.next_due(round) {
            match self.end_here(&release, round) {
                Answer::Ended => self.releases.close(release.lease, true),
                _ => {
                    let is_expected = self.seen.contains_key(&release.issuer);
                    let is_leaving = self.handover.is_some();
                    self.releases.send(&release, is_expected, is_leaving, round);
                }
            }
        }
        if let Some(handover) = &mut self.handover {
            let expects_peer = self.seen.keys().any(|member| !round.is_up(*member));
            handover.turn(expects_peer, round);
            // When all members stop, a release's lease may be in the state file of a member that
            // has left already. So the release is saved, to be delivered after the restart.
            if handover.is_done() && self.releases.is_idle() {
                round
                    .lessor
                    .save_releases(&self.releases.take_undelivered());
            }
        }
    }

    fn receive(&mut self, from: u64, parcel: Parcel, round: &mut Round<'_>) {
        // Any answer shows that its sender is alive, and so may be offered leases as an heir.
        if let Parcel::Answer(..) = parcel
            && let Some(handover) = &mut self.handover
        {
            handover.heirs.on_answer(from, round.now);
        }
        let (lease, answer) = match parcel {
            // These parcels serve other protocols, and are not about leases.
            Parcel::Survey(..) | Parcel::Envelope(_) => return,
            Parcel::Release(release) => (release.lease, self.end_here(&release, round)),
            // A peer that stops asks this member to deliver a release for it.
            Parcel::Entrust(release) => {
                let lease = release.lease;
                let answer = if self.handover.is_none() && self.releases.add(release, None) {
                    Answer::Entrusted
                } else {
                    Answer::Leaving
                };
                (lease, answer)
            }
            Parcel::Offer(transfer) => (transfer.lease, self.consider(from, &transfer, round)),
            Parcel::Answer(lease, answer @ (Answer::Accepted | Answer::Refused)) => {
                if let Some(handover) = &mut self.handover {
                    handover.on_answer(from, lease, answer, round);
                }
                return;
            }
            Parcel::Answer(lease, answer) => {
                return self.releases.on_answer(from, lease, answer, round);
            }
        };
        round.node.send_parcel(from, &Parcel::Answer(lease, answer));
    }

    /// Applies a release to this member's own leases.
    fn end_here(&mut self, release: &Release, round: &mut Round<'_>) -> Answer {
        if self.ended.get(release.lease) == Some(release.token) {
            return Answer::Ended;
        }
        // The leases are set aside and may be moving, so the sender must repeat the release.
        if self.handover.as_ref().is_some_and(Handover::is_packed) {
            return Answer::Leaving;
        }
        if !round.lessor.release(release.lease, &release.report) {
            return Answer::Unknown;
        }
        self.ended.insert(release.lease, release.token);
        Answer::Ended
    }

    /// Answers a peer's offer of a lease. A member that is stopping refuses.
    fn consider(&mut self, from: u64, transfer: &Transfer, round: &mut Round<'_>) -> Answer {
        // Answers are remembered by sender and lease. A lease that this member has passed on can
        // come back from another peer, and that offer must not get the old answer.
        let offer = from ^ transfer.lease;
        let answer = if let Some(earlier) = self.offered.get(offer) {
            earlier
        } else if self.handover.is_none() && round.lessor.adopt(transfer) {
            Answer::Accepted
        } else {
            Answer::Refused
        };
        self.offered.insert(offer, answer);
        if answer == Answer::Accepted {
            self.stays_until = round.now + LINGER_NS;
        }
        answer
    }

    /// Starts to hand over. What is left at `until` is given up.
    pub(crate) fn leave(&mut self, until: Monotonic) {
        self.handover.get_or_insert_with(|| Handover::new(until));
        self.releases.hurry(until);
    }

    /// Whether the member can stop without losing a lease or a release. If it has just accepted a
    /// lease, it first stays for a while, in case its answer was lost and the offer is repeated.
    pub(crate) fn is_done(&self, now: Monotonic) -> bool {
        let Some(handover) = &self.handover else {
            return false;
        };
        let has_lingered = now >= self.stays_until.min(handover.until);
        handover.is_done() && self.releases.is_idle() && has_lingered
    }

    /// When a turn is next due even if no parcel arrives.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let of_handover = self.handover.as_ref().and_then(Handover::deadline);
        self.releases
            .deadline()
            .into_iter()
            .chain(of_handover)
            .min()
    }
}

/// Remembers a value for each of the latest [`ENTRIES_MAX`] leases or members, and forgets the
/// oldest first.
#[derive(Debug)]
struct Memory<T> {
    values: BTreeMap<u64, T>,
    /// Oldest first.
    order: VecDeque<u64>,
}

impl<T> Default for Memory<T> {
    fn default() -> Self {
        Memory {
            values: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }
}

impl<T: Copy> Memory<T> {
    fn get(&self, id: u64) -> Option<T> {
        self.values.get(&id).copied()
    }

    fn insert(&mut self, id: u64, value: T) {
        if self.values.insert(id, value).is_none() {
            self.order.push_back(id);
        }
        if self.order.len() > ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;

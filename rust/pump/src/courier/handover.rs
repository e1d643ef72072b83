//! Moves the leases of a member that stops to its peers, the *heirs*. spec: slt-12
//!
//! A lease is offered to one heir at a time, and to the next only once the first will never hold
//! it. Otherwise two members could each charge its cost. An offer without an answer therefore
//! cannot be taken back, and the link to a peer that has crashed stays up for seconds. So a peer
//! must first answer a *probe*, which commits it to nothing.
//!
//! Slots go into an offer before reservations. A reservation that does not fit, or whose rule the
//! heir lacks, is charged its estimate. A lease whose offer gets no answer may be lost, which is
//! logged. The hand-over leaves a quarter of `drain_timeout`, and at most 5 s, for the counts.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};

use gabion_rule::Monotonic;
use gabion_rule::in_flight::{Report, Transfer};
use gabion_wire::{Answer, Parcel, Release};

use super::{Fate, MS, Round};

/// The most offers without an answer.
const WINDOW: usize = 512;
/// How often offers and probes are repeated.
const RETRY_NS: u64 = 20 * MS;

/// An offer that has no answer yet.
#[derive(Debug)]
struct Offer {
    /// The whole lease, which is offered to another heir if this one refuses.
    transfer: Transfer,
    /// The id of the member that the offer went to.
    heir: u64,
    /// What is offered: the lease without the rules that the heir lacks.
    share: Transfer,
}

/// One member's hand-over.
#[derive(Debug)]
pub(super) struct Handover {
    /// When whatever is left is given up.
    pub(super) until: Monotonic,
    /// The leases that have no heir yet; `None` while this member still takes releases.
    waiting: Option<Vec<Transfer>>,
    /// The leases whose rules the heirs all lack. They are stranded together, once none is waiting.
    unwanted: Vec<Transfer>,
    /// The offers that have no answer yet, by lease.
    offers: BTreeMap<u64, Offer>,
    pub(super) heirs: Heirs,
    /// When offers and probes are next repeated.
    retry_at: Monotonic,
}

impl Handover {
    pub(super) fn new(until: Monotonic) -> Self {
        Handover {
            until,
            waiting: None,
            unwanted: Vec::new(),
            offers: BTreeMap::new(),
            heirs: Heirs::default(),
            retry_at: Monotonic::ZERO,
        }
    }

    /// Whether the leases have been set aside, so that this member takes no more releases.
    pub(super) fn is_packed(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn is_done(&self) -> bool {
        self.waiting.as_ref().is_some_and(Vec::is_empty) && self.offers.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        (!self.is_done()).then_some(self.retry_at)
    }

    /// Packs the leases, repeats what is unanswered, and makes new offers. `expects_peer` means
    /// that a peer which was up a moment ago may return, and so is worth waiting for.
    pub(super) fn turn(&mut self, expects_peer: bool, round: &mut Round<'_>) {
        if self.is_done() {
            return;
        }
        let is_due = round.now >= self.retry_at;
        if is_due {
            self.retry_at = round.now + RETRY_NS;
        }
        if !self.is_packed() {
            let transfers = round.lessor.pack();
            self.heirs.search(&transfers, round.now);
            self.waiting = Some(transfers);
        }
        // Time is up. An heir may or may not hold a lease whose offer it has not answered.
        if round.now >= self.until {
            let offers = std::mem::take(&mut self.offers).into_values();
            let uncertain = Vec::from_iter(offers.map(|offer| offer.transfer));
            round.lessor.unpack(&uncertain, Fate::Uncertain);
            return self.strand_all(round);
        }
        if is_due {
            for offer in self.offers.values() {
                offer.send(round);
            }
        }
        if self.waiting.as_ref().is_some_and(Vec::is_empty) {
            return;
        }
        let candidates = self.heirs.candidates(round);
        if candidates.is_empty() && !expects_peer {
            return self.strand_all(round);
        }
        if is_due {
            Heirs::probe(&candidates, round);
        }
        self.offer(&candidates, round);
    }

    /// Offers waiting leases to the best candidates in turn, up to [`WINDOW`] at a time.
    fn offer(&mut self, candidates: &[u64], round: &mut Round<'_>) {
        let heirs = self.heirs.choose(candidates, round);
        for heir in heirs.iter().cycle().take(WINDOW - self.offers.len()) {
            let Some(transfer) = self.waiting.as_mut().and_then(Vec::pop) else {
                break;
            };
            let Some(share) = heir.share_of(&transfer) else {
                self.unwanted.push(transfer);
                continue;
            };
            let offer = Offer {
                transfer,
                heir: heir.member,
                share,
            };
            offer.send(round);
            self.offers.insert(offer.transfer.lease, offer);
        }
        if self.waiting.as_ref().is_some_and(Vec::is_empty) {
            self.strand_all(round);
        }
    }

    /// Gives up the leases that have not been offered.
    fn strand_all(&mut self, round: &mut Round<'_>) {
        let mut stranded = self.waiting.replace(Vec::new()).unwrap_or_default();
        stranded.append(&mut self.unwanted);
        round.lessor.unpack(&stranded, Fate::Stranded);
    }

    /// Takes the answer to an offer. A peer that refuses one lease is offered no more.
    pub(super) fn on_answer(
        &mut self,
        from: u64,
        lease: u64,
        answer: Answer,
        round: &mut Round<'_>,
    ) {
        let Entry::Occupied(entry) = self.offers.entry(lease) else {
            return;
        };
        // The answer is from an earlier heir, and the lease has been offered to another since.
        if entry.get().heir != from {
            return;
        }
        let offer = entry.remove();
        if answer == Answer::Accepted {
            return round.lessor.unpack(&[offer.share], Fate::Moved);
        }
        self.heirs.exclude(from);
        self.waiting.get_or_insert_default().push(offer.transfer);
    }

    /// Takes back the offers to a member that has left. That is safe, because a member which
    /// accepts an offer stays for a while to repeat its answer. So the member that has left has
    /// accepted none of the unanswered offers.
    pub(super) fn give_up_on(&mut self, member: u64) {
        self.heirs.exclude(member);
        if let Some(waiting) = &mut self.waiting {
            let unseen = self.offers.extract_if(.., |_, offer| offer.heir == member);
            waiting.extend(unseen.map(|(_, offer)| offer.transfer));
        }
    }
}

impl Offer {
    fn send(&self, round: &mut Round<'_>) {
        round
            .node
            .send_parcel(self.heir, &Parcel::Offer(self.share.clone()));
    }
}

/// How long an answer shows that its sender is alive.
const ALIVE_NS: u64 = 100 * MS;
/// How long a peer with more of the rules is waited for, while others have answered.
const PREFERRED_NS: u64 = 500 * MS;

/// A peer, with the names of the leases' rules that it does not have.
#[derive(Debug)]
struct Heir {
    member: u64,
    lacking: BTreeSet<u64>,
    /// How many of the leases' rules it has with other settings, under which it may count nothing.
    differing: usize,
}

impl Heir {
    /// Less is better.
    fn rank(&self) -> (usize, usize) {
        (self.lacking.len(), self.differing)
    }

    /// The part of a lease that it can settle. `None` if it has none of the lease's rules.
    fn share_of(&self, transfer: &Transfer) -> Option<Transfer> {
        let mut share = transfer.clone();
        share
            .parts
            .retain(|part| !self.lacking.contains(&part.name));
        if share.parts.is_empty() && !transfer.parts.is_empty() {
            return None;
        }
        Some(share)
    }
}

/// Chooses the peers that get offers: those that are alive, and have the most of the leases' rules.
#[derive(Debug, Default)]
pub(super) struct Heirs {
    /// The names of the leases' rules.
    names: BTreeSet<u64>,
    /// Until when only the peers with the most of those rules are chosen, even if they have yet to
    /// answer a probe.
    choosy_until: Monotonic,
    /// The peers that have refused a lease, or have left.
    unwilling: BTreeSet<u64>,
    /// When each peer last answered.
    answered_at: BTreeMap<u64, Monotonic>,
}

impl Heirs {
    /// Starts the search for these leases.
    fn search(&mut self, transfers: &[Transfer], now: Monotonic) {
        let parts = transfers.iter().flat_map(|transfer| &transfer.parts);
        self.names = parts.map(|part| part.name).collect();
        self.choosy_until = now + PREFERRED_NS;
    }

    pub(super) fn on_answer(&mut self, from: u64, now: Monotonic) {
        self.answered_at.insert(from, now);
    }

    fn exclude(&mut self, member: u64) {
        self.unwilling.insert(member);
    }

    /// The peers that would take leases, if they are alive.
    fn candidates(&self, round: &mut Round<'_>) -> Vec<u64> {
        let staying = round.lessors().filter(|peer| !peer.is_leaving);
        let members = staying.map(|peer| peer.member);
        Vec::from_iter(members.filter(|member| !self.unwilling.contains(member)))
    }

    /// Sends each candidate a release of lease 0, as a probe. No member has that lease, so it
    /// changes nothing, and every version that can take leases answers it.
    fn probe(candidates: &[u64], round: &mut Round<'_>) {
        let probe = Parcel::Release(Release {
            issuer: round.node.member_id(),
            lease: 0,
            token: 0,
            report: Report::default(),
        });
        for member in candidates {
            round.node.send_parcel(*member, &probe);
        }
    }

    /// The candidates that leases can be offered to now.
    fn choose(&self, candidates: &[u64], round: &Round<'_>) -> Vec<Heir> {
        let mut heirs = Vec::from_iter(candidates.iter().map(|member| self.heir(*member, round)));
        // At first only the best candidates count, even if worse ones have answered sooner.
        if round.now < self.choosy_until {
            keep_best(&mut heirs);
        }
        heirs.retain(|heir| {
            let answered_at = self.answered_at.get(&heir.member);
            answered_at.is_some_and(|at| round.now < *at + ALIVE_NS)
        });
        keep_best(&mut heirs);
        heirs
    }

    fn heir(&self, member: u64, round: &Round<'_>) -> Heir {
        let names = self.names.iter().copied();
        let lacking = names
            .clone()
            .filter(|name| round.node.lacks_limiter(member, *name));
        let differing = names.filter(|name| round.node.differs_in_limiter(member, *name));
        Heir {
            member,
            lacking: lacking.collect(),
            differing: differing.count(),
        }
    }
}

/// Keeps those that lack the fewest rules, and of those the ones that differ in the fewest.
fn keep_best(heirs: &mut Vec<Heir>) {
    let best = heirs.iter().map(Heir::rank).min();
    heirs.retain(|heir| Some(heir.rank()) == best);
}

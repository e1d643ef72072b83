//! Finds the peers that can take over leases: those that are alive, and have their rules.
//! spec: slt-12
//!
//! The link to a peer that has crashed stays up for seconds, and an offer without an answer cannot
//! be taken back. So a peer must first answer a probe, which commits it to nothing.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::in_flight::{Report, Transfer};
use gabion_wire::internal::{Parcel, Release};

use super::{MS, Round};

/// How long an answer shows that its sender is alive.
const ALIVE_NS: u64 = 100 * MS;
/// How long a peer with more of the rules is waited for, while others have answered.
const PREFERRED_NS: u64 = 500 * MS;

/// A peer, with the names of the leases' rules that it does not have.
#[derive(Debug)]
pub(super) struct Heir {
    pub(super) member: u64,
    lacking: BTreeSet<u64>,
    /// How many of them it has with other settings, under which it may count nothing.
    differing: usize,
}

impl Heir {
    /// Less is better.
    fn rank(&self) -> (usize, usize) {
        (self.lacking.len(), self.differing)
    }

    /// The part of a lease that it can settle. `None` if it has none of the lease's rules.
    pub(super) fn share_of(&self, transfer: &Transfer) -> Option<Transfer> {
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

#[derive(Debug, Default)]
pub(super) struct Heirs {
    /// The names of the leases' rules.
    names: BTreeSet<u64>,
    /// Until when only the peers with the most of them are chosen.
    choosy_until_ns: u64,
    /// The peers that have refused a lease, or have left.
    unwilling: BTreeSet<u64>,
    /// When each peer last answered.
    answered_ns: BTreeMap<u64, u64>,
}

impl Heirs {
    /// Starts the search for these leases.
    pub(super) fn search(&mut self, transfers: &[Transfer], now_ns: u64) {
        let parts = transfers.iter().flat_map(|transfer| &transfer.parts);
        self.names = parts.map(|part| part.name).collect();
        self.choosy_until_ns = now_ns + PREFERRED_NS;
    }

    pub(super) fn on_answer(&mut self, from: u64, now_ns: u64) {
        self.answered_ns.insert(from, now_ns);
    }

    pub(super) fn exclude(&mut self, member: u64) {
        self.unwilling.insert(member);
    }

    /// The peers that would take leases, if they are alive.
    pub(super) fn candidates(&self, round: &mut Round<'_>) -> Vec<u64> {
        let staying = round.lessors().filter(|peer| !peer.is_leaving);
        let members = staying.map(|peer| peer.member);
        Vec::from_iter(members.filter(|member| !self.unwilling.contains(member)))
    }

    /// Releases a lease that does not exist, which every release with parcels answers.
    pub(super) fn probe(candidates: &[u64], round: &mut Round<'_>) {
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
    pub(super) fn choose(&self, candidates: &[u64], round: &Round<'_>) -> Vec<Heir> {
        let mut heirs = Vec::from_iter(candidates.iter().map(|member| self.heir(*member, round)));
        if round.now_ns < self.choosy_until_ns {
            keep_best(&mut heirs);
        }
        heirs.retain(|heir| {
            let answered_ns = self.answered_ns.get(&heir.member);
            answered_ns.is_some_and(|at_ns| round.now_ns < at_ns + ALIVE_NS)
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

//! Delivers the releases that this member has received for leases which it does not hold.
//! spec: slt-11
//!
//! A release goes to the lease's issuer, or to all peers if the issuer is gone or is handing its
//! leases over. It is repeated until some member has ended the lease, or the issuer does not know
//! the lease. If no peer knows it while the issuer is gone, the release is *missed*: its caller is
//! told so, but it is still repeated, because a member that joins may bring the lease from a state
//! file.
//!
//! A member that stops also asks one peer after another to deliver its releases, and saves those
//! that no peer takes.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::Monotonic;
use gabion_wire::{Answer, LeaseRole, Parcel, Release};

use super::{MS, Round};

/// The most undelivered releases.
const PENDING_MAX: usize = 1 << 16;
/// The most missed releases that are still repeated. A further one is given up at once.
const MISSED_MAX: usize = 1 << 12;
/// How long a release is repeated.
const PATIENCE_NS: u64 = 60_000 * MS;
/// The interval is a quarter of the release's age, within these bounds.
const RETRY_MIN_NS: u64 = 20 * MS;
const RETRY_MAX_NS: u64 = 4_000 * MS;
/// The least interval for one that was missed.
const MISSED_RETRY_NS: u64 = 1_000 * MS;

/// One undelivered release.
#[derive(Debug)]
struct Pending {
    release: Release,
    /// The id under which a caller waits for the result, if one does.
    ticket: Option<u64>,
    /// `None` before the first attempt.
    started_at: Option<Monotonic>,
    /// When it is next sent; `ZERO` is at once.
    due: Monotonic,
    /// Whether its issuer has said that it hands its leases over.
    has_moved: bool,
    /// The peers that have yet to answer "unknown". It is set only if the issuer is gone or is
    /// handing over, since only then do the peers' answers settle the matter.
    unsure: Option<BTreeSet<u64>>,
    /// Whether it has been reported as unknown. A member that joins may still have the lease.
    is_missed: bool,
    /// How many times a peer has been asked to deliver it, which selects the peer to ask next.
    entrusted: usize,
}

/// The undelivered releases.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// By lease.
    pending: BTreeMap<u64, Pending>,
    /// (time, lease), soonest first.
    due: BTreeSet<(Monotonic, u64)>,
    /// How many pending releases are missed.
    missed: usize,
    /// When this member stops.
    stops_at: Option<Monotonic>,
    /// For each caller's ticket, whether the lease was known.
    pub(crate) results: Vec<(u64, bool)>,
    /// The releases for which there was no room, or whose lease already has a different release
    /// pending. They are reported as missed in the next turn.
    refused: Vec<Release>,
    /// The releases that were given up because this member stops. They are saved for its successor.
    cut_short: Vec<Release>,
}

impl Releases {
    /// Queues a release, and returns whether it will be delivered.
    ///
    /// `ticket` identifies a caller that waits for the result. Only a release with a ticket is
    /// reported if it is refused.
    pub(crate) fn add(&mut self, release: Release, ticket: Option<u64>) -> bool {
        let lease = release.lease;
        let known = self.pending.get(&lease);
        if known.is_some_and(|known| known.release == release) {
            return true;
        }
        if known.is_some() || self.pending.len() >= PENDING_MAX {
            if let Some(ticket) = ticket {
                self.results.push((ticket, false));
                self.refused.push(release);
            }
            return false;
        }
        let pending = Pending {
            release,
            ticket,
            started_at: None,
            due: Monotonic::ZERO,
            has_moved: false,
            unsure: None,
            is_missed: false,
            entrusted: 0,
        };
        self.pending.insert(lease, pending);
        self.due.insert((Monotonic::ZERO, lease))
    }

    /// Ends the releases that are over, and returns the next one to send.
    pub(super) fn next_due(&mut self, round: &mut Round<'_>) -> Option<Release> {
        for release in self.refused.drain(..) {
            round.lessor.miss(&release.report);
        }
        let now = round.now;
        loop {
            let &(due, lease) = self.due.first()?;
            if due > now {
                return None;
            }
            let pending = self.pending.get_mut(&lease)?;
            let is_first = pending.started_at.is_none();
            let age_ns = now - *pending.started_at.get_or_insert(now);
            // Even a member that is out of time tries each release once.
            let is_cut_short = !is_first && self.stops_at.is_some_and(|at| now >= at);
            if age_ns >= PATIENCE_NS || is_cut_short {
                if is_cut_short {
                    self.cut_short.push(pending.release.clone());
                }
                self.give_up(lease, round);
                continue;
            }
            let least_ns = if pending.is_missed {
                MISSED_RETRY_NS
            } else {
                RETRY_MIN_NS
            };
            // A member that is stopping has no time to back off.
            let most_ns = if self.stops_at.is_some() {
                least_ns
            } else {
                RETRY_MAX_NS
            };
            let release = pending.release.clone();
            self.postpone(lease, now + (age_ns / 4).clamp(least_ns, most_ns));
            return Some(release);
        }
    }

    /// Sets when a release is next sent; `ZERO` is at once.
    fn postpone(&mut self, lease: u64, due: Monotonic) {
        if let Some(pending) = self.pending.get_mut(&lease) {
            self.due.remove(&(pending.due, lease));
            self.due.insert((due, lease));
            pending.due = due;
        }
    }

    /// Sends a release for which this member has no lease: to its issuer, or else to every peer
    /// that may have taken the lease over. `is_expected` says that the issuer was up a moment ago,
    /// and `is_leaving` that this member is stopping.
    pub(super) fn send(
        &mut self,
        release: &Release,
        is_expected: bool,
        is_leaving: bool,
        round: &mut Round<'_>,
    ) {
        // An issuer that stays has handed nothing over, so no peer can have the lease.
        if release.issuer == round.node.member_id() && !is_leaving {
            return self.give_up(release.lease, round);
        }
        let Some(pending) = self.pending.get_mut(&release.lease) else {
            return;
        };
        let issuer = round
            .peers()
            .iter()
            .find(|peer| peer.member == release.issuer);
        let receivers = match issuer.and_then(|peer| peer.role) {
            // The usual case: the issuer is up and still has its leases.
            Some(LeaseRole::Lessor) if !pending.has_moved => BTreeSet::from([release.issuer]),
            // The issuer is handing over, says that it has no leases, or is not known to be up
            // (`None`).
            role => {
                let all = BTreeSet::from_iter(round.lessors().map(|peer| peer.member));
                // An issuer that may return could still have the lease, whatever the peers answer.
                let is_gone = role.is_some() || !is_expected;
                pending.unsure = is_gone.then(|| all.clone());
                all
            }
        };
        for member in receivers {
            round
                .node
                .send_parcel(member, &Parcel::Release(release.clone()));
        }
        if is_leaving && !pending.is_missed {
            let staying = round.lessors().filter(|peer| !peer.is_leaving);
            let heirs = Vec::from_iter(staying.map(|peer| peer.member));
            // This member is stopping, so it asks a peer to take the release over. Each repetition
            // tries the next peer, since one may have crashed.
            if let Some(next) = pending.entrusted.checked_rem(heirs.len()) {
                round
                    .node
                    .send_parcel(heirs[next], &Parcel::Entrust(release.clone()));
                pending.entrusted += 1;
            }
        }
        self.miss_if_unknown(release.lease, round);
    }

    pub(super) fn on_answer(
        &mut self,
        from: u64,
        lease: u64,
        answer: Answer,
        round: &mut Round<'_>,
    ) {
        let Some(pending) = self.pending.get_mut(&lease) else {
            return;
        };
        let is_issuer = from == pending.release.issuer;
        match answer {
            // `Entrusted` means that a peer has promised to deliver the release instead.
            Answer::Ended | Answer::Entrusted => self.close(lease, true),
            // An issuer that hands its leases over answers `Leaving`, so this answer is final.
            Answer::Unknown if is_issuer => self.give_up(lease, round),
            Answer::Unknown => {
                if let Some(unsure) = &mut pending.unsure {
                    unsure.remove(&from);
                }
                self.miss_if_unknown(lease, round);
            }
            // The lease is moving, so all peers are asked at once.
            Answer::Leaving if is_issuer && !pending.has_moved => {
                pending.has_moved = true;
                self.postpone(lease, Monotonic::ZERO);
            }
            // After any other `Leaving` the release is simply repeated. `Accepted` and `Refused`
            // answer offers of leases, and not releases.
            Answer::Leaving | Answer::Accepted | Answer::Refused => {}
        }
    }

    /// Reports a release as missed, once, if every peer that was asked has answered "unknown".
    fn miss_if_unknown(&mut self, lease: u64, round: &mut Round<'_>) {
        let Some(pending) = self.pending.get_mut(&lease) else {
            return;
        };
        let is_unknown = pending.unsure.as_ref().is_some_and(BTreeSet::is_empty);
        if pending.is_missed || !is_unknown {
            return;
        }
        if self.missed >= MISSED_MAX {
            return self.give_up(lease, round);
        }
        self.missed += 1;
        pending.is_missed = true;
        round.lessor.miss(&pending.release.report);
        if let Some(ticket) = pending.ticket.take() {
            self.results.push((ticket, false));
        }
    }

    /// Ends a release as unknown, and reports that unless it has been reported already.
    fn give_up(&mut self, lease: u64, round: &mut Round<'_>) {
        if let Some(pending) = self.pending.get(&lease)
            && !pending.is_missed
        {
            round.lessor.miss(&pending.release.report);
        }
        self.close(lease, false);
    }

    /// Removes a release, and gives any waiting caller its result.
    pub(super) fn close(&mut self, lease: u64, was_known: bool) {
        if let Some(pending) = self.pending.remove(&lease) {
            self.due.remove(&(pending.due, lease));
            self.missed -= usize::from(pending.is_missed);
            if let Some(ticket) = pending.ticket {
                self.results.push((ticket, was_known));
            }
        }
    }

    /// Sends everything at once, and gives up at `stops_at`.
    pub(super) fn hurry(&mut self, stops_at: Monotonic) {
        self.stops_at = Some(stops_at);
        for lease in Vec::from_iter(self.pending.keys().copied()) {
            self.postpone(lease, Monotonic::ZERO);
        }
    }

    /// Removes the releases that no member has taken.
    pub(super) fn take_undelivered(&mut self) -> Vec<Release> {
        let pending = Vec::from_iter(self.pending.values().map(|pending| pending.release.clone()));
        for release in &pending {
            self.close(release.lease, false);
        }
        [std::mem::take(&mut self.cut_short), pending].concat()
    }

    /// Whether each release has been delivered, or reported as missed.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.len() == self.missed
    }

    pub(super) fn deadline(&self) -> Option<Monotonic> {
        if !self.refused.is_empty() {
            return Some(Monotonic::ZERO);
        }
        self.due.first().map(|(due, _)| *due)
    }
}

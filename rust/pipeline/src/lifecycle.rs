//! The life cycle of a request that waits, or that outlasts its decision. It does no I/O.
//!
//! Every adapter keeps one order. It first denies a request that local counts refuse, then applies
//! any `delay`, then waits in queues, and only then takes slots and charges hits. spec: que-14
//!
//! 0. If [`delay_first`] leaves only the rules with `delay`, the request takes steps 1 and 2 for
//!    those, is delayed, and takes them again for the rest.
//! 1. The adapter selects the request's rules into a batch, and calls [`Lifecycle::begin`]. If that
//!    returns claims, the adapter waits for their owners, calls [`Lifecycle::resume`], and selects
//!    and begins again. Only a request in a queue can get claims more than once.
//! 2. The adapter decides the batch, and calls [`Lifecycle::conclude`].
//! 3. [`Lifecycle::respond`] takes the status, as soon as that is known.
//! 4. [`Lifecycle::finish`] takes the cost, and frees the slots.
//!
//! After every step the adapter passes [`Lifecycle::endings`] to its driver, which returns the
//! grants to their owners. A request that leaves at any other point is
//! [abandoned](Lifecycle::abandon). spec: exa-7, slt-8, pol-16

mod claims;
mod delay;
mod expiry;
mod host;
mod late;
mod queue;
mod quota;
mod rehearsal;
mod single;
mod waiting;

use gabion_admit::exact::{Claim, Ending, Hold, Ruling};
use gabion_rule::calendar::Anchor;
use gabion_rule::in_flight::Part;
use gabion_rule::own_limits::rows::is_kin;
use gabion_rule::{ClusterTime, Counted, Holds, RuleIdx};
use gabion_table::in_flight::{Slot, Slots};
use smallvec::SmallVec;

use crate::exact::ending;
pub use crate::scaled::Plans;
use crate::{Batch, Check, Company, Summary};
use claims::Claims;
pub use claims::{Ended, reports};
pub use delay::{First, delay_first};
pub use host::{Catalog, Host, Present};
pub use late::{Charging, divert};
pub(crate) use queue::queue_key;
pub use queue::{Outcome as QueueOutcome, QueueTotals, Queued};
pub use rehearsal::rehearse;
pub use single::Single;
use waiting::Wait;

/// How an adapter learns that a request has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum End {
    /// It sees the response.
    #[default]
    Seen,
    /// The caller reports it, to any member.
    Reported,
    /// It never does. The adapter finishes the request as soon as it is admitted.
    Unseen,
}

/// What an adapter knows about a request beyond its checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// How its end becomes known.
    pub end: End,
    /// Who else has a say.
    pub company: Company,
    /// What its reservations hold.
    pub estimate: Estimate,
}

impl Terms {
    /// How long an owner's grant is held for a check that is charged after the response: until the
    /// request's end becomes known.
    fn hold(self) -> Hold {
        match self.end {
            End::Seen => Hold::Response,
            End::Reported => Hold::Report,
            End::Unseen => Hold::Decision,
        }
    }

    /// Whether the request may have claims, even if the table has room for it.
    fn needs_driver(self, batch: &Batch, host: &impl Host) -> bool {
        let is_asked_about = |check: &Check| {
            let is_exact = host.exact_name(check).is_some();
            // A caller may be about to report the release of a slot.
            (check.holds() && self.end == End::Reported)
                || check.needs_lone_driver(is_exact, host.queue(check).is_some(), host)
        };
        match self.company {
            Company::Nobody => false,
            Company::Driver => batch.checks.iter().any(is_asked_about),
            Company::Others => true,
        }
    }

    /// The claims of a batch. A check with 0 hits and no estimate only reads, so it takes no grant
    /// that would outlast the decision.
    fn claims(self, batch: &mut Batch, host: &impl Host, now: ClusterTime) -> Vec<Claim> {
        let names = &|check: &Check| host.exact_name(check);
        let mut claims = batch.claims(names, self.hold(), host, now);
        if self.estimate == Estimate::Hits {
            claims.retain(|claim| !claim.hold.outlasts_decision() || is_charged(batch, claim));
        }
        claims
    }
}

/// Whether any check of the claim's key does more than read. A check without hits only reads,
/// unless it was its rule's price that came to 0.
fn is_charged(batch: &Batch, claim: &Claim) -> bool {
    let (_, key) = claim.counter;
    batch
        .checks
        .iter()
        .any(|check| is_kin(check.key, key) && (check.hits > 0 || check.is_priced()))
}

/// What the reservations of a request hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Estimate {
    /// The request's own hits, because the adapter has given no estimate. With 0 hits it only
    /// reads.
    #[default]
    Hits,
    /// This many hits.
    All(u64),
    /// The hits that the adapter has given each check as its estimate. Unlike with `Hits`, a check
    /// with 0 hits keeps its claim.
    Each,
}

impl Estimate {
    /// Gives the estimate to the checks that reserve.
    #[inline]
    pub fn apply(self, batch: &mut Batch) {
        if let Estimate::All(hits) = self {
            for check in batch.checks.iter_mut().filter(|check| check.reserves()) {
                check.assume(hits);
            }
        }
    }
}

/// The outcome of a decision, without the batch that it borrows.
#[derive(Clone, Copy, Debug)]
pub struct Decided {
    is_denied: bool,
    /// Whether envoyproxy/ratelimit's quota mode has denied it, which leaves its hits charged.
    is_denied_by_quotas: bool,
    now: ClusterTime,
}

impl Decided {
    /// The outcome of a decision at `now`.
    #[inline]
    pub fn of(summary: &Summary<'_>, now: ClusterTime) -> Self {
        Decided {
            is_denied: summary.denied,
            is_denied_by_quotas: summary.denied_by_quotas,
            now,
        }
    }

    /// The time of the decision.
    pub fn now(self) -> ClusterTime {
        self.now
    }

    fn summary(self, batch: &Batch) -> Summary<'_> {
        let mut summary = Summary::new(self.is_denied, &batch.checks, &batch.charges);
        summary.denied_by_quotas = self.is_denied_by_quotas;
        summary
    }
}

/// A check that the end of the request completes.
#[derive(Clone, Copy, Debug)]
struct Pending {
    /// Its counter, hits and limit, in a form that survives a reload or a move to another member.
    part: Part,
    /// The rule's index when the request began. A reload may have changed it.
    rule: RuleIdx,
    /// [`Holds::Nothing`] for a rule that counts the status.
    holds: Holds,
    /// Whether the status is one that the rule does not charge.
    is_waived: bool,
    /// The request's periods, if its rule has a calendar.
    anchor: Option<Anchor>,
}

/// What one request waits for, holds and still owes. It holds nothing by default.
#[derive(Debug, Default)]
pub struct Lifecycle {
    /// How its end becomes known.
    end: End,
    /// What it has asked of owners, and their rulings.
    claims: Claims,
    /// What it holds in the slot table, for concurrency limits and for reservations.
    slots: SmallVec<[Slot; 1]>,
    /// The checks that its end completes.
    pending: SmallVec<[Pending; 1]>,
    /// Whether `respond` has had the status.
    has_responded: bool,
    /// Set once it has been sent to a queue.
    wait: Option<Box<Wait>>,
    /// How its time in a queue ended, for statistics and logs.
    queued: Option<Queued>,
}

impl Lifecycle {
    /// Prepares a batch for its decision at `now`, or returns the claims to wait for.
    #[must_use]
    pub fn begin(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> Option<Vec<Claim>> {
        self.end = terms.end;
        batch.takes_slots = true;
        batch.find_periods(host, now);
        terms.estimate.apply(batch);
        if self.wait.is_some() || queue::has_any(batch, host) {
            return self.begin_queued(batch, host, terms, now);
        }
        // The rulings have arrived, or there is nobody to ask, so the decision can follow.
        if self.is_resumed() || !terms.needs_driver(batch, host) {
            self.claims.apply(batch, host, now);
            return None;
        }
        self.ask(batch, host, terms, now)
    }

    /// Makes the claims of a batch without a queue. `None` if it needs none, and can be decided
    /// now.
    fn ask(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> Option<Vec<Claim>> {
        let claims = terms.claims(batch, host, now);
        self.claims = Claims::new(&claims);
        (!claims.is_empty()).then_some(claims)
    }

    /// Prepares a request that has been delayed for the rest of its rules. Pass the
    /// [`Lifecycle::endings`] on first.
    pub fn go_on(&mut self) {
        self.claims = Claims::default();
    }

    /// Takes the rulings, in the order of the claims. A claim without one has timed out.
    pub fn resume(&mut self, rulings: impl IntoIterator<Item = Ruling>) {
        self.claims.rule(rulings);
    }

    /// Whether the request has made claims and so has had to wait. Its rules are then being
    /// selected for at least the second time.
    #[inline]
    pub fn is_resumed(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Whether its claims have been ruled on. If that stops being true, the request has entered its
    /// queues again with new claims, and the adapter must return the earlier grants.
    #[inline]
    pub fn is_ruled(&self) -> bool {
        self.claims.is_ruled()
    }

    /// Takes over what the batch's decision has left, and ends the claims that it settles.
    pub fn conclude(&mut self, batch: &mut Batch, host: &impl Host, decided: Decided) {
        if !batch.slots.is_empty() {
            self.slots.extend(batch.slots.drain(..));
        }
        let summary = decided.summary(batch);
        // After a wait in a queue, a check can have a claim although its rule is not exact, if a
        // reload of nginx has replaced its counters.
        let has_waited = self.wait.is_some();
        let names = &|check: &Check| waiting::name_of(check, host, has_waited);
        self.claims.end(host.slots(), |claim| match claim.hold {
            // The grant stays open until the late charge.
            Hold::Response if !summary.denied => None,
            // The response may be reported to any member, so the driver keeps the grant.
            Hold::Report if !summary.denied => Some(Ending::Running),
            _ => Some(ending(claim.counter, names, &summary, decided.now)),
        });
        if summary.denied {
            return self.abandon(host.slots());
        }
        // Only an adapter that sees the response keeps the checks that go by its status. A caller's
        // report is decided as a call of its own.
        let sees_status = self.end == End::Seen;
        for check in &batch.checks {
            // Two kinds of check need the request's end: one with a slot or a reservation, and one
            // that is charged by the status of the response.
            let outlasts_decision = if check.holds() {
                check.is_held()
            } else {
                let awaits_status = check.counted == Counted::Read && sees_status;
                awaits_status && check.mode.counts() && check.hits > 0
            };
            if !outlasts_decision {
                continue;
            }
            if let Some(pending) = Pending::under(check, host) {
                self.pending.push(pending);
            }
        }
    }

    /// Takes over the slots with which [`Batch::run`] has admitted a request.
    pub fn hold_slots(&mut self, batch: &mut Batch, end: End) {
        self.end = end;
        while let Some(slot) = batch.slots.pop() {
            self.slots.push(slot);
        }
        for check in batch.checks.iter().filter(|check| check.holds()) {
            self.pending.push(Pending::of(check, check.meter.name));
        }
    }

    /// Takes over claims that were granted elsewhere, so that the request's end returns them.
    pub fn hold(&mut self, claims: &[Claim]) {
        self.claims = Claims::new(claims);
    }

    /// Frees the slots and returns the grants. What was not charged yet never is.
    pub fn abandon(&mut self, slots: Option<&dyn Slots>) {
        self.pending.clear();
        self.expire(slots);
    }

    /// Frees the slots and returns the grants, but a later `finish` still charges the reservations.
    /// This is for a request whose cost may yet be reported. spec: slt-9
    pub fn expire(&mut self, slots: Option<&dyn Slots>) {
        self.claims.end(slots, |_| Some(Ending::Unused));
        for slot in self.slots.drain(..) {
            if let Some(table) = slots {
                table.release(slot);
            }
        }
        self.pending.retain(|pending| pending.holds != Holds::Slot);
    }

    /// Removes the endings that the owners have yet to be told.
    pub fn endings(&mut self) -> impl Iterator<Item = Ended> + '_ {
        self.claims.take_endings()
    }

    /// Whether the request's end changes nothing any more.
    #[inline]
    pub fn is_over(&self) -> bool {
        self.pending.is_empty() && !self.holds_any()
    }

    /// Whether it has a slot or a grant.
    #[inline]
    pub(crate) fn holds_any(&self) -> bool {
        !self.slots.is_empty() || self.claims.is_open()
    }

    /// Whether [`Lifecycle::respond`] would make a difference.
    pub fn awaits_status(&self) -> bool {
        !self.has_responded
            && self
                .pending
                .iter()
                .any(|pending| pending.holds != Holds::Slot)
    }

    /// The rules that have yet to see its end, by their index when it began.
    pub fn pending_rules(&self) -> impl Iterator<Item = RuleIdx> + '_ {
        self.pending.iter().map(|pending| pending.rule)
    }

    /// Whether [`Lifecycle::finish`] needs a cost.
    pub fn awaits_cost(&self) -> bool {
        self.pending
            .iter()
            .any(|pending| pending.holds == Holds::Reservation && !pending.is_waived)
    }
}

impl Check {
    /// Whether an admitted request has a slot for it, or a cost to settle. A check without hits
    /// takes no slot, but a reservation with an estimate of 0 still owes its cost.
    fn is_held(&self) -> bool {
        self.holds() && self.hits > 0 || self.reserves()
    }
}

impl Pending {
    /// `name` identifies the rule's counters, on every member and across reloads.
    fn of(check: &Check, name: u64) -> Self {
        Pending {
            part: Part {
                name,
                key: check.key,
                hits: check.hits,
                limit: check.kept_limit(),
                plan: None,
            },
            rule: check.rule,
            holds: check.meter.holds,
            is_waived: false,
            anchor: check.renewal.map(|renewal| renewal.anchor),
        }
    }

    /// As [`Pending::of`], with all that a late charge needs: the request's plan under a token
    /// bucket. `None` if the rule has no counters.
    fn under(check: &Check, host: &impl Host) -> Option<Self> {
        // Only the meter of a rule with slots, reservations or large units carries the name.
        let name = if check.meter.is_plain() {
            host.catalog().counter_name(check.rule)?
        } else {
            check.meter.name
        };
        let mut pending = Pending::of(check, name);
        pending.part.plan = host.catalog().plan_of(check);
        Some(pending)
    }
}

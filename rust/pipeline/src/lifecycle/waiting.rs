//! Takes a request through the queues of its rules, up to its decision.
//!
//! A rule with a queue lets a request wait for a slot or for quota, instead of denying it. A key's
//! owner serves the key's queue for the whole cluster, whatever the rule's pace. The request
//! reaches the owner through the driver. [`Lifecycle::begin`] comes here when the request arrives,
//! and again after each wait:
//!
//! 1. [`Lifecycle::enter`] denies a request that no wait could help. It takes the request's slots
//!    at once (*seats* it) if no rule is exact, the slots of all members leave room, and nobody
//!    else waits. Otherwise it returns the claims with which the request joins the queues.
//! 2. The owner's grant is the request's *turn*. [`Lifecycle::take_turns`] then takes the slots,
//!    and the request is decided.
//! 3. If another request of this member has taken the slot or the quota meanwhile, the request
//!    enters again, and keeps its first arrival time. So does a request that a reload or an
//!    operator's command has *recalled*.
//!
//! Waiters are recalled when their rules or limits may have changed, so that the adapter selects
//! their rules again. A claim *lapses* if its owner does not answer, and local counts then decide.
// defines: que-1

use gabion_admit::Outcome;
use gabion_admit::exact::{Claim, Hold, Ruling};
use gabion_admit::queue::{Place, Queueing};
use gabion_rule::own_limits::rows::is_kin;
use gabion_rule::{ClusterTime, Counted, Holds, Monotonic};

use super::claims::Claims;
use super::queue::{self, Queued, Rivals, Waited};
use super::{Catalog as _, Host, Lifecycle, Terms, quota, rehearse};
use crate::bans::BanState;
use crate::finding::hits_with;
use crate::metered::Sight;
use crate::{Batch, Check, Company};

/// The least time that a lapse must have taken for the request to ask again. A quicker lapse did
/// not come from the driver's wait for an owner, so asking again would end in the same way.
const LAPSE_MIN_NS: u64 = 10_000_000;

/// A request that has been sent to a queue.
#[derive(Debug)]
pub(super) struct Wait {
    /// When it first joined a queue.
    arrived_at: ClusterTime,
    /// When its current claims were made.
    asked_at: ClusterTime,
    /// Its arrival in monotonic time, once that is known. Queues are ordered by this time, so a
    /// request that enters again keeps its place.
    arrived_mono: Option<Monotonic>,
    /// Whether this member's own counter had no room at its last turn. The driver then pauses
    /// before it asks again, since the owner would grant at once. See
    /// [`Queueing::has_lacked_quota`].
    has_lacked_quota: bool,
}

impl Lifecycle {
    /// [`Lifecycle::begin`] for a batch with a queue, or a request that comes from one.
    #[cold]
    pub(super) fn begin_queued(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> Option<Vec<Claim>> {
        // Manual bans and exemptions are applied before the queues, since an exempt key takes no
        // slot.
        batch.follow_manual(host, now);
        // In an nginx worker that a reload has replaced, the new configuration's limits apply.
        queue::follow_present(batch, host);
        if self.wait.is_none() && !self.is_resumed() && self.admit_alone(batch, host, terms, now) {
            return None;
        }
        // A request that has waited enters again only if its turns were of no use. A new one enters
        // unless there is no driver, or it has waited for an owner outside any queue.
        let must_enter = match &self.wait {
            Some(_) => !self.take_turns(batch, host, now),
            None => terms.company != Company::Nobody && !self.is_resumed(),
        };
        if must_enter {
            self.claims = Claims::default();
            if let Some(claims) = self.enter(batch, host, terms, now) {
                return Some(claims);
            }
        } else if self.wait.is_none() {
            self.claims.apply(batch, host, now);
        }
        // Dry runs never wait, but report whether they would have.
        self.queued = self.queued.or(rehearse(batch, host, now));
        None
    }

    /// Charges a request for which a member without peers has quota, and nobody waits. A preview
    /// would not do, since another thread could take that quota, and the request would then be
    /// denied instead of waiting. Returns false, with nothing charged, in any other case.
    fn admit_alone(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> bool {
        // A denial must leave no trace, because the request is then decided again.
        let can_repeat = |check: &Check| check.ban == BanState::Off && check.overdraft.is_none();
        // A free slot is taken without the driver in any case, and a dry run is rehearsed.
        let queues = || batch.checks.iter().filter(|it| host.queue(it).is_some());
        let is_fit = terms.company == Company::Driver
            && queues().all(queue::is_enforced)
            && queues().any(|check| check.meter.holds != Holds::Slot)
            && batch.checks.iter().all(can_repeat);
        if !is_fit || terms.needs_driver(batch, host) {
            return false;
        }
        self.claims.apply(batch, host, now);
        batch.admit_ahead(host, now)
    }

    fn waited_ns(&self, now: ClusterTime) -> u64 {
        let wait = self.wait.as_deref();
        wait.map_or(0, |wait| now.nanos_since(wait.arrived_at))
    }

    /// Seats or refuses the request, or returns the claims that it must wait for.
    fn enter(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> Option<Vec<Claim>> {
        let has_queue = queue::select(batch, host);
        let is_returning = self.wait.is_some();
        // Only checks that never wait, such as dry runs, have queues here.
        if !has_queue && !is_returning {
            return self.ask(batch, host, terms, now);
        }
        // The claims other than those for queued slots: of exact rules, and to confirm peers'
        // slots.
        let others = terms.claims(batch, host, now);
        if self.is_refused(batch, host, terms, now) {
            return None;
        }
        // A request that comes back must ask again rather than take a free slot at once, or it
        // could overtake earlier waiters that come back with it.
        let is_returning = is_returning && has_queue;
        if others.is_empty() && !is_returning && queue::seat(batch, host, Rivals::All) {
            return None;
        }
        let claims = placed_claims(batch, others, host, is_returning, now);
        self.claims = Claims::placed(claims.iter().copied());
        let wait = self.wait.get_or_insert_with(|| {
            Box::new(Wait {
                arrived_at: now,
                asked_at: now,
                arrived_mono: None,
                has_lacked_quota: false,
            })
        });
        wait.asked_at = now;
        Some(claims.into_iter().map(|(claim, _)| claim).collect())
    }

    /// Whether the request is denied without a wait: by something that no wait can help, or because
    /// its quota could not accrue before the queue's timeout. Its decision then denies it.
    fn is_refused(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now: ClusterTime,
    ) -> bool {
        // This previews the batch, counting only the slots that are sure to be in use.
        if !batch.is_refused(host, Sight::sure_of(terms.hold()), now) {
            let waited_ns = self.waited_ns(now);
            let Some(check) = quota::too_late(batch, host, waited_ns) else {
                return false;
            };
            self.queued = Some(quota::refuse(check, waited_ns, host));
        }
        // Quota or a slot may come free before the decision, which must not then admit the request
        // ahead of the waiters. So each denial is fixed as a ruling. A cost above the whole limit
        // needs none, since the decision denies it anyway.
        for (position, (check, charge)) in batch.checks.iter().zip(&batch.charges).enumerate() {
            let never_fits = hits_with(&batch.checks, check)
                > check
                    .full_limit()
                    .unwrap_or(charge.verdict.reading.limit.into());
            if charge.verdict.outcome == Outcome::Denied && check.is_enforced() && !never_fits {
                batch
                    .rulings
                    .push((position, Ruling::Denied(charge.verdict)));
            }
        }
        true
    }

    /// Follows the rulings. Returns false if the request must enter its queues again: it has been
    /// recalled, or another request has taken its slot or its quota.
    ///
    /// `is_granted` covers only the claims with a queue, whereas `is_denied` covers all. Both can
    /// be false, after a lapse. The request then goes on if it finds room here. Otherwise it waits
    /// again only if it has time left, and the lapse took at least `LAPSE_MIN_NS`.
    fn take_turns(&mut self, batch: &mut Batch, host: &impl Host, now: ClusterTime) -> bool {
        let Some(wait) = self.wait.as_deref() else {
            return true;
        };
        let waited = Waited {
            for_ns: now.nanos_since(wait.arrived_at),
            has_restarted: wait.asked_at != wait.arrived_at,
        };
        let has_lapsed = now.nanos_since(wait.asked_at) >= LAPSE_MIN_NS;
        let is_unasked = |ruling| ruling == Ruling::Unasked;
        if self.claims.rulings().all(is_unasked) {
            // The driver recalls a request by leaving all its claims unasked.
            return false;
        }
        queue::select(batch, host);
        let is_granted = {
            let mut rulings = self.claims.of_queues().map(|(_, ruling)| ruling);
            rulings.all(|ruling| matches!(ruling, Ruling::Granted(_)))
        };
        let is_denied = self.claims.is_denied();
        let has_time = waited.for_ns < self.claims.longest_wait_ns();
        if is_granted && !is_denied {
            // If a change during the wait has given the request other slots or limits, its grants
            // are for the wrong ones, and it must ask again.
            if has_time && !self.covers(batch, host) {
                return false;
            }
            // Counters that a reload of nginx has replaced must not overrule the grants.
            quota::trust_grants(batch, host);
        }
        let lacks_quota = !is_denied && quota::is_lacking(batch, host, now);
        if lacks_quota || (!is_denied && !queue::seat(batch, host, Rivals::Own)) {
            // The request is not denied, but finds no room here. It waits again if it has time.
            if (is_granted || has_lapsed) && has_time {
                if let Some(wait) = &mut self.wait {
                    wait.has_lacked_quota = lacks_quota && is_granted;
                }
                return false;
            }
            // There is no point in waiting again, so the decision judges the slots itself.
            for check in &mut batch.checks {
                check.is_seated = false;
            }
        }
        let names = &|check: &Check| name_of(check, host, true);
        self.claims.apply_by(names, batch, host, now);
        self.queued = queue::count_exits(self.claims.of_queues(), batch, host, waited);
        true
    }

    /// Whether the request's turns are for the slots that it needs now.
    fn covers(&self, batch: &Batch, host: &impl Host) -> bool {
        let mut seated = batch.checks.iter().filter(|check| check.is_seated);
        seated.all(|check| {
            let mut claims = self.claims.of_queues().map(|(claim, _)| claim);
            claims.any(|claim| queue::is_for(&claim, check, host))
        })
    }

    /// Whether any claim of [`Lifecycle::begin`] has a queue.
    pub fn is_queued(&self) -> bool {
        self.wait.is_some() && self.claims.places().iter().any(Option::is_some)
    }

    /// How the claims of [`Lifecycle::begin`] wait, if any has a queue. The adapter passes this to
    /// the driver with the claims. The first call fixes the request's place in its queues at
    /// `now`.
    pub fn queueing(&mut self, now: Monotonic) -> Option<Queueing> {
        let wait = self.wait.as_deref_mut()?;
        let places = self.claims.places();
        if places.iter().all(Option::is_none) {
            return None;
        }
        Some(Queueing {
            places,
            is_returning: wait.arrived_mono.is_some(),
            has_lacked_quota: std::mem::take(&mut wait.has_lacked_quota),
            arrived_at: *wait.arrived_mono.get_or_insert(now),
        })
    }

    /// The request's time in a queue, if it found no free slot or quota.
    #[inline]
    pub fn queued(&self) -> Option<Queued> {
        self.queued
    }
}

/// All claims of a previewed batch that must wait, sorted, each with its place if it has a queue.
/// `exact` has the claims that are not for queued slots: those of its exact checks, which include
/// any wait for quota, and those that confirm slots which are in doubt.
fn placed_claims(
    batch: &Batch,
    exact: Vec<Claim>,
    host: &impl Host,
    is_returning: bool,
    now: ClusterTime,
) -> Vec<(Claim, Option<Place>)> {
    let mut unplaced = confirmations(batch, &exact, host, now);
    if is_returning {
        unplaced.extend(claims_of_moved(batch, host, now));
    }
    let mut claims = queue::claims(batch, host);
    claims.extend(
        exact
            .into_iter()
            .map(|claim| (claim, quota::place(&claim, batch, host))),
    );
    claims.extend(unplaced.into_iter().map(|claim| (claim, None)));
    claims.sort_unstable_by_key(|(claim, _)| *claim);
    claims
}

/// The name by which members know the counter of a check's claims; `None` if it makes none.
///
/// A check of an exact rule has claims. After a wait, so has any check whose counters a reload of
/// nginx has replaced, since only the driver can judge it then.
pub(super) fn name_of(check: &Check, host: &impl Host, has_waited: bool) -> Option<u64> {
    match host.exact_name(check) {
        None if has_waited && is_judged_by_driver(check, host) => {
            host.catalog().counter_name(check.rule)
        }
        name => name,
    }
}

/// Whether only the driver has the counts of a check that is charged at its decision.
fn is_judged_by_driver(check: &Check, host: &impl Host) -> bool {
    let is_charged_now = check.counted == Counted::Now && !check.holds() && check.hits > 0;
    is_charged_now && check.is_enforced() && host.has_moved(check)
}

/// The claims for a waiter's other rules, in an nginx worker whose counters a reload has replaced.
/// Only the driver has their present counts, so it judges them. spec: que-8
fn claims_of_moved<'b>(
    batch: &'b Batch,
    host: &'b impl Host,
    now: ClusterTime,
) -> impl Iterator<Item = Claim> + 'b {
    batch.findings().filter_map(move |found| {
        let check = found.check;
        if host.exact_name(check).is_some() {
            return None;
        }
        let name = name_of(check, host, true)?;
        let ask = found.ask(host, false, now);
        Some(Claim {
            counter: (name, ask.row),
            hits: ask.hits,
            limit: ask.limit,
            hold: Hold::Confirm,
        })
    })
}

/// The claims for the slots and reservations that have no queue and no claim yet. Peers can fill
/// those during the wait, so each claim has them confirm what they hold once the wait is over.
fn confirmations(
    batch: &Batch,
    claims: &[Claim],
    host: &impl Host,
    now: ClusterTime,
) -> Vec<Claim> {
    let mut all = Vec::<Claim>::new();
    for found in batch.findings() {
        let check = found.check;
        let holds = check.holds() && check.is_enforced() && check.hits > 0;
        if !holds || check.is_seated || !host.is_shared(check) {
            continue;
        }
        let name = check.meter.name;
        let mut counters = claims.iter().map(|claim| claim.counter);
        if !counters.any(|(other, row)| other == name && is_kin(row, check.key)) {
            let ask = found.ask(host, true, now);
            let counter = (name, ask.row);
            match all
                .iter_mut()
                .find(|claim| claim.counter == counter && claim.limit == ask.limit)
            {
                Some(claim) => claim.hits = claim.hits.saturating_add(ask.hits),
                None => all.push(Claim {
                    counter,
                    hits: ask.hits,
                    limit: ask.limit,
                    hold: Hold::Confirm,
                }),
            }
        }
    }
    all
}

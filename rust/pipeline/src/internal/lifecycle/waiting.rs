//! The beginning of a request under a rule with a queue. See `docs/spec/queues.md`.

use gabion_admit::exact::{Claim, Hold, Ruling};
use gabion_admit::internal::queue::Queueing;
use gabion_admit::Outcome;

use super::claims::Claims;
use super::queue::{self, Queued, Rivals, Waited};
use super::{Host, Lifecycle, Terms};
use crate::metered::Sight;
use crate::Batch;

/// A lapse that comes sooner is not the driver's, so asking again would end in the same way.
const LAPSE_MIN_NS: u64 = 10_000_000;

/// A request that has been sent to a queue. Times are cluster time.
#[derive(Debug)]
pub(super) struct Wait {
    arrived_ns: u64,
    /// When its current claims were made.
    asked_ns: u64,
    /// Whether they have the limits of [`Host::newer_limit`].
    has_newer_limits: bool,
}

impl Lifecycle {
    /// [`Lifecycle::begin`] for a batch with a queue, or a request that comes from one.
    #[cold]
    pub(super) fn begin_queued(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now_ns: u64,
    ) -> Option<Vec<Claim>> {
        let must_enter = match &self.wait {
            Some(_) => !self.take_turns(batch, host, now_ns),
            None => terms.can_ask && !self.is_resumed(),
        };
        if must_enter {
            self.claims = Claims::default();
            if let Some(claims) = self.enter(batch, host, terms, now_ns) {
                return Some(claims);
            }
        } else if self.wait.is_none() {
            self.claims.apply(batch, host, now_ns);
        }
        self.queued = self.queued.or(queue::rehearse(batch, host));
        None
    }

    /// Seats the request, or returns the claims that it must wait for. spec: que-1
    fn enter(
        &mut self,
        batch: &mut Batch,
        host: &impl Host,
        terms: Terms,
        now_ns: u64,
    ) -> Option<Vec<Claim>> {
        if !queue::select(batch, host) {
            self.wait = None;
            return self.ask(batch, host, terms, now_ns);
        }
        let others = claims_of_others(batch, host, terms, now_ns)?;
        // The preview has applied bans and exemptions by hand.
        queue::select(batch, host);
        let mut has_newer_limits = false;
        if self.wait.is_some() {
            has_newer_limits = queue::replace_limits(batch, |check| host.newer_limit(check));
        }
        if others.is_empty() && queue::seat(batch, host, Rivals::All) {
            let seated = batch.checks.iter().find(|check| check.is_seated);
            self.queued = match (seated, &self.wait) {
                (Some(check), Some(wait)) => {
                    let waited_ns = now_ns.saturating_sub(wait.arrived_ns);
                    let outcome = queue::Outcome::Served;
                    Some(Queued::count(check, outcome, waited_ns, host))
                }
                _ => None,
            };
            return None;
        }
        let mut claims = queue::claims(batch, host);
        let confirmations = confirmations(batch, &others, host);
        let others = others.into_iter().chain(confirmations);
        claims.extend(others.map(|claim| (claim, None)));
        claims.sort_unstable_by_key(|(claim, _)| *claim);
        self.claims = Claims::placed(claims.iter().copied());
        self.wait = Some(Box::new(Wait {
            arrived_ns: self.wait.as_ref().map_or(now_ns, |wait| wait.arrived_ns),
            asked_ns: now_ns,
            has_newer_limits,
        }));
        Some(claims.into_iter().map(|(claim, _)| claim).collect())
    }

    /// Follows the rulings. Returns false if the request must enter its queues again: a reload has
    /// recalled it, or another request has taken its slot.
    fn take_turns(&mut self, batch: &mut Batch, host: &impl Host, now_ns: u64) -> bool {
        let Some(wait) = self.wait.as_deref() else {
            return true;
        };
        let waited = Waited {
            for_ns: now_ns.saturating_sub(wait.arrived_ns),
            has_restarted: wait.asked_ns != wait.arrived_ns,
        };
        if self
            .claims
            .rulings()
            .all(|ruling| ruling == Ruling::Unasked)
        {
            return false;
        }
        let is_denied = self.claims.is_denied();
        // An exempt key takes no slot.
        batch.follow_manual(host, now_ns);
        queue::select(batch, host);
        if wait.has_newer_limits {
            queue::replace_limits(batch, |check| {
                let counter = queue::claim_of(check, host).counter;
                let mut claims = self.claims.of_queues().map(|(claim, _)| claim);
                Some(claims.find(|claim| claim.counter == counter)?.limit.into())
            });
        }
        if !is_denied && !queue::seat(batch, host, Rivals::Own) {
            let mut rulings = self.claims.of_queues().map(|(_, ruling)| ruling);
            let is_ruled = rulings.all(|ruling| matches!(ruling, Ruling::Granted(_)))
                || now_ns.saturating_sub(wait.asked_ns) >= LAPSE_MIN_NS;
            if is_ruled && waited.for_ns < self.claims.longest_wait_ns() {
                return false;
            }
            for check in &mut batch.checks {
                check.is_seated = false;
            }
        }
        self.claims.apply(batch, host, now_ns);
        self.queued = queue::count_exits(self.claims.of_queues(), batch, host, waited);
        true
    }

    /// How the claims of [`Lifecycle::begin`] wait, if any has a queue.
    pub fn queueing(&self, mono_ns: u64) -> Option<Queueing> {
        let wait = self.wait.as_deref()?;
        let waited_ns = wait.asked_ns.saturating_sub(wait.arrived_ns);
        Some(Queueing {
            places: self.claims.places(),
            arrived_ns: mono_ns.saturating_sub(waited_ns),
        })
    }

    /// The request's time in a queue, if it met a full key.
    #[inline]
    pub fn queued(&self) -> Option<Queued> {
        self.queued
    }
}

/// The claims of the checks without a queue; `None` if those deny the request, which then does not
/// wait.
fn claims_of_others(
    batch: &mut Batch,
    host: &impl Host,
    terms: Terms,
    now_ns: u64,
) -> Option<Vec<Claim>> {
    let claims = terms.claims(batch, host, now_ns);
    let sure = Sight::sure_of(terms.hold());
    if !claims.is_empty() || !batch.preview_with(host, sure, now_ns).denied {
        return Some(claims);
    }
    // A slot may be freed before the decision, which must not then admit the request unseated.
    for (at, (check, charge)) in batch.checks.iter().zip(&batch.charges).enumerate() {
        if charge.verdict.outcome == Outcome::Denied && check.holds() && check.is_enforced() {
            batch.rulings.push((at, Ruling::Denied(charge.verdict)));
        }
    }
    None
}

/// Peers' slots can fill another rule during the wait, so they are looked at afterwards.
fn confirmations(batch: &Batch, claims: &[Claim], host: &impl Host) -> Vec<Claim> {
    let mut all = Vec::new();
    for check in &batch.checks {
        let holds = check.holds() && check.is_enforced() && check.hits > 0;
        if !holds || check.is_seated || !host.is_shared(check) {
            continue;
        }
        let counter = (check.meter.name, check.key);
        if !claims.iter().any(|claim| claim.counter == counter) {
            all.push(Claim {
                hold: Hold::Confirm,
                ..queue::claim_of(check, host)
            });
        }
    }
    all.sort_unstable();
    all.dedup();
    all
}

//! Connects one request's [`Lifecycle`], which does no I/O, to the gossip thread of its process.
//!
//! The caller selects the request's rules into a `Batch` and runs `begin`. While the request [is
//! parked](Flight::is_parked), the caller awaits `wait`, selects again and repeats `begin`. It then
//! decides the batch and calls `conclude`.

use std::time::Duration;

use gabion_pipeline::lifecycle::{Decided, End, Estimate, Host, Lifecycle, Queued, Terms};
use gabion_rule::ClusterTime;
use gabion_table::in_flight::Slots;

use crate::exact::{Owners, Permit};
use gabion_admit::exact::Claim;
use gabion_pipeline::Batch;

/// A [`Lifecycle`] whose claims go to the driver. Dropping it returns its grants to their owners.
/// It does not free its slots, for which a step needs the slot table.
#[derive(Default)]
pub struct Flight {
    pub(crate) life: Lifecycle,
    /// The claims that it has yet to wait for.
    claims: Vec<Claim>,
    /// A delay that must pass before its other rules are decided.
    delay: Option<Duration>,
    /// The owners' rulings from its last wait.
    pub(crate) permit: Option<Box<Permit>>,
    /// Whether it has waited for owners, or has passed its rules with `delay`. Its rules have then
    /// been selected and reported before.
    has_waited: bool,
}

impl std::fmt::Debug for Flight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.life.fmt(f)
    }
}

impl Flight {
    pub(crate) fn of(life: Lifecycle) -> Self {
        Flight {
            life,
            ..Flight::default()
        }
    }

    /// See [`Lifecycle::begin`]. The batch can be decided unless the request is then parked.
    ///
    /// `owners` is the member's connection to the driver, and `host` has the active rules and
    /// counters. `end` says how the adapter will learn that the request has ended, and `estimate`
    /// is what the rules that reserve a cost will hold.
    pub fn begin(
        &mut self,
        owners: &Owners,
        batch: &mut Batch,
        host: &impl Host,
        end: End,
        estimate: Estimate,
        now: ClusterTime,
    ) {
        let terms = Terms {
            end,
            company: owners.company(),
            estimate,
        };
        self.claims = self.life.begin(batch, host, terms, now).unwrap_or_default();
        // The request has waited, but its rules now need neither the old rulings nor new claims, as
        // after a reload. Dropping the permit returns any grants.
        if self.has_waited && !self.life.is_ruled() && self.claims.is_empty() {
            self.permit = None;
        }
    }

    /// Moves the request on to its other rules, after its rules with `delay` have admitted it. If
    /// there is a `delay`, the request is first parked for that time. spec: que-14
    pub(crate) fn go_on(&mut self, delay: Option<Duration>) {
        self.life.go_on();
        self.permit = None;
        self.delay = delay;
        self.has_waited = true;
    }

    /// Whether the request must [wait](Flight::wait), and then have its rules selected again.
    #[inline]
    pub fn is_parked(&self) -> bool {
        !self.claims.is_empty() || self.delay.is_some()
    }

    /// Whether any of the claims that it waits for has a queue.
    pub fn is_queued(&self) -> bool {
        self.life.is_queued()
    }

    /// Whether it has waited.
    #[inline]
    pub fn is_resumed(&self) -> bool {
        self.has_waited
    }

    /// How its time in a queue ended, if it had any. See [`Lifecycle::queued`].
    #[inline]
    pub fn queued(&self) -> Option<Queued> {
        self.life.queued()
    }

    /// Waits out the delay if there is one. Otherwise waits for the owners, for at most `patience`
    /// if the caller has a deadline. Needs a tokio runtime with timers.
    #[cfg(feature = "exact")]
    pub async fn wait(&mut self, owners: &Owners, patience: Option<Duration>) {
        if let Some(delay) = self.delay.take() {
            return tokio::time::sleep(delay).await;
        }
        let claims = std::mem::take(&mut self.claims);
        let queueing = self.life.queueing(gabion_driver::monotonic_now());
        // An earlier permit is dropped only after the new claims are sent, so that the request
        // keeps its position in a queue.
        let previous = self.permit.take();
        let permit =
            crate::exact::parked::acquire(owners, claims, queueing, patience, previous).await;
        self.has_waited = true;
        self.life
            .resume(permit.rulings().iter().map(|(_, ruling)| *ruling));
        self.permit = Some(Box::new(permit));
    }

    /// Takes over what the decided batch holds, and ends the claims that the verdict settles. See
    /// [`Lifecycle::conclude`].
    pub fn conclude(&mut self, batch: &mut Batch, host: &impl Host, decided: Decided) {
        self.life.conclude(batch, host, decided);
        self.send_endings(host.slots());
    }

    /// Whether the request holds nothing, and has no charge left. See [`Lifecycle::is_over`].
    #[inline]
    pub fn is_over(&self) -> bool {
        self.life.is_over()
    }

    /// Passes the endings to the driver.
    pub(crate) fn send_endings(&mut self, slots: Option<&dyn Slots>) {
        let Some(permit) = &mut self.permit else {
            return;
        };
        for ended in self.life.endings() {
            // An *attempt* is a slot that counts the request until its response. The driver
            // normally frees it. If the driver did not take it, it is freed here.
            let unsent = permit.end_attempt(ended);
            if let (Some(attempt), Some(table)) = (unsent, slots) {
                table.release(attempt);
            }
        }
    }
}

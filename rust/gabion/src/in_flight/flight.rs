//! A request's life cycle in a process that has its own driver.

use gabion_pipeline::internal::lifecycle::{
    Charging, Decided, End, Estimate, Host, Lifecycle, Queued, Terms,
};
use gabion_rule::internal::in_flight::Report;
use gabion_table::in_flight::Slots;

use crate::exact::{Claim, Owners, Permit};
use crate::pipeline::{Batch, Finding};
use crate::runtime::{Engine, Policy};

/// A [`Lifecycle`] whose claims go to the driver. Dropping it returns its grants, not its slots.
#[derive(Default)]
pub struct Flight {
    pub(crate) life: Lifecycle,
    /// What it has yet to wait for.
    claims: Vec<Claim>,
    pub(super) permit: Option<Box<Permit>>,
    has_waited: bool,
}

impl std::fmt::Debug for Flight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.life.fmt(f)
    }
}

impl Flight {
    pub(super) fn of(life: Lifecycle) -> Self {
        Flight {
            life,
            ..Flight::default()
        }
    }

    /// See [`Lifecycle::begin`]. The batch can be decided unless the request is then parked.
    pub fn begin(
        &mut self,
        owners: &Owners,
        batch: &mut Batch,
        host: &impl Host,
        (end, estimate): (End, Estimate),
        now_ns: u64,
    ) {
        let terms = Terms {
            end,
            can_ask: owners.is_asking(),
            estimate,
        };
        self.claims = self
            .life
            .begin(batch, host, terms, now_ns)
            .unwrap_or_default();
        if self.has_waited && !self.life.is_ruled() {
            self.permit = None;
        }
    }

    /// Whether it must [wait](Flight::wait), and then be selected again.
    #[inline]
    pub fn is_parked(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Whether it has waited.
    #[inline]
    pub fn is_resumed(&self) -> bool {
        self.has_waited
    }

    /// See [`Lifecycle::queued`].
    #[inline]
    pub fn queued(&self) -> Option<Queued> {
        self.life.queued()
    }

    /// Waits for the owners, for at most `patience` if the caller has a deadline. Needs a tokio
    /// runtime with timers.
    #[cfg(feature = "exact")]
    pub async fn wait(&mut self, owners: &Owners, patience: Option<std::time::Duration>) {
        let claims = std::mem::take(&mut self.claims);
        let queueing = self.life.queueing(gabion_driver::monotonic_ns());
        let permit = crate::exact::parked::acquire(owners, claims, queueing, patience).await;
        self.has_waited = true;
        self.life
            .resume(permit.rulings().iter().map(|(_, ruling)| *ruling));
        self.permit = Some(Box::new(permit));
    }

    /// See [`Lifecycle::conclude`].
    pub fn conclude(&mut self, batch: &mut Batch, host: &impl Host, decided: Decided) {
        self.life.conclude(batch, host, decided);
        self.send_endings(host.slots());
    }

    /// See [`Lifecycle::is_over`].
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
            let unsent = permit.end_attempt(ended);
            if let (Some(attempt), Some(table)) = (unsent, slots) {
                table.release(attempt);
            }
        }
    }
}

impl<P: Policy> Engine<P> {
    /// Runs a step of a life cycle under the active policy, and counts what it charges.
    pub(crate) fn step(
        &self,
        flight: &mut Flight,
        step: impl FnOnce(&mut Lifecycle, &P, &mut Charging<'_>),
    ) {
        use crate::pipeline::Store as _;
        self.decide(|policy, weight| {
            let record = &mut |finding: Finding<'_>| {
                let stats = policy.stats(finding.check.rule.into());
                finding.count(false, |counter, n| {
                    if let Some(stats) = stats {
                        stats.add(counter, n);
                    }
                });
                if let Some(why) = finding.charge.fail_open {
                    self.warnings.fail_open(why.into(), 1);
                }
                weight.include(finding.weight(false), &finding.charge.verdict.reading);
            };
            // Most requests only free a slot, and reading the clock would double that work.
            let charges = flight.life.awaits_status() || flight.life.awaits_cost();
            let now_ns = if charges { self.clock.now_ns() } else { 0 };
            step(&mut flight.life, policy, &mut Charging { now_ns, record });
            flight.send_endings(policy.ruleset().slots());
        });
    }

    /// Ends a request. See [`Lifecycle::settle`].
    pub(crate) fn settle(&self, flight: &mut Flight, report: Report) {
        self.step(flight, |life, policy, charging| {
            life.settle(policy.ruleset(), report, charging);
        });
    }
}

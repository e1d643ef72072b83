//! Lets an adapter enforce exact limits, by asking the member that owns each key.
//!
//! A request makes a [`Claim`] for each such key, and is parked until the gossip thread returns a
//! [`Ruling`] on each claim. The request later ends each claim, by saying whether it charged the
//! granted hits, so that the owner can give unused quota to others. [`Owners`] is the member's
//! connection to the gossip thread, and a [`Permit`] holds one request's rulings.
//!
//! An enforced rule asks owners if it has `pace: exact`, or is a rate with a queue. Its counters,
//! its digest and its replication remain those of `fast`, so members that do not ask still share
//! the counts. These do not ask:
//!
//! - The library's synchronous check, which cannot wait. It decides `exact` as `fast`, with a
//!   warning.
//! - A dry run.
//! - A member without a cluster, whose own table is exact already, unless a rule has a queue or is
//!   charged after the response.
// defines: exa-1

#[cfg(feature = "exact")]
pub(crate) mod parked;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use gabion_admin::exact as report;
use gabion_admit::exact::{Claim, Counter, Ending, Lapse, Ruling, Timeout};
use gabion_driver::{ExactLink, monotonic_now};
use gabion_pipeline::Company;
use gabion_pipeline::exact::{Names, Waited, endings};
use gabion_pipeline::lifecycle::Ended;
use gabion_pump::{Command, InFlight};
use gabion_rule::{ClusterTime, RuleIdx, RuleTable};
use gabion_support::throttle::Throttle;
use gabion_table::in_flight::Slot;
use serde_json::Value;

use gabion_pipeline::Summary;
#[cfg(feature = "exact")]
pub use parked::{acquire, with_margin};

/// The ids under which gossip knows the counters of the rules that ask owners.
pub fn names(rules: &RuleTable) -> BTreeSet<u64> {
    let all = (0..=RuleIdx::MAX).take(rules.rules().len());
    all.filter_map(|rule| rules.exact_name(rule)).collect()
}

/// Whether an exact rule is charged after the response. Its grants then last until that response,
/// so even a member without a cluster needs a driver, which counts the requests in flight.
pub fn holds_grants(rules: &RuleTable) -> bool {
    let mut all = (0..=RuleIdx::MAX).zip(rules.rules());
    all.any(|(index, rule)| {
        // A rule that `holds` has `concurrency` or `reserve`, and counts its running requests by
        // slots.
        rule.charge.is_some() && !rules.holds(index) && rules.exact_name(index).is_some()
    })
}

/// What to log, as the event `exact_lapsed`, when a request was decided without an owner.
pub fn describe(lapse: Lapse) -> &'static str {
    match lapse {
        Lapse::Timeout => {
            "an exact rule was decided locally, or a peer's slots were ignored, because a member \
             did not answer in time; check the peers, or raise the exact timeout"
        }
        Lapse::NoOwner => {
            "an exact rule was decided locally because no member is ready to own its keys"
        }
        Lapse::Overloaded => {
            "an exact rule was decided locally because too many requests are waiting for owners"
        }
    }
}

/// A member's access to the owners of exact keys, through its driver. It outlives reloads.
#[derive(Default)]
pub struct Owners {
    /// The channel to the driver. The first `configure` sets it.
    link: OnceLock<ExactLink>,
    /// Whether any rule asks owners, or there are concurrency slots to share with peers.
    is_asking: AtomicBool,
    is_alone: AtomicBool,
    /// The bounds of a wait for an owner, between which the wait follows the round-trip time.
    timeout: ArcSwap<Timeout>,
    /// The requests that are waiting for rulings.
    #[cfg(feature = "exact")]
    parked: Arc<parked::Parked>,
    /// How many waits have ended in each way, by [`Waited::index`].
    waited: [AtomicU64; Waited::ALL.len()],
    /// Limits how often a lapse is logged.
    throttle: Throttle,
    /// Whether the adapter logs lapses itself.
    is_silent: bool,
}

impl std::fmt::Debug for Owners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Owners").finish_non_exhaustive()
    }
}

impl Owners {
    /// Owners that log nothing, for nginx, which logs lapses itself.
    pub fn silent() -> Self {
        Self {
            is_silent: true,
            ..Self::default()
        }
    }

    /// Tells the driver which rules ask owners (`names`), which table has the concurrency slots
    /// that peers must learn of, and the timeout. It is called after each start and reload, and
    /// every call must pass the same driver's link.
    pub fn configure(
        &self,
        link: ExactLink,
        names: BTreeSet<u64>,
        slots: Option<InFlight>,
        timeout: Timeout,
    ) {
        #[cfg(feature = "exact")]
        link.on_rulings(self.parked.receiver());
        self.timeout.store(Arc::new(timeout));
        let is_asking = !names.is_empty() || slots.is_some();
        let link = self.link.get_or_init(|| link);
        link.send(Command::Share(slots));
        link.send(Command::Configure(names, timeout));
        self.is_asking.store(is_asking, Ordering::Release);
    }

    /// Whether requests must wait for owners. If not, the local table is the only one.
    #[inline]
    pub fn is_asking(&self) -> bool {
        self.is_asking.load(Ordering::Acquire)
    }

    /// Notes that the member has no peers, and never will.
    pub(crate) fn note_alone(&self) {
        self.is_alone.store(true, Ordering::Relaxed);
    }

    /// Who has a say under an exact rule or a queue.
    #[inline(always)]
    pub(crate) fn company(&self) -> Company {
        match (self.is_asking(), self.is_alone.load(Ordering::Relaxed)) {
            (false, _) => Company::Nobody,
            (true, true) => Company::Driver,
            (true, false) => Company::Others,
        }
    }

    /// Reports the response to a request whose grant is held under [`Hold::Report`], which means
    /// until some member learns of that response. Any member may have admitted the request. The
    /// report is dropped if the driver is overloaded, and the grant then lasts until it expires.
    pub fn report(&self, counter: Counter, how: Ending) {
        if let Some(link) = self.link.get().filter(|link| !link.is_overloaded()) {
            link.send(Command::Report(counter, how));
        }
    }

    /// *Recalls* all queued requests: the driver returns each to its adapter, which selects its
    /// rules again after a change such as a reload. They keep their order of arrival. spec: que-8
    pub fn recall(&self) {
        if let Some(link) = self.link.get() {
            link.send(Command::Recall);
        }
    }

    /// Ends every remaining wait once the driver has ended, since no ruling can arrive. spec: que-9
    pub(crate) fn end_waits(&self) {
        #[cfg(feature = "exact")]
        self.parked.wake_all();
    }

    /// Counts how a wait ended, and logs a lapse.
    pub fn count(&self, waited: Waited) {
        let total = self.waited[waited.index()].fetch_add(1, Ordering::Relaxed) + 1;
        let Waited::Local(lapse) = waited else {
            return;
        };
        if !self.is_silent && self.throttle.pass(monotonic_now()) {
            let (_, cause) = Waited::ALL[waited.index()];
            tracing::warn!(event = "exact_lapsed", cause, total, "{}", describe(lapse));
        }
    }

    /// The statistics for the admin API, with the present timeout for one claim. See
    /// [`report::json`]. Null while this member is not asking.
    pub fn json(&self) -> Value {
        let waited = self.waited.each_ref().map(|n| n.load(Ordering::Relaxed));
        match self.link.get() {
            Some(link) if self.is_asking() => {
                let timeout_ns = self.timeout.load().for_claims(1, link.round_trip_ns());
                report::json(&link.status(), waited, timeout_ns)
            }
            _ => Value::Null,
        }
    }
}

/// The rulings on a request's claims. Grants that it still holds are returned when it is dropped.
#[derive(Default)]
pub struct Permit {
    rulings: Vec<(Claim, Ruling)>,
    /// Whether each claim has yet to be ended.
    open: Vec<bool>,
    /// The number by which the driver knows the request.
    ticket: u64,
    /// `None` if the driver does not know the request.
    link: Option<ExactLink>,
}

impl Permit {
    /// For `Batch::apply`.
    pub fn rulings(&self) -> &[(Claim, Ruling)] {
        &self.rulings
    }

    /// Tells the driver what became of the claim with this index, unless that claim has ended.
    pub fn end(&mut self, index: usize, how: Ending) {
        if self.open.get(index) != Some(&true) {
            return;
        }
        self.open[index] = false;
        if let Some(link) = &self.link {
            // While more than half of the limit is left, which the two divisions test, no request
            // waits for this charge. The driver then need not be woken, and takes the command at
            // its next poll.
            let has_room = matches!(self.rulings.get(index),
                Some((_, Ruling::Granted(before))) if before.remaining / 2 > before.limit / 4);
            let may_wait = has_room && matches!(how, Ending::Charged(_));
            link.queue(Command::End(self.ticket, index, how), may_wait);
        }
    }

    /// Ends a claim, and returns a slot if the caller must free it.
    ///
    /// If a rule is charged after a response that any member may be told of, the running request is
    /// counted by a slot, its *attempt*. `Command::Run` hands that slot and the claim to the
    /// driver, which frees both when the response is reported. The slot is returned only if no
    /// driver takes it.
    pub(crate) fn end_attempt(&mut self, ended: Ended) -> Option<Slot> {
        if let (Some(attempt), Some(link)) = (ended.attempt, &self.link) {
            let run = Command::Run((self.ticket, ended.index), ended.claim, attempt);
            if link.send(run) {
                self.open[ended.index] = false;
                return None;
            }
        }
        self.end(ended.index, ended.how);
        ended.attempt
    }

    /// Ends the claims whose use is known once the request has been decided, at `now`. The
    /// claims of an admitted request that last until its response stay open.
    pub fn settle(&mut self, names: Names<'_>, summary: &Summary<'_>, now: ClusterTime) {
        for (index, how) in Vec::from_iter(endings(&self.rulings, names, summary, now)) {
            self.end(index, how);
        }
    }

    /// Whether any claim has yet to be ended.
    pub fn is_open(&self) -> bool {
        self.open.contains(&true)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for index in 0..self.open.len() {
            self.end(index, Ending::Unused);
        }
    }
}

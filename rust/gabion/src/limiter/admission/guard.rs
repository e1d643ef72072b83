//! Keeps what an admitted request holds, and charges for the request when it ends.
//!
//! A request ends in two steps. `respond` gives its status to the rules with
//! `charge: {after: response}`. `end` then charges each reservation its real cost and frees the
//! slots. Dropping a [`Guard`] takes both steps, so no request can leak a slot. A reload may come
//! in between, so each step runs under the policy that is active at that time.

use std::sync::{Arc, Mutex, Weak};

use gabion_pipeline::prices::late_cost;
use gabion_rule::price::Kind;
use gabion_support::sync::lock;

use crate::http_request::CLIENT_CLOSED;
use crate::in_flight::Flight;
use crate::limiter::attributes::{All, Attributes};
use crate::limiter::policy::Policy;
use crate::limiter::request::Request;
use crate::limiter::{Limiter, amounts};
use gabion_pipeline::{Check, Descriptor, Entry};

/// Names and values that outlive the caller's.
type OwnedDescriptor = Vec<(Vec<u8>, Vec<u8>)>;

/// A copy of a request's attributes (its named values), for rules with a `cost`, or a condition on
/// its status.
#[derive(Default)]
pub(crate) struct OwnedRequest {
    /// The group of rules that applied. `None` stands for the limiter's configured domain.
    pub(crate) domain: Option<Vec<u8>>,
    pub(crate) descriptors: Vec<OwnedDescriptor>,
}

impl OwnedRequest {
    /// Computes the request's cost from the `cost` option of a check's rule, which is a formula
    /// over attributes. Attributes from the end of the request come first, and so override those of
    /// its arrival. See [`late_cost`].
    fn cost(&self, policy: &Policy, check: &Check, late: Late<'_>) -> Option<u64> {
        let table = &*policy.ruleset.rules;
        let price = table.price(check.rule, Kind::Cost)?;
        // The formula may name an attribute that the policy derives from others. `late` is asked
        // for the raw attributes behind each name.
        let derived = table.scope(table.rule(check.rule)?);
        let mut newer = OwnedDescriptor::new();
        for name in price.names().flat_map(|name| derived.sources_of(name)) {
            if let Some(value) = late(&name) {
                newer.push((name.into_bytes(), value));
            }
        }
        let all = newer.iter().chain(self.descriptors.iter().flatten());
        let all = Vec::from_iter(all.map(|(name, value)| (&**name, &**value)));
        // `true` says that the values decide a real charge, and not an explanation.
        Descriptor(&all).with_attributes_of(table, true, |values| {
            late_cost(&policy.ruleset, check, values)
        })
    }
}

pub(crate) fn owned_descriptor(entries: &[Entry<'_>]) -> OwnedDescriptor {
    entries
        .iter()
        .map(|(key, value)| (key.to_vec(), value.to_vec()))
        .collect()
}

/// What an admitted request holds. Dropping it frees the slots, charges each reservation its
/// estimate, and charges `charge: {after: response}` rules for status 499, a client that hung up.
#[must_use = "dropping a guard ends its request"]
pub struct Guard(Option<Holder>);

enum Holder {
    Sole(Box<Running>),
    /// The request is among the [`Reservations`], so a shutdown can end it too.
    Listed(Arc<Mutex<Running>>),
}

impl Holder {
    #[inline]
    fn read<R>(&self, read: impl FnOnce(&Running) -> R) -> R {
        match self {
            Holder::Sole(running) => read(running),
            Holder::Listed(running) => read(&lock(running)),
        }
    }

    #[inline]
    fn change<R>(&mut self, change: impl FnOnce(&mut Running) -> R) -> R {
        match self {
            Holder::Sole(running) => change(running),
            Holder::Listed(running) => change(&mut lock(running)),
        }
    }

    /// Ends the request of a dropped guard. It is out of line, so that dropping an empty guard is
    /// one comparison.
    #[inline(never)]
    fn abandon(mut self) {
        self.change(Running::abandon);
    }
}

/// The running requests that hold a reservation. An application may exit without dropping their
/// guards, so a shutdown charges their estimates while peers and the state file can still get them.
#[derive(Default)]
pub(crate) struct Reservations(Mutex<Vec<Weak<Mutex<Running>>>>);

impl Reservations {
    fn list(&self, running: Running) -> Holder {
        let running = Arc::new(Mutex::new(running));
        let mut all = lock(&self.0);
        // Ended requests are dropped only when the list is full, which spares each a second lock.
        if all.len() == all.capacity() {
            all.retain(|listed| listed.strong_count() > 0);
            let live = all.len();
            all.reserve(live);
        }
        all.push(Arc::downgrade(&running));
        Holder::Listed(running)
    }

    /// Ends every listed request as if its guard were dropped.
    pub(crate) fn abandon_all(&self) {
        let all = std::mem::take(&mut *lock(&self.0));
        for running in all.iter().filter_map(Weak::upgrade) {
            lock(&running).abandon();
        }
    }
}

/// A request that still holds something, or has yet to be charged.
struct Running {
    limiter: Limiter,
    /// Its slots, reservations and pending charges. `flight.life` is the state machine that has
    /// them.
    flight: Flight,
    /// Empty unless a rule needs it.
    request: OwnedRequest,
    /// Whether no upstream has received the request yet, so that a hang-up costs no estimate.
    is_unserved: bool,
    /// Whether a rule has a `cost` option. `respond` then only stores the status, since the
    /// attributes for that cost are known only at the end.
    has_costs: bool,
    /// The status that `respond` has stored. It overrides the status that `end` gets.
    status: Option<u16>,
}

/// Gives the caller's cost under a rule, from the rule's name and whether it has a `cost` option.
/// With `None`, that option applies, or else the estimate.
type Costs<'c> = &'c dyn Fn(&str, bool) -> Option<u64>;
/// Gives an attribute at the request's end. With `None` it has the value of the request's arrival.
type Late<'l> = &'l dyn Fn(&str) -> Option<Vec<u8>>;

fn has_cost(policy: &Policy, rule: gabion_rule::RuleIdx) -> bool {
    policy.ruleset.rules.price(rule, Kind::Cost).is_some()
}

impl Guard {
    /// The guard of a request that holds nothing.
    pub(super) const EMPTY: Guard = Guard(None);

    /// `copy_request` is called only if a rule needs the copy.
    pub(super) fn new(
        limiter: &Limiter,
        flight: Flight,
        copy_request: impl FnOnce() -> OwnedRequest,
    ) -> Self {
        if flight.is_over() {
            return Guard(None);
        }
        let mut has_costs = false;
        let mut needs_request = false;
        // This holds for reservations too, so it is false if the request has only slots.
        // `tests_status` says that a rule's condition may depend on the status, so that it must be
        // matched again.
        if flight.life.awaits_status() {
            let policy = limiter.0.runtime.engine().policy();
            has_costs = flight
                .life
                .pending_rules()
                .any(|rule| has_cost(&policy, rule));
            needs_request = has_costs || policy.tests_status;
        }
        let running = Running {
            limiter: limiter.clone(),
            flight,
            request: needs_request.then(copy_request).unwrap_or_default(),
            is_unserved: false,
            has_costs,
            status: None,
        };
        Guard(Some(match &limiter.0.reservations {
            Some(reservations) if running.flight.life.awaits_cost() => reservations.list(running),
            _ => Holder::Sole(Box::new(running)),
        }))
    }

    /// Ends the request, and charges the rules with `charge: {after: response}` for this status.
    /// Each reservation is charged its estimate.
    pub fn finish(mut self, status: u16) {
        self.respond(status);
    }

    /// Ends a request that succeeded, and charges its reservations the real cost, even if that
    /// exceeds the limit. Rules with `charge: {after: response}` see status 200.
    pub fn settle(self, cost: u64) {
        self.end(200, false, &|_, _| Some(cost), &|_| None);
    }

    /// As [`Guard::settle`], with a cost for each rule by its name. A reservation without one is
    /// charged its estimate.
    pub fn settle_each(self, costs: &[(&str, u64)]) {
        if let Some(holder) = &self.0 {
            holder.read(|running| running.limiter.warn_of_unknown(costs));
        }
        self.end(
            200,
            false,
            &|rule, _| amounts::of_rule(costs, rule),
            &|_| None,
        );
    }

    /// As [`Guard::settle`]. Each rule works out its own `cost` from these attributes, and those of
    /// the request.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_time().build()?.block_on(async {
    /// let limiter = gabion::Limiter::builder("limits:
    /// - {name: cents, by: user, rate: 1r/h,
    ///    burst: 1000, estimate: 100, cost: {input: 3, output: 15}}")
    /// .build()?;
    /// let call = limiter.check_async(&[("user", "ann")]).await;
    /// call.settle_with(&[("input", 50), ("output", 10)]);
    /// assert_eq!(limiter.check_async(&[("user", "ann")]).await.remaining(), Some(600));
    /// # Ok::<(), gabion::Error>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn settle_with(self, attributes: &[(&str, u64)]) {
        self.end(200, false, &|_, _| None, &|name| {
            let (_, value) = attributes.iter().find(|(known, _)| *known == name)?;
            Some(value.to_string().into_bytes())
        });
    }

    #[inline]
    pub(super) fn has_costs(&self) -> bool {
        let holder = self.0.as_ref();
        holder.is_some_and(|holder| holder.read(|running| running.has_costs))
    }

    /// Gives the response's status to the rules, and returns whether the request still holds
    /// anything. Only the first status counts.
    #[doc(hidden)]
    #[inline]
    pub fn respond(&mut self, status: u16) -> bool {
        let Some(holder) = &mut self.0 else {
            return false;
        };
        holder.change(|running| {
            if running.has_costs {
                running.status.get_or_insert(status);
            } else {
                running.respond(status, &|_| None);
            }
            !running.flight.is_over()
        })
    }

    /// Says whether the request is still held back, so that a hang-up costs no estimate.
    #[cfg(feature = "tower")]
    pub(crate) fn set_unserved(&mut self, is_unserved: bool) {
        if let Some(holder) = &mut self.0 {
            holder.change(|running| running.is_unserved = is_unserved);
        }
    }

    /// Whether the request holds anything, or has yet to be charged.
    #[doc(hidden)]
    #[inline]
    pub fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// Whether a rule has yet to learn the status of the request.
    #[doc(hidden)]
    #[inline]
    pub fn awaits_status(&self) -> bool {
        let holder = self.0.as_ref();
        holder.is_some_and(|holder| holder.read(|running| running.flight.life.awaits_status()))
    }

    /// Ends the request. `is_unserved` says that no upstream received it, so a reservation is
    /// charged only a cost that `costs` gives, and not its estimate.
    #[doc(hidden)]
    pub fn end(mut self, status: u16, is_unserved: bool, costs: Costs<'_>, late: Late<'_>) {
        if let Some(mut holder) = self.0.take() {
            holder.change(|running| running.end(status, is_unserved, costs, late));
        }
    }
}

impl Running {
    fn abandon(&mut self) {
        self.end(CLIENT_CLOSED, self.is_unserved, &|_, _| None, &|_| None);
    }

    fn respond(&mut self, status: u16, late: Late<'_>) {
        if !self.flight.life.awaits_status() {
            return;
        }
        let request = &self.request;
        // The status is formatted only if there is a descriptor to add it to.
        let text = if request.descriptors.is_empty() {
            String::new()
        } else {
            status.to_string()
        };
        let copies = request.descriptors.iter();
        let all = Vec::from_iter(copies.map(|descriptor| with_status(descriptor, &text)));
        let descriptors = &Vec::from_iter(all.iter().map(|all| Attributes {
            domain: request.domain.as_deref(),
            all: All::Listed(all),
            pairs: None,
        }));
        let engine = self.limiter.0.runtime.engine();
        // `step` runs this under the active policy. `charging` has the time, and counts the
        // charges.
        engine.step(&mut self.flight, |life, policy, charging| {
            let cost = |check: &Check| request.cost(policy, check, late);
            let request = Request {
                policy,
                // With descriptors, the rules are matched again, now with the status. Only a
                // condition on the status can change that result.
                descriptors: if policy.tests_status {
                    descriptors
                } else {
                    &[]
                },
                hits: 1,
                sampled_at: None,
                frame: None,
            };
            life.respond_with(&request, status, cost, charging);
        });
    }

    fn end(&mut self, status: u16, is_unserved: bool, costs: Costs<'_>, late: Late<'_>) {
        self.respond(self.status.unwrap_or(status), late);
        if self.flight.is_over() {
            return;
        }
        let engine = self.limiter.0.runtime.engine();
        engine.step(&mut self.flight, |life, policy, charging| {
            let ruleset = &policy.ruleset;
            let request = &self.request;
            let cost = |check: &Check| {
                let name = &ruleset.rules.rule(check.rule)?.name;
                match costs(name, has_cost(policy, check.rule)) {
                    // The rule's formula is skipped for an unserved request, which has used
                    // nothing.
                    None if !is_unserved => request.cost(policy, check, late),
                    given => given,
                }
            };
            life.finish(ruleset, cost, is_unserved, charging);
        });
    }
}

fn with_status<'e>(descriptor: &'e OwnedDescriptor, status: &'e str) -> Vec<Entry<'e>> {
    let status = (&b"status"[..], status.as_bytes());
    let descriptor = descriptor.iter().map(|(key, value)| (&**key, &**value));
    [status].into_iter().chain(descriptor).collect()
}

impl Drop for Guard {
    #[inline]
    fn drop(&mut self) {
        if let Some(holder) = self.0.take() {
            holder.abandon();
        }
    }
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Guard").finish_non_exhaustive()
    }
}

//! The steps after a request was admitted: its status, its cost, and its move to another member.
//!
//! A reservation is a slot whose weight is the request's estimated cost. It fits if the hits used,
//! the weight held and the estimate (at least 1) are within the limit. Under a limit of 10,000 with
//! 5,000 used and 2,000 held, an estimate of 3,000 fits and one of 3,001 does not.
//!
//! Settling charges the cost to the rule's counter, whatever its size, and only then releases the
//! slot, so other requests always see one of the two. Without a cost it charges the estimate. If
//! the rule has `charge.status`, another status is charged nothing, except a hang-up (499 or 0).
//!
//! A token bucket with tiers charges at the present rate of the request's *plan*, since a reload
//! can change the rates while the request runs. The plan is the rule's own rate if the request had
//! that, else the first tier that had the request's rate, else that rate itself. If a reload has
//! removed the tier, a hit takes the same part of the burst as before. A request keeps its plans
//! when it moves to another member or is saved.
// defines: slt-8

use std::cell::Cell;
use std::io::Write as _;

use gabion_admit::exact::{Claim, Ending, Hold};
use gabion_rule::in_flight::{Part, Report, Transfer};
use gabion_rule::own_limits::rows::is_kin;
use gabion_rule::{ClusterTime, Holds, Key, Mode};
use gabion_table::Table;
use gabion_table::in_flight::Want;

use super::{Catalog as _, End, Host, Lifecycle, Pending};
use crate::calendar::Renewal;
use crate::prices::Settlements;
use crate::{Batch, Check, Finding};

/// The statuses of a request whose client hung up, in nginx and in Envoy.
const HANG_UPS: [&[u8]; 3] = [b"499", b"0", b"000"];

/// The time of a late charge, which counts even past the limit, and who counts its findings.
pub struct Charging<'c> {
    /// The time of the charge.
    pub now: ClusterTime,
    /// Gets each finding. None of them denies.
    pub record: &'c mut dyn FnMut(Finding<'_>),
}

/// A counter on which one call has several reservations, as when two descriptors have the same key.
/// If the report gives their total cost, the first pays for all.
struct SharedKey {
    key: Key,
    /// The number of reservations.
    items: usize,
    /// The sum of their estimates.
    estimate: u64,
    /// Whether one of them has been charged the total.
    is_paid: Cell<bool>,
}

impl Lifecycle {
    /// Charges the rules that count this status, each its `cost` or else its hits, and ends their
    /// claims. Only the first call counts.
    ///
    /// A reservation is not charged yet. It is only marked as *waived* if its rule does not charge
    /// this status, and `finish` then skips it.
    pub fn respond(
        &mut self,
        host: &impl Host,
        status: &[u8],
        cost: impl Fn(&Check) -> Option<u64>,
        charging: &mut Charging<'_>,
    ) {
        if !self.awaits_status() {
            return;
        }
        self.has_responded = true;
        for pending in &mut self.pending {
            // A client could otherwise take its response without paying, by leaving early.
            let is_due = pending.holds == Holds::Reservation && HANG_UPS.contains(&status);
            pending.is_waived = !is_due && !pending.charges_status(status, host);
        }
        let hits = |check: &Check| cost(check).unwrap_or(check.hits);
        self.charge(host, Holds::Nothing, hits, charging);
    }

    /// Charges each reservation its `cost`, and then frees everything. Without a cost it charges
    /// the estimate, or nothing if the request `is_unserved`, which means that no upstream received
    /// it.
    pub fn finish(
        &mut self,
        host: &impl Host,
        cost: impl Fn(&Check) -> Option<u64>,
        is_unserved: bool,
        charging: &mut Charging<'_>,
    ) {
        let hits = |check: &Check| {
            let cost = cost(check);
            if is_unserved {
                return cost.unwrap_or(0);
            }
            // A statistic of how many reservations were charged a real cost, and how many their
            // estimate.
            if let Some(keys) = host.counters(check.zone).and_then(Table::denied_keys) {
                Settlements::count(keys, check.meter.name, cost.is_some());
            }
            cost.unwrap_or(check.hits)
        };
        self.charge(host, Holds::Reservation, hits, charging);
        self.abandon(host.slots());
    }

    /// Ends the request by a caller's report: responds if the report has a status, and finishes
    /// with its costs.
    pub fn settle(&mut self, host: &impl Host, report: &Report, charging: &mut Charging<'_>) {
        if let Some(status) = report.status {
            self.respond_with(host, status, |_| None, charging);
        }
        let cost = self.reported_costs(host, report);
        self.finish(host, cost, report.is_unserved, charging);
    }

    /// Gives the cost of each reservation by a report. Call the result once for each.
    pub(super) fn reported_costs<'r, H: Host>(
        &self,
        host: &'r H,
        report: &'r Report,
    ) -> impl Fn(&Check) -> Option<u64> + use<'r, H> {
        // A total can only be among the costs that the report gives for single rules or keys.
        let shared = if report.costs.is_empty() {
            Vec::new()
        } else {
            self.shared_keys()
        };
        move |check: &Check| {
            let name = host.catalog().counter_name(check.rule)?;
            let shared = shared.iter().find(|shared| is_kin(shared.key, check.key));
            let total = shared
                .and_then(|shared| report.total_of(name, check.key, shared.items, shared.estimate));
            let (Some(shared), Some(total)) = (shared, total) else {
                return report.cost_of(name, check.key, check.hits);
            };
            // The first reservation of the key pays the total, and the others nothing.
            Some(if shared.is_paid.replace(true) {
                0
            } else {
                total
            })
        }
    }

    /// The counters that have more than one pending check.
    fn shared_keys(&self) -> Vec<SharedKey> {
        let mut all = Vec::<SharedKey>::new();
        for key in self.pending.iter().map(|pending| pending.part.key) {
            let same = self
                .pending
                .iter()
                .filter(|pending| is_kin(pending.part.key, key));
            let items = same.clone().count();
            if items > 1 && !all.iter().any(|shared| is_kin(shared.key, key)) {
                all.push(SharedKey {
                    key,
                    items,
                    estimate: same
                        .map(|pending| pending.part.hits)
                        .fold(0, u64::saturating_add),
                    is_paid: Cell::new(false),
                });
            }
        }
        all
    }

    /// As [`Lifecycle::respond`], for a status that is a number.
    pub fn respond_with(
        &mut self,
        host: &impl Host,
        status: u16,
        cost: impl Fn(&Check) -> Option<u64>,
        charging: &mut Charging<'_>,
    ) {
        // The status is formatted on the stack, to avoid an allocation.
        let mut digits = [0; 5];
        let mut rest = &mut digits[..];
        let length = write!(rest, "{status}").map_or(0, |()| 5 - rest.len());
        self.respond(host, &digits[..length], cost, charging);
    }

    /// Charges the pending checks of one kind, and then ends their claims. The kind is
    /// `Reservation` for reservations, and `Nothing` for the rules that count a status.
    fn charge(
        &mut self,
        host: &impl Host,
        holds: Holds,
        hits: impl Fn(&Check) -> u64,
        charging: &mut Charging<'_>,
    ) {
        if !self.pending.iter().any(|pending| pending.holds == holds) {
            return;
        }
        let is_due = |pending: &Pending| pending.holds == holds && !pending.is_waived;
        if self.claims.is_empty() && !self.pending.iter().any(is_due) {
            return self.pending.retain(|pending| pending.holds != holds);
        }
        let mut batch = Batch::default();
        for (position, pending) in self.pending.iter().enumerate() {
            if !is_due(pending) {
                continue;
            }
            // The charge is dropped if a reload has removed its rule.
            if let Some(check) = host.catalog().late_check(&pending.part, pending.rule) {
                batch.checks.push(Check {
                    // This lets the steps below find the check's `Pending` again.
                    descriptor: position,
                    renewal: pending.anchor.map(Renewal::new).or(check.renewal),
                    ..check.settled(Some(hits(&check)))
                });
            }
        }
        let now = charging.now;
        // The endings are worked out now, so that they include the charges that are diverted below.
        // They take effect only after the charge, so an owner always sees the grant or its hits.
        let endings = self
            .claims
            .endings_by(|claim| self.ending_of(claim, holds, &batch, now));
        // The adapter takes over the charges whose counters a reload has replaced.
        batch.checks.retain(|check| {
            let mut part = self.pending[check.descriptor].part;
            part.hits = check.hits;
            !host.diverts(check, &part)
        });
        batch.decide(host, now, |finding, _| (charging.record)(finding));
        self.claims.end(host.slots(), |claim| {
            let (_, ending) = endings.iter().find(|(ended, _)| ended == claim)?;
            Some(*ending)
        });
        self.pending.retain(|pending| pending.holds != holds);
    }

    /// How a claim ends when `batch` charges the pending checks of one kind. A reservation's ending
    /// tells the owner the real cost, which can differ from the estimate that was granted. `None`
    /// if it is for none of them.
    fn ending_of(
        &self,
        claim: &Claim,
        holds: Holds,
        batch: &Batch,
        now: ClusterTime,
    ) -> Option<Ending> {
        let (_, key) = claim.counter;
        let mut due = self.pending.iter().filter(|pending| pending.holds == holds);
        if !due.any(|pending| is_kin(pending.part.key, key)) {
            return None;
        }
        let checks = batch.checks.iter().filter(|check| is_kin(check.key, key));
        let weight = checks.map(Check::weight).fold(0, u32::saturating_add);
        Some(match (weight, holds) {
            (0, _) => Ending::Unused,
            (_, Holds::Reservation) => Ending::Settled(now, weight),
            _ => Ending::Charged(now),
        })
    }

    /// How many slots and reservations it has, which can be more than its [parts](Self::parts).
    pub fn held(&self) -> usize {
        let all = self.pending.iter();
        all.filter(|pending| pending.holds != Holds::Nothing)
            .count()
    }

    /// What another member needs to take the request over. A transfer has room for only `PARTS_MAX`
    /// parts. Slots come first, since a reservation that is left out can be charged its estimate
    /// instead.
    pub fn parts(&self) -> Vec<Part> {
        [Holds::Slot, Holds::Reservation]
            .into_iter()
            .flat_map(|holds| {
                self.pending
                    .iter()
                    .filter(move |pending| pending.holds == holds)
            })
            .map(|pending| pending.part)
            .take(Transfer::PARTS_MAX)
            .collect()
    }

    /// Takes over a request that another member admitted, whatever the limits. Also returns the
    /// grants to register with their owners.
    pub(crate) fn adopt(parts: &[Part], host: &impl Host) -> (Self, Vec<Claim>) {
        let mut life = Lifecycle {
            end: End::Reported,
            ..Lifecycle::default()
        };
        let mut claims = Vec::new();
        for part in parts {
            let check = host.catalog().late_check(part, 0);
            // The leases that release 0.3 has saved have no plan.
            let plan = part.plan.or_else(|| host.catalog().plan_of(&check?));
            life.pending.push(Pending {
                part: Part { plan, ..*part },
                rule: check.map_or(0, |check| check.rule),
                // It owes its cost even if the rule does not reserve here, or has yet to be loaded.
                holds: match check {
                    Some(check) if check.holds() => check.meter.holds,
                    _ => Holds::Reservation,
                },
                is_waived: false,
                anchor: None,
            });
            let Some(check) = check.filter(Check::holds) else {
                continue;
            };
            // The request is already running, so it gets its slot even beyond the limit.
            let want = Want {
                is_enforced: false,
                ..check.want(host, check.limit_in_units().into())
            };
            let slots = if want.weight > 0 { host.slots() } else { None };
            if let Some(table) = slots
                && let Ok((slot, _)) = table.take(&want)
            {
                life.slots.push(slot);
            }
            // Only an enforced reservation keeps a grant while its request runs, and only under an
            // exact rule.
            let is_granted = check.reserves() && check.hits > 0 && check.mode == Mode::Enforce;
            if !is_granted {
                continue;
            }
            if let Some(name) = host.exact_name(&check) {
                claims.push(Claim {
                    counter: (name, check.slot_key()),
                    hits: want.weight,
                    limit: check.limit_in_units(),
                    hold: Hold::Response,
                });
            }
        }
        life.hold(&claims);
        (life, claims)
    }
}

impl Pending {
    /// Whether its rule charges a response with this status. True if a reload has removed the rule.
    ///
    /// A check that holds nothing is also spared if its rule's conditions exclude this status.
    fn charges_status(&self, status: &[u8], host: &impl Host) -> bool {
        let catalog = host.catalog();
        // Most responses are not charged, and most rules are where they were.
        let is_in_place = catalog.counter_name(self.rule) == Some(self.part.name);
        if is_in_place && !catalog.charges(self.rule, status) {
            return false;
        }
        let Some(check) = catalog.check_of(&self.part, self.rule) else {
            return true;
        };
        catalog.charges(check.rule, status) && (check.holds() || !host.is_exempt(&check))
    }
}

/// Passes on the hits of a check whose counters a reload of nginx has replaced, so that they count
/// in the new ones. spec: slt-14
#[cold]
pub fn divert(check: &Check, host: &impl Host) {
    if let Some(Pending { mut part, .. }) = Pending::under(check, host) {
        part.hits = check.hits;
        host.diverts(check, &part);
    }
}

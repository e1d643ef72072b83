//! The steps after a request was admitted: its status, its cost, and its move to another member.

use std::io::Write as _;

use gabion_admit::exact::{Claim, Ending, Hold};
use gabion_rule::internal::in_flight::{Part, Report, Transfer};
use gabion_rule::{Holds, Key, Mode};
use gabion_table::in_flight::{Slots, Want};
use gabion_table::Table;

use super::{Catalog as _, End, Host, Lifecycle, Pending};
use crate::{Batch, Check, Finding, Store};

/// The statuses of a request whose client hung up, in nginx and in Envoy.
const HANG_UPS: [&[u8]; 3] = [b"499", b"0", b"000"];

/// The time of a late charge, and who counts its findings.
pub struct Charging<'c> {
    /// Cluster time.
    pub now_ns: u64,
    /// Gets each finding. None of them denies.
    pub record: &'c mut dyn FnMut(Finding<'_>),
}

impl Lifecycle {
    /// Charges the rules that count this status, each its `cost` or else 1, and ends their claims.
    /// Only the first call counts.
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
        for each in &mut self.pending {
            // A client could otherwise take its response without paying, by leaving early.
            let is_due = each.holds == Holds::Reservation && HANG_UPS.contains(&status);
            let catalog = host.catalog();
            let charges = |check: Check| {
                catalog.charges(check.rule, status) && (check.holds() || !host.is_exempt(&check))
            };
            each.is_waived =
                !is_due && !catalog.check_of(&each.part, each.rule).is_none_or(charges);
        }
        let hits = |check: &Check| cost(check).unwrap_or(check.hits);
        self.charge(host, Holds::Nothing, hits, charging);
    }

    /// Charges each reservation its `cost`, or else its estimate unless no upstream received the
    /// request. Then frees everything.
    pub fn finish(
        &mut self,
        host: &impl Host,
        cost: impl Fn(&Check) -> Option<u64>,
        is_unserved: bool,
        charging: &mut Charging<'_>,
    ) {
        let hits = |check: &Check| cost(check).unwrap_or(check.hits * u64::from(!is_unserved));
        self.charge(host, Holds::Reservation, hits, charging);
        self.abandon(host.slots());
    }

    /// Responds if the report has a status, and finishes.
    pub fn settle(&mut self, host: &impl Host, report: Report, charging: &mut Charging<'_>) {
        if let Some(status) = report.status {
            self.respond_with(host, status, charging);
        }
        self.finish(host, |_| report.cost, report.is_unserved, charging);
    }

    /// As [`Lifecycle::respond`], for an adapter whose responses cost 1.
    pub fn respond_with(&mut self, host: &impl Host, status: u16, charging: &mut Charging<'_>) {
        let mut digits = [0; 5];
        let mut rest = &mut digits[..];
        let length = write!(rest, "{status}").map_or(0, |()| 5 - rest.len());
        self.respond(host, &digits[..length], |_| None, charging);
    }

    /// Charges the pending checks of one kind, and then ends their claims.
    fn charge(
        &mut self,
        host: &impl Host,
        holds: Holds,
        hits: impl Fn(&Check) -> u64,
        charging: &mut Charging<'_>,
    ) {
        let is_due = |each: &Pending| each.holds == holds;
        if !self.pending.iter().any(is_due) {
            return;
        }
        let mut batch = Batch::default();
        let all = self.pending.iter().enumerate();
        for (at, each) in all.filter(|(_, each)| is_due(each) && !each.is_waived) {
            let check = host.catalog().late_check(&each.part, each.rule);
            batch.checks.extend(check.map(|check| Check {
                descriptor: at,
                ..check.settled(Some(hits(&check)))
            }));
        }
        let now_ns = charging.now_ns;
        let ending = |claim: &Claim| {
            let is_own = |key: Key| key == claim.counter.1;
            let checks = batch.checks.iter().filter(|check| is_own(check.key));
            let weight = checks.fold(0_u32, |sum, check| sum.saturating_add(check.weight()));
            let mut due = self.pending.iter().filter(|each| is_due(each));
            (due.any(|each| is_own(each.part.key))).then_some(match (weight, holds) {
                (0, _) => Ending::Unused,
                (_, Holds::Reservation) => Ending::Settled(now_ns, weight),
                _ => Ending::Charged(now_ns),
            })
        };
        let endings = self.claims.endings_by(ending);
        batch.checks.retain(|check| {
            let mut part = self.pending[check.descriptor].part;
            part.hits = check.hits;
            !host.diverts(check, &part)
        });
        let store = Late(host, &self.pending);
        batch.decide(&store, now_ns, |finding, _| (charging.record)(finding));
        let ending = |claim: &Claim| Some(endings.iter().find(|own| own.0 == *claim)?.1);
        self.claims.end(host.slots(), ending);
        self.pending.retain(|each| !is_due(each));
    }

    /// What another member needs to take the request over. Costs come first.
    pub fn parts(&self) -> Vec<Part> {
        let of = |holds| self.pending.iter().filter(move |each| each.holds == holds);
        let all = of(Holds::Reservation).chain(of(Holds::Slot));
        Vec::from_iter(all.map(|each| each.part).take(Transfer::PARTS_MAX))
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
            // Release 0.3 sends no plan.
            let plan = part.plan.or_else(|| host.catalog().plan_of(&check?));
            life.pending.push(Pending {
                part: Part { plan, ..*part },
                rule: check.map_or(0, |check| check.rule),
                // It owes its cost even if the rule does not reserve here, or has yet to be loaded.
                holds: match check {
                    Some(check) if check.holds() => check.meter.holds,
                    _ => Holds::Reservation,
                },
                legacy_key: None,
                is_waived: false,
            });
            let Some(check) = check.filter(Check::holds) else {
                continue;
            };
            let want = Want {
                is_enforced: false,
                ..check.want(host, check.limit_in_units().into())
            };
            let slots = host.slots().filter(|_| want.weight > 0);
            (life.slots).extend(slots.and_then(|table| Some(table.take(&want).ok()?.0)));
            let is_granted = check.reserves() && check.hits > 0 && check.mode == Mode::Enforce;
            claims.extend(
                host.exact_name(&check)
                    .filter(|_| is_granted)
                    .map(|name| Claim {
                        counter: (name, check.key),
                        hits: want.weight,
                        limit: check.limit_in_units(),
                        hold: Hold::Response,
                    }),
            );
        }
        life.hold(&claims);
        (life, claims)
    }
}

/// The host of a late charge, whose checks have the position of a [`Pending`] as their descriptor.
struct Late<'l, H>(&'l H, &'l [Pending]);

impl<H: Host> Store for Late<'_, H> {
    type Mem = H::Mem;

    fn counters(&self, zone: u16) -> Option<&Table<H::Mem>> {
        self.0.counters(zone)
    }

    fn legacy_key(&self, check: &Check) -> Option<Key> {
        self.1.get(check.descriptor)?.legacy_key
    }

    fn slots(&self) -> Option<&dyn Slots> {
        self.0.slots()
    }

    fn is_shared(&self, check: &Check) -> bool {
        self.0.is_shared(check)
    }
}

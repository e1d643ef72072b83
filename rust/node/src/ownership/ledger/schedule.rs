//! The order in which an owner serves the asks from queues, for one key and limit.
//!
//! A request's tenant is 26 bits of the keyed hash of its value of `fair_by`. Requests without a
//! value, and all under a rule without `fair_by`, have tenant 0. The owner serves the tenants in
//! turn, each tenant's members in turn, and each [`Lane`] in order. A tenant thus gains nothing by
//! sending more requests, or by sending them to more members.
//!
//! Turns go by cost (see [`Rotation`]). Of parties that are due together, the first to have joined
//! or had its turn goes first. An ask that does not fit holds up the rest, so small costs cannot
//! starve a large one. A party without asks saves up nothing, but a tenant whose last ask leaves
//! unserved is credited with its wait.
//!
//! A reservation counts its estimate. If it is charged another cost, its tenant's next turns move
//! by the difference. The owner remembers that for up to 1,024 tenants without asks.
// spec: que-12

use std::collections::{BTreeMap, VecDeque};

use gabion_rule::Monotonic;
use gabion_rule::queue::Tenant;

use super::AskId;
use super::rotation::Rotation;
use crate::ownership::ask_id::Tag;

/// An estimate of an ask's wait reads the backlogs of at most this many tenants, and as many
/// members, which bounds its cost. It assumes one hit for each of the rest.
const ESTIMATED_MAX: usize = 64;

/// The asks of one tenant at one member.
#[derive(Clone, Debug, Default, Hash)]
struct Lane {
    /// The id and the cost of each ask, by position.
    asks: BTreeMap<i64, (u64, u32)>,
    /// The sum of the costs of its asks.
    cost: u64,
}

/// The asks of one tenant.
#[derive(Clone, Debug, Default, Hash)]
struct Backlog {
    /// By member.
    lanes: BTreeMap<u64, Lane>,
    /// The order in which the tenant's lanes are served.
    members: Rotation<u64>,
    /// The sum of the costs in all lanes.
    cost: u64,
}

/// Where an ask is in a schedule.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Entry {
    pub(super) tenant: Tenant,
    member: u64,
    /// Orders the asks of a lane. It is signed, because an ask can be added at the front.
    pub(super) position: i64,
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Schedule {
    backlogs: BTreeMap<Tenant, Backlog>,
    /// The order in which the tenants are served.
    tenants: Rotation<Tenant>,
    /// When the first ask was expected to have its quota. The account compares with this to notice
    /// a setback, and then sends new estimates. A grant clears it.
    pub(super) due: Option<Monotonic>,
}

impl Schedule {
    pub(super) fn is_empty(&self) -> bool {
        self.backlogs.is_empty()
    }

    /// The ask whose turn it is.
    pub(super) fn first(&self) -> Option<AskId> {
        let (tenant, _) = self.tenants.first()?;
        let backlog = self.backlogs.get(&tenant)?;
        let (member, _) = backlog.members.first()?;
        let (id, _) = backlog.lanes.get(&member)?.asks.values().next()?;
        Some((member, *id))
    }

    /// The tenant whose turn it is, if it has a debt.
    pub(super) fn first_debt(&self) -> Option<(Tenant, u64)> {
        self.tenants.first_debt()
    }

    /// By how much the turns of tenants without asks have cost more than their estimates.
    pub(super) fn balances(&self) -> &BTreeMap<Tenant, i64> {
        self.tenants.balances()
    }

    /// Adds an ask at the end of its lane, or at the front if its tag says that its request is
    /// older than the others.
    pub(super) fn add(&mut self, ask: AskId, tag: Tag, cost: u32) -> Entry {
        let (member, id) = ask;
        let backlog = self.backlogs.entry(tag.tenant).or_default();
        let lane = backlog.lanes.entry(member).or_default();
        let mut positions = lane.asks.keys();
        let position = if tag.is_first {
            positions.next().map_or(0, |first| first - 1)
        } else {
            positions.next_back().map_or(0, |last| last + 1)
        };
        lane.asks.insert(position, (id, cost));
        lane.cost += u64::from(cost);
        backlog.cost += u64::from(cost);
        let entry = Entry {
            tenant: tag.tenant,
            member,
            position,
        };
        self.review(entry);
        entry
    }

    /// Ends the turn of an ask's tenant and member. Call [`Schedule::remove`] next.
    pub(super) fn serve(&mut self, entry: Entry) {
        self.due = None;
        self.tenants.serve(entry.tenant);
        if let Some(backlog) = self.backlogs.get_mut(&entry.tenant) {
            backlog.members.serve(entry.member);
        }
    }

    /// Notes that a tenant's turn has cost `excess` more than its estimate, or less.
    pub(super) fn correct(&mut self, tenant: Tenant, excess: i64) {
        self.tenants.correct(tenant, excess);
    }

    /// Removes an ask that was served or withdrawn.
    pub(super) fn remove(&mut self, entry: Entry) {
        let Some(backlog) = self.backlogs.get_mut(&entry.tenant) else {
            return;
        };
        let Some(lane) = backlog.lanes.get_mut(&entry.member) else {
            return;
        };
        if let Some((_, cost)) = lane.asks.remove(&entry.position) {
            lane.cost -= u64::from(cost);
            backlog.cost -= u64::from(cost);
        }
        self.review(entry);
    }

    /// Tells both rotations what is next in a lane, and forgets what is empty.
    fn review(&mut self, Entry { tenant, member, .. }: Entry) {
        let Some(backlog) = self.backlogs.get_mut(&tenant) else {
            return;
        };
        let lane = backlog.lanes.get(&member);
        let next = lane.and_then(|lane| lane.asks.values().next());
        let of_lane = next.map(|(_, cost)| *cost);
        backlog.members.set(member, of_lane);
        if of_lane.is_none() {
            backlog.lanes.remove(&member);
        }
        let of_tenant = backlog.members.first().map(|(_, cost)| cost);
        if of_tenant.is_none() {
            // This does nothing after `serve`, which has taken the tenant out of the rotation.
            self.tenants.credit_wait(tenant);
            self.backlogs.remove(&tenant);
        }
        self.tenants.set(tenant, of_tenant);
    }

    /// For each of the `newest` asks, the least cost that is served up to and including that ask,
    /// if none leaves. They must be the last asks of their lanes, in order, each with its cost.
    pub(super) fn costs_until(&self, newest: &[(Entry, u32)]) -> VecDeque<u64> {
        // Going from the newest ask to the oldest, this sums each lane's costs from the current ask
        // to the lane's end.
        let mut behind = BTreeMap::<(Tenant, u64), u64>::new();
        let mut all = VecDeque::new();
        for (entry, cost) in newest.iter().rev() {
            let backlog = &self.backlogs[&entry.tenant];
            let lane = &backlog.lanes[&entry.member];
            let behind = behind.entry((entry.tenant, entry.member)).or_default();
            // The cost of the lane up to this ask. An ask that went to the front has only its own.
            let of_lane = if lane.asks.keys().next() == Some(&entry.position) {
                u64::from(*cost)
            } else {
                *behind += u64::from(*cost);
                lane.cost + u64::from(*cost) - *behind
            };
            // The tenant's other lanes are served in turn meanwhile, and so are the other tenants.
            let of_tenant = share(backlog.lanes.values().map(|lane| lane.cost), of_lane);
            let backlogs = self.backlogs.values().map(|backlog| backlog.cost);
            all.push_front(share(backlogs, of_tenant));
        }
        all
    }
}

/// The total cost that parties with these backlogs are served, in turn, until one of them has had
/// `served`. With backlogs of 2, 5 and 9 and a `served` of 4, that is 2 + 4 + 4.
fn share(mut backlogs: impl ExactSizeIterator<Item = u64>, served: u64) -> u64 {
    let seen = backlogs.by_ref().take(ESTIMATED_MAX);
    let of_seen: u64 = seen.map(|cost| cost.min(served)).sum();
    (of_seen + backlogs.len() as u64).max(served)
}

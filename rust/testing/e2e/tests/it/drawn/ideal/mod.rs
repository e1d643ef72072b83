//! One limiter that sees every request and every command. It shares no code with the product.
//!
//! Where the specification allows several counts, it keeps a [`Span`]. A step whose result would
//! then be in doubt is left out of its scenario, so every request has one right answer.

mod attempts;
mod budgets;
pub(super) mod counter;
mod networks;
mod operations;
pub(super) mod periods;
mod prices;
mod queues;
pub(super) mod requests;
pub(super) mod select;
mod stale;

use std::collections::{BTreeMap, BTreeSet};

use super::policy::{Alternative, Customers, EDGE, Policy, Rule, Source};
use super::scenario::{Client, Member, Request, Scenario, Setup, Site, Step};
use super::scenario::{DAY_S, LATE_S};
use counter::{Counter, Span};
use periods::Departure;
use queues::{Balances, Order, Waiter};
use select::{Attributes, Check, Key};

/// Why a step is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skip {
    /// It names something that does not exist at that point.
    Impossible,
    /// It has more than one right result.
    InDoubt,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict {
    Admitted,
    Denied { by: Vec<Rule> },
    Waits,
}

/// What a `delay` does to a request that follows an equal one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pacing {
    /// It is kept apart from the request with this id.
    After(u64),
    /// The gabiond of the last release delays nothing.
    Ignored,
}

/// What the clients must see of a step.
#[derive(Clone, Debug, Default)]
pub(super) struct Outcome {
    /// The verdict on the step's own request.
    pub(super) verdict: Option<Verdict>,
    /// The waiters that are decided now, by id.
    pub(super) woken: Vec<(u64, Verdict)>,
    pub(super) pacing: Option<Pacing>,
    /// Every rule that took part in a decision or a charge.
    pub(super) checks: Vec<Check>,
}

/// Why a request in flight still matters to a counter.
#[derive(Clone, Debug)]
struct Hold {
    check: Check,
    /// Whether its limiter has been reset or removed since.
    is_stale: bool,
}

/// A request that has been admitted, and has not ended.
#[derive(Clone, Debug)]
struct Open {
    request: Request,
    holds: Vec<Hold>,
    /// The limiters that have counted it.
    seen: BTreeSet<String>,
    /// Those of them that have charged it on admission, and are no dry run.
    charged: BTreeSet<String>,
    /// Those with `delay` that have charged it ahead of the others.
    prepaid: BTreeSet<String>,
    /// The limiter whose queue has turned it away.
    lost_in: Option<String>,
    lease: Lease,
}

impl Open {
    fn new(request: &Request) -> Self {
        Open {
            request: request.clone(),
            holds: Vec::new(),
            seen: BTreeSet::new(),
            charged: BTreeSet::new(),
            prepaid: BTreeSet::new(),
            lost_in: None,
            lease: Lease::AtItsMember,
        }
    }
}

/// Where a request's slots are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    AtItsMember,
    /// At an nginx worker that a reload has replaced.
    AtOldWorker,
    HandedOver,
    /// It was handed to a member that may have crashed, or may be unable to settle it.
    MayHaveEnded,
    Lost,
}

#[derive(Clone, Debug)]
pub(super) struct Ideal {
    pub(super) members: Vec<Member>,
    pub(super) rolls_back: bool,
    pub(super) rolled_back: BTreeSet<Member>,
    pub(super) policy: Policy,
    pub(super) canary: Option<(Member, Policy)>,
    /// Rules that every member has lost.
    pub(super) removed: Vec<Rule>,
    pub(super) site: Site,
    pub(super) customers: Customers,
    /// The further rule and list of a story about billing.
    pub(super) books: Option<super::billing::books::Books>,
    /// Those who have ever been in the list.
    pub(super) billed: BTreeSet<String>,
    pub(super) departures: BTreeMap<String, Departure>,
    pub(super) has_reset_a_rule: bool,
    pub(super) has_crashed: bool,
    /// Whether there has been any step other than a request and its end.
    has_operated: bool,
    /// Whether a member may have admitted requests under an exact rule without their owner: at the
    /// last release, across a failed link, or in a dry run.
    may_lack_grants: bool,
    /// Whether a step is left out if a request would then wait in an implied queue.
    pub(super) shuns_implied_queues: bool,
    /// The limiters that each member has checked with no hits.
    budgets: BTreeSet<(Member, String)>,
    pub(super) is_list_broken: bool,
    pub(super) staleness: stale::Staleness,
    pub(super) flag: Option<bool>,
    pub(super) cut: Option<[Member; 2]>,
    /// Numbered from 1970.
    pub(super) today: u64,
    nights: u64,
    /// Whether midnight comes within a queue's timeout.
    is_late: bool,
    /// By limiter and key.
    pub(super) counters: BTreeMap<(String, Key), Counter>,
    /// In the order of the commands.
    pub(super) networks: Vec<networks::Given>,
    open: BTreeMap<u64, Open>,
    /// The latest request under a rule with `delay`, since the last operation.
    last_paced: Option<(u64, Request)>,
    /// In order of arrival.
    pub(super) waiters: Vec<Waiter>,
    balances: Balances,
    /// nginx's rules, while the waiter of a worker that a reload has replaced is decided.
    old_worker: Option<Policy>,
}

impl Ideal {
    pub(super) fn new(setup: &Setup) -> Result<Self, Skip> {
        require(setup.policy.is_valid() && !setup.members.is_empty())?;
        let ideal = Ideal {
            members: setup.members.clone(),
            rolls_back: setup.rolls_back,
            rolled_back: BTreeSet::new(),
            policy: setup.policy.clone(),
            canary: None,
            removed: Vec::new(),
            site: setup.site.clone(),
            customers: setup.customers.clone(),
            books: None,
            billed: setup.customers.keys().cloned().collect(),
            departures: BTreeMap::new(),
            has_reset_a_rule: false,
            has_crashed: false,
            has_operated: false,
            may_lack_grants: false,
            shuns_implied_queues: false,
            budgets: BTreeSet::new(),
            is_list_broken: false,
            staleness: stale::Staleness::default(),
            flag: None,
            cut: None,
            today: setup.start / DAY_S,
            nights: 0,
            is_late: setup.start % DAY_S >= DAY_S - LATE_S,
            counters: BTreeMap::new(),
            networks: Vec::new(),
            open: BTreeMap::new(),
            last_paced: None,
            waiters: Vec::new(),
            balances: Balances::new(),
            old_worker: None,
        };
        ideal.require_countable_quotas()?;
        Ok(ideal)
    }

    /// Takes a step, unless it must be left out.
    pub(super) fn apply(&mut self, step: &Step) -> Result<Outcome, Skip> {
        let mut next = self.clone();
        let mut outcome = Outcome::default();
        match step {
            Step::Send { id, request } => next.send(*id, request, &mut outcome)?,
            Step::End { .. } => next.end(step, &mut outcome)?,
            _ => {
                next.operate(step)?;
                next.doubt_balances();
            }
        }
        next.resize_buckets();
        next.require_countable_quotas()?;
        match step {
            Step::Reload { .. }
            | Step::Flag { .. }
            | Step::Reset { .. }
            | Step::Give { .. }
            | Step::GiveNetwork { .. }
            | Step::List { .. } => next.recall(&mut outcome)?,
            _ => next.wake(Order::InTurn, &mut outcome)?,
        }
        next.require_patience()?;
        *self = next;
        Ok(outcome)
    }

    /// The scenario without the steps that must be left out.
    pub(super) fn sift(scenario: &Scenario) -> Result<Scenario, Skip> {
        let mut ideal = Ideal::new(&scenario.setup)?;
        let mut sifted = scenario.clone();
        sifted.steps.retain(|step| ideal.apply(step).is_ok());
        Ok(sifted)
    }

    fn require_member(&self, member: Member) -> Result<(), Skip> {
        require(self.members.contains(&member))
    }

    pub(super) fn policy_at(&self, member: Member) -> &Policy {
        match (&self.old_worker, &self.canary) {
            (Some(policy), _) if member == Member::Nginx => policy,
            (_, Some((canary, policy))) if *canary == member => policy,
            _ => &self.policy,
        }
    }

    /// A limiter has one domain, so the layer lacks the other's rules.
    pub(super) fn rules_at(&self, member: Member) -> impl Iterator<Item = &Rule> {
        let rules = self.policy_at(member).rules.iter();
        rules.filter(move |rule| member != Member::Layer || rule.domain == EDGE)
    }

    pub(super) fn flag_is_on(&self) -> bool {
        self.flag.unwrap_or(self.policy.flag_is_on)
    }

    pub(super) fn attributes(&self, client: &Client) -> Attributes {
        select::attributes(client, &self.policy, &self.customers)
    }

    /// Whether a rule's conditions on the user and the plan alone leave out a user. An export need
    /// not list such a user.
    pub(super) fn may_exclude(&self, rule: &Rule, user: &str) -> bool {
        let client = Client {
            user: Some(user.into()),
            address: "192.0.2.1".into(),
            ..Client::default()
        };
        let attributes = self.attributes(&client);
        let is_known = |own: &Alternative| own.keys().all(|name| name == "user" || name == "plan");
        let mut known = rule.clone();
        known.except_if.retain(is_known);
        if !known.only_if.iter().all(is_known) {
            known.only_if.clear();
        }
        !select::is_meant(&known, &attributes, select::Servers::Any)
    }

    pub(super) fn counter(&self, check: &Check) -> Option<&Counter> {
        let id = (check.rule.limiter().to_owned(), check.key.clone());
        self.counters.get(&id)
    }

    fn counter_mut(&mut self, check: &Check, client: &Client) -> &mut Counter {
        let id = (check.rule.limiter().to_owned(), check.key.clone());
        self.counters.entry(id).or_insert_with(|| Counter {
            client: client.clone(),
            ..Counter::default()
        })
    }

    pub(super) fn open_ids(&self) -> Vec<u64> {
        let waiting = self.waiters.iter().map(|own| &own.id);
        self.open.keys().chain(waiting).copied().collect()
    }

    /// The requests in flight that hold something, by id.
    pub(super) fn holders(&self) -> Vec<(u64, &Request)> {
        let open = self.open.iter().filter(|(_, open)| !open.holds.is_empty());
        open.map(|(id, open)| (*id, &open.request)).collect()
    }

    /// Whether `member` must know of a request's slots. Those do not cross a failed link.
    fn sees(&self, member: Member, open: &Open) -> bool {
        match (open.lease, self.cut) {
            (Lease::MayHaveEnded | Lease::Lost, _) => false,
            (_, Some(ends)) if ends.contains(&member) => {
                let at = open.request.at;
                open.lease != Lease::HandedOver && (at == member || !ends.contains(&at))
            }
            _ => true,
        }
    }

    /// What the requests in flight hold of a counter, as `member` may count it.
    fn held(&self, member: Member, check: &Check) -> Span {
        let mut held = Span::default();
        for open in self.open.values().filter(|open| open.lease != Lease::Lost) {
            for hold in open.holds.iter().filter(|hold| !hold.is_stale) {
                let own = &hold.check;
                if !own.has_counter_of(check) {
                    continue;
                }
                let weight = own.need(&open.request);
                held += match self.sees(member, open) {
                    true => Span::exactly(weight),
                    false => Span::up_to(weight),
                };
            }
        }
        held
    }

    /// What `member` must report as used: the hits, with the slots or the reservations.
    pub(super) fn used(&self, member: Member, check: &Check) -> Span {
        let rule = &check.rule;
        let counter = self.counter(check);
        let mut used = counter.map_or(Span::default(), |own| own.charged(rule, self.today));
        if rule.concurrency.is_some() || rule.reserve {
            used += self.held(member, check);
        }
        if rule.is_charged_later() && rule.asks_owner() {
            used += Span::up_to(self.held(member, check).most); // a member may show its attempts
        }
        if rule.delay.is_some() {
            used.least = 0; // it refills within a second
        }
        used
    }

    /// A bucket need keep a key's hits only up to the burst of its new plan. spec: bkt-16
    fn resize_buckets(&mut self) {
        let mut resized = Vec::new();
        for (name @ (limiter, _), counter) in &self.counters {
            let attributes = self.attributes(&counter.client);
            for member in &self.members {
                let rule = self.policy_at(*member).limiter(limiter);
                let Some(rule) = rule.filter(|rule| rule.burst.is_some()) else {
                    continue;
                };
                match select::limit_of(rule, &attributes) {
                    limit if limit == counter.charged_under => {}
                    Some(burst @ 1..) => resized.push((name.clone(), burst)),
                    _ => {}
                }
            }
        }
        for (name, burst) in resized {
            self.counters.get_mut(&name).unwrap().may_forget(burst);
        }
    }

    /// A bucket holds a key only to the nearest limit that it can count. A member refuses a policy
    /// whose own values give a concurrency rule a limit beyond 32 bits. spec: pol-26
    fn require_countable_quotas(&self) -> Result<(), Skip> {
        let is_inline = self.policy.source == Source::Values;
        let mut rules = self.members.iter().flat_map(|own| self.rules_at(*own));
        let needs_32_bits = rules.any(|rule| {
            let is_narrow = rule.burst.is_some() || (is_inline && rule.concurrency.is_some());
            is_narrow && rule.limit_from.is_some()
        });
        match needs_32_bits && self.customers.values().any(|row| row.quota >> 32 > 0) {
            true => Err(Skip::InDoubt),
            false => Ok(()),
        }
    }
}

fn require(condition: bool) -> Result<(), Skip> {
    match condition {
        true => Ok(()),
        false => Err(Skip::Impossible),
    }
}

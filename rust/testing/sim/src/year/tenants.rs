//! The rules, a steady population of tenants, and the comparison of their answers with the oracle.

use std::collections::{BTreeMap, VecDeque};

use gabion_oracle::{BoundReport, Finding, History, Request, Rule};
use gabion_rule::RuleIdx;

use super::weeks::Tally;
use super::{DAY, HOUR, Year};
use crate::World;
use crate::adapter::check;
use crate::clock::WORLD_UNIX_NS;
use crate::config::{MS, SimRule};
use crate::differential::policy;
use crate::member;
use crate::rng::Rng;
use crate::swarm::{bucket, fixed};
use crate::truth::Life;

pub(super) const RULE_NAMES: [&str; 4] = ["month", "year", "bucket", "hour"];
/// The short rule. Tenants use the ones before it.
const HOURLY: RuleIdx = 3;
const MONTHLY_QUOTA: u32 = 60;
const HOURLY_QUOTA: u32 = 50;
/// The heartbeat, a link's delay, and an idle turn of the driver at each end.
const REPLICATION_NS: u64 = 526 * MS;
/// Time for urgent hits to reach a peer, which then includes their burst in its bound.
const BOUND_DELAY_NS: u64 = 25 * MS;

pub(super) fn rules() -> Vec<SimRule> {
    vec![
        fixed(MONTHLY_QUOTA, 30 * DAY),
        fixed(12 * MONTHLY_QUOTA, 365 * DAY),
        bucket(MONTHLY_QUOTA.into(), 30 * DAY, MONTHLY_QUOTA),
        fixed(HOURLY_QUOTA, HOUR),
    ]
}

/// Requests in 30 days. Most tenants use half their quota, some exceed it, and a few exhaust it
/// within a week.
fn monthly_requests(tenant: u32) -> u64 {
    let quota = u64::from(MONTHLY_QUOTA);
    match tenant % 50 {
        0 => 5 * quota,
        n if n % 5 == 0 => quota * 5 / 4,
        _ => quota / 2,
    }
}

#[derive(Clone, Copy)]
enum Caller {
    /// Makes one request under each long rule.
    Tenant(u32),
    /// Makes one request under the short rule. Each deployment has a new one.
    Visitor(u32),
}

/// One key of one rule.
#[derive(Default)]
struct Counter {
    history: History,
    /// What the cluster admitted.
    admitted: Vec<(u64, u32)>,
    /// What a single limiter admitted of the same arrivals.
    ideal: Vec<(u64, u32)>,
}

/// An admission beyond the limit. The bound that covers it may be reported late. spec: bnd-12
struct Excess {
    due_ns: u64,
    member: usize,
    life: Life,
    counter: (RuleIdx, u32),
}

pub(super) struct Tenants {
    excesses: VecDeque<Excess>,
    rules: Vec<Rule>,
    counters: BTreeMap<(RuleIdx, u32), Counter>,
    /// Each tenant's part of a request that is left over from earlier periods.
    credits: Vec<u64>,
    periods_per_month: u64,
    periods: u32,
    queue: Vec<Caller>,
    last_request_ns: u64,
    rng: Rng,
}

impl Tenants {
    pub(super) fn new(year: &Year, mut rng: Rng) -> Tenants {
        let periods_per_month = 30 * year.deployments_per_day;
        let oracle = |rule: &SimRule| Rule::new(policy(&rule.algorithm));
        Tenants {
            excesses: VecDeque::new(),
            rules: rules().iter().map(oracle).collect(),
            counters: BTreeMap::new(),
            credits: (0..year.tenants)
                .map(|_| rng.below(periods_per_month))
                .collect(),
            periods_per_month,
            periods: 0,
            queue: Vec::new(),
            last_request_ns: 0,
            rng,
        }
    }

    /// Queues the requests of the period from one deployment to the next; returns their number.
    pub(super) fn queue_requests(&mut self) -> usize {
        for (tenant, credit) in (0..).zip(&mut self.credits) {
            *credit += monthly_requests(tenant);
            let requests = 0..*credit / self.periods_per_month;
            self.queue.extend(requests.map(|_| Caller::Tenant(tenant)));
            *credit %= self.periods_per_month;
        }
        self.periods += 1;
        let visits = (0..2 * HOURLY_QUOTA).map(|_| Caller::Visitor(self.periods));
        self.queue.extend(visits);
        self.rng.shuffle(&mut self.queue);
        self.queue.len()
    }

    pub(super) fn has_requests(&self) -> bool {
        !self.queue.is_empty()
    }

    /// When all queued requests have been made and replicated, if that is known yet.
    pub(super) fn busy_until_ns(&self) -> u64 {
        match self.has_requests() {
            true => u64::MAX,
            false => self.last_request_ns + REPLICATION_NS,
        }
    }

    /// Sends the next caller to `member`.
    pub(super) fn request(&mut self, world: &mut World, member: usize, tally: &mut Tally) {
        let (rules, key) = match self.queue.pop() {
            Some(Caller::Tenant(key)) => (0..HOURLY, key),
            Some(Caller::Visitor(key)) => (HOURLY..HOURLY + 1, key),
            None => return,
        };
        let now_ns = world.now_ns;
        self.last_request_ns = now_ns;
        let (at_ns, now) = (WORLD_UNIX_NS + now_ns, world.member(member).now(now_ns));
        let bounds = world.member(member).node.bounds(now);
        for local in rules {
            let rule = usize::from(local);
            let hashed = member::key(local, key);
            let (admitted, answers) = world.decide(member, [check(local, hashed, 1, None)]);
            let verdict = answers[0].verdict;
            let remaining = verdict.reading.remaining;
            let (oracle, counter) = (
                &self.rules[rule],
                self.counters.entry((local, key)).or_default(),
            );
            if admitted && !oracle.admits(&counter.admitted, 1, at_ns) {
                self.excesses.push_back(Excess {
                    due_ns: now_ns + BOUND_DELAY_NS,
                    member,
                    life: world.member(member).life,
                    counter: (local, key),
                });
            }
            let ideal = oracle.admits(&counter.ideal, 1, at_ns);
            counter.ideal.extend(ideal.then_some((at_ns, 1)));
            counter.admitted.extend(admitted.then_some((at_ns, 1)));
            let error =
                remaining.abs_diff(true_remaining(oracle, &counter.admitted, at_ns, remaining));
            let error = f64::from(error) / f64::from(verdict.reading.limit);
            tally.rules[rule].add(admitted, ideal, error);
            counter.history.requests.push(Request {
                member,
                sent_ns: at_ns,
                answered_ns: at_ns,
                clock_error_ns: now.cluster.as_nanos().abs_diff(at_ns).min(20 * MS),
                admitted,
                charges: vec![gabion_oracle::Charge {
                    rule,
                    key,
                    hits: 1,
                    remaining: Some(remaining),
                    replicated_ns: at_ns + REPLICATION_NS,
                }],
            });
            counter.history.bounds.push(BoundReport {
                member: 0,
                rule,
                at_ns,
                hits: bounds.rules[rule].bound_hits,
            });
        }
    }

    /// Runs `world` until `until_ns`, reading bounds again shortly after each excess.
    pub(super) fn run_until(&mut self, world: &mut World, until_ns: u64) {
        while let Some(excess) = self.excesses.pop_front_if(|next| next.due_ns <= until_ns) {
            world.run_until(excess.due_ns);
            let member = world.member(excess.member);
            let counter = self.counters.get_mut(&excess.counter);
            if let Some(counter) = counter.filter(|_| member.life == excess.life) {
                let at_ns = WORLD_UNIX_NS + excess.due_ns - BOUND_DELAY_NS;
                let bounds = member.node.bounds(member.now(world.now_ns));
                for report in counter
                    .history
                    .bounds
                    .iter_mut()
                    .filter(|r| r.at_ns == at_ns)
                {
                    report.hits = report.hits.max(bounds.rules[report.rule].bound_hits);
                }
            }
        }
        world.run_until(until_ns);
    }

    /// A member crashed, so the hits that it had no time to replicate may be lost.
    pub(super) fn excuse_recent_hits(&mut self, member: usize, now_ns: u64) {
        for counter in self.counters.values_mut() {
            let latest = counter.history.requests.iter_mut().rev();
            latest
                .take_while(|request| request.sent_ns + REPLICATION_NS > WORLD_UNIX_NS + now_ns)
                .filter(|request| request.member == member)
                .for_each(|request| request.charges[0].replicated_ns = u64::MAX);
        }
    }

    /// Every wrong answer, oldest first.
    pub(super) fn check(self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for Counter { mut history, .. } in self.counters.into_values() {
            // Each request has its own bound, from the member that answered. With all of them under
            // one name, the oracle holds each admission to exactly that bound.
            history.requests.iter_mut().for_each(|r| r.member = 0);
            history.rules.clone_from(&self.rules);
            findings.extend(history.check().findings);
        }
        findings.sort_by_key(|finding| finding.at_ns);
        findings
    }
}

/// The hits that truly fit after `log`, searched for from `guess`.
fn true_remaining(rule: &Rule, log: &[(u64, u32)], now_ns: u64, guess: u32) -> u32 {
    let mut hits = guess;
    while rule.admits(log, hits + 1, now_ns) {
        hits += 1;
    }
    while hits > 0 && !rule.admits(log, hits, now_ns) {
        hits -= 1;
    }
    hits
}

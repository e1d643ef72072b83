//! The rules, a steady population of tenants, and the comparison of their answers with the oracle.

use std::collections::BTreeMap;

use gabion_admit::Outcome;
use gabion_oracle::{BoundReport, Finding, History, Request, Rule};
use gabion_rule::{Mode, RuleIdx};
use gabion_table::Charge;

use super::weeks::Tally;
use super::{Year, DAY, HOUR};
use crate::clock::WORLD_UNIX_NS;
use crate::config::{SimRule, MS};
use crate::differential::policy;
use crate::member::{self, Member};
use crate::rng::Rng;
use crate::swarm::{bucket, fixed};

pub(super) const RULE_NAMES: [&str; 4] = ["month", "year", "bucket", "hour"];
/// The short rule. Tenants use the ones before it.
const HOURLY: RuleIdx = 3;
const MONTHLY_QUOTA: u32 = 60;
const HOURLY_QUOTA: u32 = 50;
/// The heartbeat, a link's delay, and an idle turn of the driver at each end.
const REPLICATION_NS: u64 = 526 * MS;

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

pub(super) struct Tenants {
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
    pub(super) fn request(&mut self, member: &Member, now_ns: u64, tally: &mut Tally) {
        let (rules, key) = match self.queue.pop() {
            Some(Caller::Tenant(key)) => (0..HOURLY, key),
            Some(Caller::Visitor(key)) => (HOURLY..HOURLY + 1, key),
            None => return,
        };
        self.last_request_ns = now_ns;
        let (at_ns, now) = (WORLD_UNIX_NS + now_ns, member.now(now_ns));
        let bounds = member.node.bounds(now);
        for local in rules {
            let rule = usize::from(local);
            let hashed = member::key(local, key);
            let mut charges = [Charge::new(local, hashed, 1, Mode::Enforce, 0)];
            member.table.decide(&mut charges, now.cluster_ns);
            let verdict = charges[0].verdict;
            let (admitted, remaining) = (
                verdict.outcome == Outcome::Allowed,
                verdict.reading.remaining,
            );
            let (oracle, counter) = (
                &self.rules[rule],
                self.counters.entry((local, key)).or_default(),
            );
            let ideal = oracle.admits(&counter.ideal, 1, at_ns);
            counter.ideal.extend(ideal.then_some((at_ns, 1)));
            counter.admitted.extend(admitted.then_some((at_ns, 1)));
            let error = remaining.abs_diff(room(oracle, &counter.admitted, at_ns, remaining));
            let error = f64::from(error) / f64::from(verdict.reading.limit);
            tally.rules[rule].add(admitted, ideal, error);
            counter.history.requests.push(Request {
                member: member.index,
                sent_ns: at_ns,
                answered_ns: at_ns,
                clock_error_ns: now.cluster_ns.abs_diff(at_ns).min(20 * MS),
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
            // Bounds are read at each request, from the member that answers. With all of them under
            // one name, the oracle holds each admission to exactly that reading.
            history.requests.iter_mut().for_each(|r| r.member = 0);
            history.rules.clone_from(&self.rules);
            findings.extend(history.check().findings);
        }
        findings.sort_by_key(|finding| finding.at_ns);
        findings
    }
}

/// The hits that truly fit after `log`, searched for from `guess`.
fn room(rule: &Rule, log: &[(u64, u32)], now_ns: u64, guess: u32) -> u32 {
    let mut hits = guess;
    while rule.admits(log, hits + 1, now_ns) {
        hits += 1;
    }
    while hits > 0 && !rule.admits(log, hits, now_ns) {
        hits -= 1;
    }
    hits
}

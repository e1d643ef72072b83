//! Checks that a history is that of one limiter, with each request taking effect at some time
//! between its arrival and its answer.
//!
//! Hits take effect when they are charged, and must fit then. A denial takes effect at any moment
//! of its wait at which the hits charged so far leave no room for it. Faults excuse single
//! requests, never a period: the hits of all other requests must still fit the limit.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::limiter::{Estimate, Rule};
use crate::summary::{Finding, Kind};

/// A token bucket keeps time in 1024ths of a hit. This allows for rounding at both ends.
const ROUNDING_HITS: f64 = 0.004;

/// What a request wants from one counter.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// Index into [`ExactHistory::rules`].
    pub rule: usize,
    /// The client.
    pub key: u32,
    /// The cost.
    pub hits: u32,
    /// When the hits were charged, if they were.
    pub charged_ns: Option<u64>,
    /// Whether the hits are held from the answer, and charged after the response.
    pub is_held: bool,
    /// Whether the request was admitted, and its response then ended any one request's hold.
    pub is_reported: bool,
}

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// It was admitted.
    Admitted,
    /// It was denied because the limit is used.
    Denied,
    /// It was denied because requests in flight took up the limit until its deadline.
    CrowdedOut,
    /// Its member crashed first.
    Lost,
}

/// A request to a cluster with exact rules.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The member that received it.
    pub member: usize,
    /// From its arrival to its answer.
    pub wait: Range<u64>,
    /// The answer.
    pub reply: Reply,
    /// Until when the limiter may have taken it to be in flight.
    pub held_until_ns: u64,
    /// Its counters, each at most once.
    pub demands: Vec<Demand>,
    /// The fault that may have hidden its hits from the limiter.
    pub excuse: Option<&'static str>,
}

/// Everything that was observed in one run with exact rules.
#[derive(Clone, Debug, Default)]
pub struct ExactHistory {
    /// The policy.
    pub rules: Vec<Rule>,
    /// The requests.
    pub attempts: Vec<Attempt>,
    /// When keys moved between members. Each move can forgive some of a token bucket's debt.
    pub moves: Vec<Range<u64>>,
}

/// How the answers compare with one limiter's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Judgement {
    /// Answers that one limiter gives too.
    pub strict: u64,
    /// The other answers, by the exception that allows them.
    pub excused: BTreeMap<&'static str, u64>,
    /// Wrong answers.
    pub findings: Vec<Finding>,
}

/// `(time, hits)` in order of time.
type Log = Vec<(u64, u32)>;

/// One counter's requests.
#[derive(Default)]
struct Counter<'h> {
    demands: Vec<(&'h Attempt, &'h Demand)>,
    all: Log,
    /// The hits of requests without an excuse.
    trusted: Log,
}

fn until(log: &Log, now_ns: u64) -> &[(u64, u32)] {
    &log[..log.partition_point(|(at_ns, _)| *at_ns <= now_ns)]
}

impl Counter<'_> {
    /// The most hits that counted at any moment of `wait`. The level rises only with a charge.
    fn peak(&self, rule: &Rule, wait: &Range<u64>) -> f64 {
        let during = &until(&self.all, wait.end)[until(&self.all, wait.start).len()..];
        let moments = during.iter().map(|(at_ns, _)| *at_ns).chain([wait.start]);
        let used = |at_ns| rule.used(until(&self.all, at_ns), at_ns, Estimate::Highest);
        moments.map(used).fold(0.0, f64::max)
    }

    /// The hits of the other requests that were in flight when `attempt` was answered.
    fn in_flight(&self, attempt: &Attempt, counts: fn(&Attempt, &Demand) -> bool) -> f64 {
        let others = self.demands.iter().filter(|(other, demand)| {
            !std::ptr::eq(*other, attempt)
                && counts(other, demand)
                && other.wait.start <= attempt.wait.end
                && other.held_until_ns >= attempt.wait.end
        });
        others.map(|(_, demand)| f64::from(demand.hits)).sum()
    }
}

/// Strict, excused, or wrong.
type Verdict = Result<Option<&'static str>, (Kind, String)>;

impl ExactHistory {
    /// Judges every answer.
    pub fn check(&self) -> Judgement {
        let mut counters = BTreeMap::<_, Counter<'_>>::new();
        for attempt in &self.attempts {
            for demand in &attempt.demands {
                let counter = counters.entry((demand.rule, demand.key)).or_default();
                let charge = demand.charged_ns.map(|at_ns| (at_ns, demand.hits));
                counter.demands.push((attempt, demand));
                counter.all.extend(charge);
                (counter.trusted).extend(charge.filter(|_| attempt.excuse.is_none()));
            }
        }
        for counter in counters.values_mut() {
            counter.all.sort_unstable();
            counter.trusted.sort_unstable();
        }
        let mut judgement = Judgement::default();
        for attempt in &self.attempts {
            let mut own = (attempt.demands.iter()).map(|d| (d, &counters[&(d.rule, d.key)]));
            let verdict = match attempt.reply {
                Reply::Lost => continue,
                Reply::Admitted => own.try_fold(None, |excuse, (demand, counter)| {
                    Ok(self.admission(attempt, demand, counter)?.or(excuse))
                }),
                _ => self.denial(attempt, &Vec::from_iter(own)),
            };
            match verdict {
                Ok(None) => judgement.strict += 1,
                Ok(Some(excuse)) => *judgement.excused.entry(excuse).or_default() += 1,
                Err((kind, detail)) => judgement.findings.push(Finding {
                    kind,
                    member: attempt.member,
                    at_ns: attempt.wait.start,
                    detail: format!("{detail}: {attempt:?}"),
                }),
            }
        }
        judgement
    }

    fn admission(&self, attempt: &Attempt, demand: &Demand, counter: &Counter<'_>) -> Verdict {
        let (rule, Some(now_ns)) = (&self.rules[demand.rule], demand.charged_ns) else {
            return Ok(None);
        };
        let limit = rule.limit(now_ns..now_ns, Estimate::Highest) + ROUNDING_HITS;
        let over = |log| rule.used(until(log, now_ns), now_ns, Estimate::Lowest) - limit;
        if over(&counter.all) <= 0.0 {
            return Ok(None);
        }
        if attempt.excuse.is_some() {
            return Ok(attempt.excuse);
        }
        let excused = counter.demands.iter();
        let excused = excused.filter(|(a, _)| a.excuse.is_some() && a.wait.start <= now_ns);
        let latest = excused.clone().max_by_key(|(other, _)| other.wait.start);
        // The report for a request that holds nothing ends the hold of another one.
        let freed = excused.filter(|(a, d)| d.is_reported && a.held_until_ns >= attempt.wait.start);
        let freed: f64 = freed.map(|(_, demand)| f64::from(demand.hits)).sum();
        if over(&counter.trusted) <= freed {
            return Ok(latest.and_then(|(other, _)| other.excuse));
        }
        let is_forgiven = |(since_ns, debt): (u64, f64)| {
            let moves = self.moves.iter();
            let moves = moves.filter(|during| during.start <= now_ns && during.end >= since_ns);
            debt <= limit + freed + moves.count() as f64 * rule.slot_refill()
        };
        let mut debts = rule.debts(until(&counter.trusted, now_ns), now_ns, Estimate::Lowest);
        if rule.is_token_bucket() && debts.all(is_forgiven) {
            return Ok(Some("bucket moved"));
        }
        let over = over(&counter.trusted) + ROUNDING_HITS;
        Err((Kind::Excess, format!("{over:.3} over rule {}", demand.rule)))
    }

    fn denial(&self, attempt: &Attempt, own: &[(&Demand, &Counter<'_>)]) -> Verdict {
        let is_full = |in_flight: &dyn Fn(&Counter<'_>) -> f64| {
            own.iter().any(|(demand, counter)| {
                let rule = &self.rules[demand.rule];
                let used = counter.peak(rule, &attempt.wait);
                let rounding = f64::from(rule.is_token_bucket() && used > 0.0) * ROUNDING_HITS;
                used + rounding + in_flight(counter) + f64::from(demand.hits)
                    > rule.limit(attempt.wait.clone(), Estimate::Lowest)
            })
        };
        let is_crowded = |counts: fn(&Attempt, &Demand) -> bool| {
            attempt.reply == Reply::CrowdedOut && is_full(&|c| c.in_flight(attempt, counts))
        };
        if is_full(&|_| 0.0) {
            Ok(None)
        } else if is_crowded(|other, demand| other.reply == Reply::Admitted && demand.is_held) {
            Ok(Some(
                "denied for admitted requests that await their response",
            ))
        } else if is_crowded(|other, _| other.reply == Reply::Admitted) {
            Ok(Some("denied for grants whose hits were not yet reported"))
        } else if is_crowded(|_, _| true) {
            Ok(Some("denied for grants that were not used"))
        } else {
            Err((Kind::WrongDenial, "there was room".to_owned()))
        }
    }
}

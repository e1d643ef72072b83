//! Checks each answer against the true level of its counters.
//!
//! The true level counts everything that the cluster admitted. A decision happens at an unknown
//! instant between request and answer, so the level has a lowest and a highest estimate, and an
//! answer is wrong only if it is wrong under both.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Charge, History, Request};
use crate::limiter::{EPSILON, Estimate};
use crate::summary::{Finding, Kind, Summary};

/// A charge with its request and that request's position in the history.
#[derive(Clone, Copy)]
struct Entry<'a> {
    position: usize,
    request: &'a Request,
    charge: &'a Charge,
}

impl Entry<'_> {
    fn precedes(self, other: Entry<'_>) -> bool {
        (self.request.answered_ns, self.position) < (other.request.sent_ns, other.position)
    }
}

fn entries(position: usize, request: &Request) -> impl Iterator<Item = Entry<'_>> {
    request.charges.iter().map(move |charge| Entry {
        position,
        request,
        charge,
    })
}

struct Checker<'a> {
    history: &'a History,
    members: BTreeSet<usize>,
    /// Admitted charges by rule and key.
    admitted: BTreeMap<(usize, u32), Vec<Entry<'a>>>,
    /// `(time, bound)` by member and rule, oldest first.
    bounds: BTreeMap<(usize, usize), Vec<(u64, u64)>>,
    summary: Summary,
}

impl History {
    /// Compares the answers with a single limiter.
    pub fn check(mut self) -> Summary {
        self.requests.sort_by_key(|request| request.sent_ns);
        self.bounds.sort_by_key(|report| report.at_ns);
        let mut checker = Checker::new(&self);
        for (position, request) in self.requests.iter().enumerate() {
            checker.check(position, request);
        }
        Summary {
            ideal: self.ideal(),
            ..checker.summary
        }
    }

    /// How many of the requests a single limiter admits.
    fn ideal(&self) -> u64 {
        let mut logs: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut admitted = 0;
        for request in &self.requests {
            let fits = request.charges.iter().all(|charge| {
                let log = logs.entry((charge.rule, charge.key)).or_default();
                self.rules[charge.rule].admits(log, charge.hits, request.sent_ns)
            });
            if !fits {
                continue;
            }
            admitted += 1;
            for charge in &request.charges {
                let log = logs.entry((charge.rule, charge.key)).or_default();
                log.push((request.sent_ns, charge.hits));
            }
        }
        admitted
    }
}

impl<'a> Checker<'a> {
    fn new(history: &'a History) -> Self {
        let mut admitted: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let requests = history.requests.iter().enumerate();
        let all = requests.flat_map(|(position, request)| entries(position, request));
        for entry in all.filter(|entry| entry.request.admitted) {
            admitted
                .entry((entry.charge.rule, entry.charge.key))
                .or_default()
                .push(entry);
        }
        let mut bounds: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for report in &history.bounds {
            bounds
                .entry((report.member, report.rule))
                .or_default()
                .push((report.at_ns, report.hits));
        }
        Checker {
            history,
            members: history
                .requests
                .iter()
                .map(|request| request.member)
                .collect(),
            admitted,
            bounds,
            summary: Summary::default(),
        }
    }

    fn check(&mut self, position: usize, request: &Request) {
        self.summary.requests += 1;
        self.summary.admitted += u64::from(request.admitted);
        // The counter with the least spare capacity is the one that could justify a denial.
        let mut tightest: Option<(f64, Entry<'_>)> = None;
        for entry in entries(position, request) {
            let lowest = self.least_remaining(entry);
            let spare = lowest - f64::from(entry.charge.hits);
            if tightest.is_none_or(|(least, _)| spare < least) {
                tightest = Some((spare, entry));
            }
            self.check_remaining(entry, lowest);
            if request.admitted {
                self.check_excess(entry);
            }
        }
        if let Some((spare, entry)) =
            tightest.filter(|(spare, _)| !request.admitted && *spare >= 0.0)
        {
            self.report(
                Kind::WrongDenial,
                entry,
                &format!("denied with {spare:.3} to spare"),
            );
        }
    }

    /// The admitted `(time, hits)` of the counter of `entry`, in time order. `time_of` dates each
    /// or leaves it out.
    fn log(&self, entry: Entry<'_>, time_of: impl Fn(Entry<'_>) -> Option<u64>) -> Vec<(u64, u32)> {
        let all = self.admitted.get(&(entry.charge.rule, entry.charge.key));
        let mut log: Vec<_> = all
            .into_iter()
            .flatten()
            .take_while(|other| !entry.precedes(**other))
            .filter_map(|other| Some((time_of(*other)?, other.charge.hits)))
            .collect();
        log.sort_unstable_by_key(|(at_ns, _)| *at_ns);
        log
    }

    /// The least that can truly be left after the request.
    fn least_remaining(&self, entry: Entry<'_>) -> f64 {
        let (rule, request) = (&self.history.rules[entry.charge.rule], entry.request);
        let log = self.log(entry, |other| Some(other.request.latest_ns()));
        rule.limit(request.sent_ns..request.answered_ns, Estimate::Lowest)
            - rule.used(&log, request.earliest_ns(), Estimate::Highest)
    }

    /// The most that can be left after the request, given the hits that every member must know.
    fn most_remaining(&self, entry: Entry<'_>) -> f64 {
        let (rule, request) = (&self.history.rules[entry.charge.rule], entry.request);
        let log = self.log(entry, |other| {
            let known = other.precedes(entry) && other.charge.replicated_ns <= request.sent_ns;
            known.then(|| other.request.earliest_ns())
        });
        let charged = if request.admitted {
            entry.charge.hits
        } else {
            0
        };
        rule.limit(request.sent_ns..request.answered_ns, Estimate::Highest)
            - rule.least_counted(&log, request.latest_ns())
            - f64::from(charged)
    }

    fn check_remaining(&mut self, entry: Entry<'_>, least: f64) {
        let Some(remaining) = entry.charge.remaining.map(f64::from) else {
            return;
        };
        if remaining < least.floor() {
            let detail = format!("Remaining {remaining}, truly at least {least:.3}");
            self.report(Kind::RemainingTooLow, entry, &detail);
        } else if remaining > 0.0 {
            let most = self.most_remaining(entry);
            if remaining > most.ceil() {
                let detail = format!("Remaining {remaining}, truly at most {most:.3}");
                self.report(Kind::RemainingTooHigh, entry, &detail);
            }
        }
    }

    /// A window is held to the bound reported at the admission. A token bucket is held, over every
    /// period that ends with the admission, to the highest bound reported during that period.
    fn check_excess(&mut self, entry: Entry<'_>) {
        let (rule, request) = (&self.history.rules[entry.charge.rule], entry.request);
        let time_of = |other: Entry<'_>| {
            let counts = other.precedes(entry) || other.position == entry.position;
            counts.then(|| other.request.earliest_ns())
        };
        let now_ns = request.latest_ns();
        let periods: Vec<(u64, f64)> = if rule.is_token_bucket() {
            rule.debts(&self.log(entry, time_of), now_ns, Estimate::Lowest)
                .collect()
        } else {
            // A weighted window rounds down, and members that are cut off each round on their own.
            let used_at = |member: &usize| {
                let log = self.log(entry, |other| {
                    time_of(other).filter(|_| other.request.member == *member)
                });
                rule.used(&log, now_ns, Estimate::Lowest)
            };
            vec![(request.sent_ns, self.members.iter().map(used_at).sum())]
        };
        let mut largest = EPSILON;
        let mut breach = None;
        for (since_ns, used) in periods {
            let excess = used - rule.limit(since_ns..request.answered_ns, Estimate::Highest);
            if excess <= largest {
                continue; // A longer period never has a lower bound.
            }
            largest = excess;
            let bound = self.highest_bound(entry, since_ns);
            if excess > self.summary.peak_excess {
                (self.summary.peak_excess, self.summary.bound_at_peak) = (excess, bound);
            }
            if excess > bound as f64 + EPSILON {
                breach = Some((excess, bound));
            }
        }
        if let Some((excess, bound)) = breach {
            self.report(
                Kind::Excess,
                entry,
                &format!("{excess:.3} over, reported bound {bound}"),
            );
        }
    }

    fn highest_bound(&self, entry: Entry<'_>, since_ns: u64) -> u64 {
        let Some(reports) = self.bounds.get(&(entry.request.member, entry.charge.rule)) else {
            return 0;
        };
        let until_ns = entry.request.answered_ns + self.history.report_delay_ns;
        let current = reports
            .partition_point(|(at_ns, _)| *at_ns <= since_ns)
            .saturating_sub(1);
        let during = reports[current..]
            .iter()
            .take_while(|(at_ns, _)| *at_ns <= until_ns);
        during.map(|(_, hits)| *hits).max().unwrap_or(0)
    }

    fn report(&mut self, kind: Kind, entry: Entry<'_>, detail: &str) {
        let Charge { rule, key, .. } = entry.charge;
        self.summary.findings.push(Finding {
            kind,
            member: entry.request.member,
            at_ns: entry.request.sent_ns,
            detail: format!("rule {rule} key {key}: {detail}"),
        });
    }
}

//! The campaign for `pace: exact`: seeded clusters whose answers must be those of one limiter.
//!
//! A seed gives a [`Plan`] of requests and operations. The run records every request, and `judge`
//! hands the record to the oracle, with the faults that excuse single requests. spec: exa-15
//!
//! - `excess`: every hit fits the limit when it is charged.
//! - `wrong-denial`: at some moment of a denied request's wait, charged hits left no room for it.
//! - `bound`: excused excess stays within the reported bound.
//! - `deadline`: every request is answered within the timeout.
//! - `lapse`: only loss and faults cause lapses, and a single crash for at most 1 s.
//! - `returned`: at the end no member has an ask or a grant.
//!
//! A fault excuses only the requests that lapsed, and those that the affected member had in flight,
//! had admitted within 0.6 s before, or admitted until 1.5 s after a stall, leader change or
//! partition. A denial at the deadline is excused if requests then in flight fill the limit. A
//! token bucket may forgive one slot's refill for each change of members.
//!
//! `--plant` takes `hide-hits`, `deny-last`, `keep-grants` or `lose-answers`.

mod judge;
mod plan;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use gabion_admit::Verdict;
use gabion_admit::exact::{Ending, Hold, Lapse, Ruling};
use gabion_node::Progress;
use gabion_oracle::BoundReport;

use crate::clock::WORLD_UNIX_NS;
use crate::config::{Fault, MS, SECOND};
use crate::world::parked::Call;
use crate::{Violation, World};
use plan::{Action, Plan};

/// Interval of readiness probes, and of the checks on a member that is leaving.
const PROBE_NS: u64 = 20 * MS;
/// Interval at which reported bounds are read.
const SCRAPE_NS: u64 = 250 * MS;
/// The time within which a silent peer shows in the bound. spec: bnd-6
const NOTICED_NS: u64 = 2_500 * MS + SCRAPE_NS;
/// How long a grant waits for its report. spec: exa-10
const REPORT_NS: u64 = 15 * SECOND;
/// A member that is still handing over after this long leaves anyway.
const HAND_OVER_NS: u64 = 5 * SECOND;

/// A bug that is injected into the adapter to show that the campaign finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Bug {
    /// Grants are returned without their hits.
    HideHits,
    /// The grant of a counter's last hit is taken for a denial.
    DenyLast,
    /// Grants that were not used are never returned.
    KeepGrants,
    /// The grant of a counter's first hit is taken for a timeout.
    LoseAnswers,
}

impl Bug {
    /// All bugs, with the name that the command line uses and the checkers that may find them.
    pub const ALL: &[(Bug, &str, &[&str])] = &[
        (Bug::HideHits, "hide-hits", &["excess"]),
        (Bug::DenyLast, "deny-last", &["wrong-denial"]),
        (Bug::KeepGrants, "keep-grants", &["returned"]),
        (Bug::LoseAnswers, "lose-answers", &["lapse"]),
    ];

    pub(crate) fn ruling(self, ruling: Ruling) -> Ruling {
        match (self, ruling) {
            (Bug::DenyLast, Ruling::Granted(reading)) if reading.remaining == 1 => {
                Ruling::Denied(Verdict::denied(reading, MS))
            }
            (Bug::LoseAnswers, Ruling::Granted(reading)) if reading.used == 0 => {
                Ruling::Local(Lapse::Timeout)
            }
            _ => ruling,
        }
    }

    pub(crate) fn ending(self, how: Ending) -> Option<Ending> {
        match (self, how) {
            (Bug::HideHits, Ending::Charged(_)) => Some(Ending::Unused),
            (Bug::KeepGrants, Ending::Unused) => None,
            _ => Some(how),
        }
    }
}

/// What was judged in one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// Answers that one limiter gives too.
    pub strict: u64,
    /// The other answers, by the exception that allows them.
    pub excused: BTreeMap<&'static str, u64>,
    /// Requests that were admitted.
    pub admitted: u64,
    /// Requests that asked an owner.
    pub parked: u64,
    /// Requests that were decided without one.
    pub lapsed: u64,
    /// Runs in which no answer needed an excuse.
    pub strict_runs: u64,
    /// The longest period of lapses after a crash that was a run's only fault.
    pub crash_lapses_ns: u64,
}

impl Tally {
    /// Includes another run.
    pub fn add(&mut self, other: &Tally) {
        self.strict += other.strict;
        self.admitted += other.admitted;
        self.parked += other.parked;
        self.lapsed += other.lapsed;
        self.strict_runs += other.strict_runs;
        self.crash_lapses_ns = self.crash_lapses_ns.max(other.crash_lapses_ns);
        for (excuse, count) in &other.excused {
            *self.excused.entry(excuse).or_default() += count;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let excused: u64 = self.excused.values().sum();
        write!(
            f,
            "{} answers ({} admitted, {} parked, {} lapsed); a crash caused lapses for at most {} \
             ms\n{:>10} as one limiter; every answer in {} seeds",
            self.strict + excused,
            self.admitted,
            self.parked,
            self.lapsed,
            self.crash_lapses_ns / MS,
            self.strict,
            self.strict_runs,
        )?;
        let mut excuses = self.excused.iter();
        excuses.try_for_each(|(excuse, count)| write!(f, "\n{count:>10} excused: {excuse}"))
    }
}

/// An operation or a fault that has happened.
#[derive(Clone, Debug)]
struct Incident {
    kind: Kind,
    /// A bit for each member that it affects.
    members: u64,
    during: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Join,
    Leave,
    Crash,
    LeaderChange,
    Stall,
    Partition,
    /// A channel timed out because of loss alone.
    Silence,
}

/// A cluster behind a load balancer.
struct Run {
    world: World,
    /// What is still to happen, by time and in order of insertion.
    agenda: BTreeMap<(u64, usize), Action>,
    inserted: usize,
    serving: Vec<bool>,
    incidents: Vec<Incident>,
    bounds: Vec<BoundReport>,
}

/// Describes the cluster and the operations of `seed`.
pub fn describe(seed: u64) -> String {
    Plan::new(seed).to_string()
}

/// Runs `seed` and judges its answers.
///
/// # Errors
/// The first violation, or a panic.
pub fn run(seed: u64, bug: Option<Bug>) -> Result<Tally, Violation> {
    crate::run::caught(|| {
        let mut run = Run::new(Plan::new(seed), bug);
        while let Some(((at_ns, _), action)) = run.agenda.pop_first() {
            run.run_until(at_ns);
            run.act(action);
        }
        run.finish()?;
        run.judge()
    })
}

impl Run {
    fn new(plan: Plan, bug: Option<Bug>) -> Run {
        let serving = (0..plan.config.members).map(|index| !plan.config.later.contains(&index));
        let mut run = Run {
            serving: serving.collect(),
            world: World::seeded(plan.config),
            agenda: BTreeMap::new(),
            inserted: 0,
            incidents: Vec::new(),
            bounds: Vec::new(),
        };
        let world = &mut run.world;
        (world.sweeps, world.parked.done, world.parked.bug) = (false, Some(Vec::new()), bug);
        if let Some(member) = plan.abstainer {
            world.parked.abstaining.insert(member);
            world.members[member].abstain();
        }
        for (at_ns, action) in plan.actions {
            run.schedule(at_ns, action);
        }
        run
    }

    fn schedule(&mut self, at_ns: u64, action: Action) {
        self.inserted += 1;
        self.agenda.insert((at_ns, self.inserted), action);
    }

    fn run_until(&mut self, until_ns: u64) {
        for scrape in self.world.now_ns / SCRAPE_NS + 1..=until_ns / SCRAPE_NS {
            self.world.run_until(scrape * SCRAPE_NS);
            for member in self.world.members.iter().filter(|member| !member.gone) {
                let bounds = member.node.bounds(member.now(self.world.now_ns)).rules;
                let reports = bounds.iter().enumerate().map(|(rule, bound)| BoundReport {
                    member: member.index,
                    rule,
                    at_ns: WORLD_UNIX_NS + self.world.now_ns,
                    hits: bound.bound_hits,
                });
                self.bounds.extend(reports);
            }
        }
        self.world.run_until(until_ns);
    }

    fn note(&mut self, kind: Kind, members: u64, during: Range<u64>) {
        self.incidents.push(Incident {
            kind,
            members,
            during,
        });
    }

    fn act(&mut self, action: Action) {
        let now_ns = self.world.now_ns;
        match action {
            Action::Call(member, call) => self.call(member, call),
            Action::Fault(fault) => self.inflict(fault),
            Action::Start(index) => {
                // Otherwise its node dates from the crash, and so has given up waiting for peers.
                if self.world.config.seed % 2 == 0 {
                    self.world.restart(index, 0, false, 0);
                }
                self.act(Action::AwaitReady(index, now_ns));
            }
            Action::AwaitReady(index, since_ns) => {
                let member = &self.world.members[index];
                if member.here(now_ns) && member.progress() == Progress::CaughtUp
                    || now_ns > since_ns + HAND_OVER_NS
                {
                    self.serving[index] = true;
                    self.note(Kind::Join, 1 << index, since_ns..now_ns);
                } else {
                    self.schedule(now_ns + PROBE_NS, action);
                }
            }
            Action::Drain(index) => {
                self.serving[index] = false;
                let mut open = self.world.parked.open.values();
                let is_running = open.any(|passage| {
                    let response = passage.call.response;
                    passage.member == index && passage.answer.is_none()
                        || response.is_some_and(|response| response.member == Some(index))
                });
                if is_running {
                    return self.schedule(now_ns + PROBE_NS, action);
                }
                self.world.members[index].hand_over(now_ns);
                self.world.wake(index, now_ns);
                self.schedule(now_ns + PROBE_NS, Action::Leave(index, now_ns));
            }
            Action::Leave(index, since_ns) => {
                let member = &self.world.members[index];
                let has_left = member.node.has_handed_over() && member.grants.has_left();
                if !has_left && now_ns < since_ns + HAND_OVER_NS {
                    return self.schedule(now_ns + PROBE_NS, action);
                }
                self.world.apply(Fault::Leave { member: index });
                self.note(Kind::Leave, 1 << index, since_ns..now_ns);
            }
        }
    }

    /// `member`, or the next one that gets requests.
    fn route(&self, member: usize) -> Option<usize> {
        let count = self.serving.len();
        let mut members = (member..member + count).map(|index| index % count);
        members.find(|at| self.serving[*at] && self.world.members[*at].here(self.world.now_ns))
    }

    fn call(&mut self, member: usize, mut call: Call) {
        let Some(member) = self.route(member) else {
            return;
        };
        if let Some(response) = &mut call.response {
            response.member = match response.hold {
                Hold::Report => response.member.and_then(|other| self.route(other)),
                _ => Some(member),
            };
        }
        self.world.call(member, call);
    }

    fn inflict(&mut self, fault: Fault) {
        let now_ns = self.world.now_ns;
        let during = now_ns..now_ns + fault.lasts_ns();
        self.world.apply(fault);
        match fault {
            Fault::Join { member } => self.act(Action::AwaitReady(member, now_ns)),
            Fault::Restart { member, .. } => {
                self.serving[member] = false;
                self.note(Kind::Crash, 1 << member, now_ns..now_ns);
                self.schedule(during.end, Action::Start(member));
            }
            Fault::LeaderChange { member } => self.note(Kind::LeaderChange, 1 << member, during),
            Fault::Partition { side } => self.note(Kind::Partition, side, now_ns..u64::MAX),
            Fault::Heal => (self.incidents.iter_mut())
                .filter(|incident| incident.kind == Kind::Partition)
                .for_each(|cut| cut.during.end = cut.during.end.min(now_ns)),
            _ => self.note(Kind::Stall, 1 << fault.members()[0], during),
        }
    }

    /// `returned`: once all requests have ended, no member is left with an ask or a grant.
    fn finish(&mut self) -> Result<(), Violation> {
        let end_ns = self.world.now_ns;
        let config = &self.world.config;
        let has_reports = (self.world.parked.done.iter().flatten())
            .chain(self.world.parked.open.values())
            .any(|passage| {
                passage
                    .call
                    .response
                    .is_some_and(|r| r.hold == Hold::Report)
            });
        let slow_ns =
            u64::from(config.calm.loss_ppm > 0 || !self.incidents.is_empty()) * NOTICED_NS;
        let last_ns = end_ns + 3 * SECOND + slow_ns + u64::from(has_reports) * REPORT_NS;
        loop {
            self.run_until(self.world.now_ns + SCRAPE_NS);
            self.world.violation.clone().map_or(Ok(()), Err)?;
            let mut members = self.world.members.iter().filter(|member| !member.gone);
            let busy = members
                .find(|member| !member.grants.is_idle())
                .map(|m| m.index);
            let open = self.world.parked.open.values().next();
            let Some(member) = busy.or(open.map(|passage| passage.member)) else {
                return Ok(());
            };
            if self.world.now_ns > last_ns {
                return Err(Violation {
                    checker: "returned",
                    at_ns: self.world.now_ns,
                    member,
                    detail: format!("{:?}", self.world.members[member].grants),
                });
            }
        }
    }
}

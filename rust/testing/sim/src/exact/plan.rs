//! Generates a cluster, its requests and its operations from a seed.

use std::fmt;

use gabion_admit::exact::Hold;
use gabion_rule::{RuleIdx, Sliding};

use crate::config::{Fault, MS, SECOND, SimRule, WorldConfig};
use crate::network::{CALM, NetworkFault};
use crate::rng::Rng;
use crate::swarm::{bucket, fixed, sliding};
use crate::world::parked::{Call, Response};

/// When requests arrive. Members have met by then, and every window ends at least once.
const TRAFFIC_NS: (u64, u64) = (2_500 * MS, 6_500 * MS);

#[derive(Clone, Debug)]
pub(super) enum Action {
    Call(usize, Call),
    Fault(Fault),
    /// Starts a member that crashed.
    Start(usize),
    /// Sends requests to a member that started at this time, once it is ready.
    AwaitReady(usize, u64),
    /// Lets a member finish its requests, and starts its hand-over.
    Drain(usize),
    /// Stops a member once the hand-over that began at this time is complete.
    Leave(usize, u64),
}

pub(super) struct Plan {
    pub(super) config: WorldConfig,
    /// A member that has the rules but does not ask.
    pub(super) abstainer: Option<usize>,
    /// How the first rule holds its grants.
    hold: Hold,
    loses_reports: bool,
    /// The usual cost of a request, by rule.
    costs: Vec<u32>,
    pub(super) actions: Vec<(u64, Action)>,
}

fn rule(rng: &mut Rng) -> SimRule {
    let limit = rng.pick(&[1, 2, 5, 5, 10, 30, 100, 1_000, 100_000]);
    let window_ns = rng.pick(&[1, 1, 2, 3]) * SECOND;
    let rule = match rng.below(7) {
        0 | 1 => fixed(limit, window_ns),
        2 => sliding(limit, 2 * window_ns, SECOND, Sliding::Live),
        3 => sliding(limit, window_ns, SECOND, Sliding::Strict),
        4 => sliding(limit, window_ns, window_ns, Sliding::Weighted),
        _ => bucket(limit.into(), rng.pick(&[1, 2, 10, 3_600]) * SECOND, limit),
    };
    rule.exact()
}

fn network(rng: &mut Rng) -> NetworkFault {
    let delay_max_ns = rng.pick(&[300_000, 300_000, 2 * MS, 10 * MS, 40 * MS]);
    let is_lossy = rng.below(3) == 0;
    NetworkFault {
        delay_min_ns: delay_max_ns / rng.pick(&[1, 2, 6]),
        delay_max_ns,
        loss_ppm: u32::from(is_lossy) * rng.pick(&[10_000, 30_000, 100_000]),
        duplicate_ppm: rng.pick(&[0, 0, 100_000]),
        late_ppm: rng.pick(&[0, 0, 50_000]),
        late_max_ns: 5 * MS,
        ..CALM
    }
}

impl Plan {
    pub(super) fn new(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed).fork(0xe8ac);
        let rules = Vec::from_iter((0..rng.pick(&[1, 2])).map(|_| rule(rng)));
        let cost = |rule: &SimRule| (rule.plan().limit() / rng.pick(&[4, 15, 40])).max(1);
        let costs = rules.iter().map(cost).collect();
        let mut config = WorldConfig::calm(seed, rng.pick(&[2, 3, 3, 4, 4, 5, 8]), rules);
        (config.calm, config.table_bytes) = (network(rng), 1 << 17);
        config.authenticated = rng.below(8) == 0;
        let mut plan = Plan {
            abstainer: (rng.below(16) == 0).then_some(0),
            hold: rng.pick(&[Hold::Decision, Hold::Response, Hold::Decision, Hold::Report]),
            loses_reports: rng.below(8) == 0,
            costs,
            actions: Vec::new(),
            config,
        };
        let mut free: Vec<usize> = (1..plan.config.members).collect();
        rng.shuffle(&mut free);
        free.truncate(rng.pick(&[0, 1, 1, 1, 2, 3]));
        let mut moments = Vec::from_iter(free.into_iter().map(|at| plan.operate(at, rng)));
        for _ in 0..rng.between(2, 4) {
            let window_end_ns = rng.between(3, 6) * SECOND;
            let any_ns = rng.between(TRAFFIC_NS.0, TRAFFIC_NS.1);
            moments.push(rng.pick(&[window_end_ns, any_ns]));
        }
        moments.into_iter().for_each(|at_ns| plan.burst(at_ns, rng));
        let (mut at_ns, mean_ns) = (TRAFFIC_NS.0, rng.pick(&[20, 50, 200]) * MS);
        while at_ns < TRAFFIC_NS.1 {
            plan.call(at_ns, rng.pick(&[0, 0, 1, 2, 3]), rng);
            at_ns += rng.exponential(mean_ns);
        }
        plan
    }

    /// Adds an operation on a member, or a fault. Returns a time at which keys move.
    fn operate(&mut self, member: usize, rng: &mut Rng) -> u64 {
        let at_ns = rng.between(TRAFFIC_NS.0, TRAFFIC_NS.1 - SECOND);
        let for_ns = rng.pick(&[30, 200, 700, 1_500, 4_000]) * MS;
        let fault = match rng.below(11) {
            0 | 1 => {
                self.config.later.push(member);
                Fault::Join { member }
            }
            2 | 3 => {
                self.actions.push((at_ns, Action::Drain(member)));
                return at_ns;
            }
            4..=6 => Fault::Restart {
                member,
                down_ns: for_ns,
                moves: rng.below(2) == 0,
                wall_error_ns: 0,
            },
            7 => Fault::LeaderChange { member },
            8 => Fault::DriverStops { member, for_ns },
            9 => Fault::Sleep {
                member,
                for_ns,
                clock_stops: false,
            },
            _ => {
                let heal = Action::Fault(Fault::Heal);
                self.actions.push((at_ns + for_ns, heal));
                Fault::Partition { side: 1 << member }
            }
        };
        self.actions.push((at_ns, Action::Fault(fault)));
        at_ns + rng.pick(&[0, 0, 300 * MS, for_ns.min(1_500 * MS)])
    }

    /// Adds requests for one key around a moment.
    fn burst(&mut self, at_ns: u64, rng: &mut Rng) {
        let delay_ns = self.config.calm.delay_max_ns;
        let length_ns = rng.pick(&[MS / 10, 2 * delay_ns, 10 * delay_ns, 100 * MS]);
        let from_ns = at_ns - rng.below(length_ns + 2 * delay_ns);
        let key = rng.pick(&[0, 0, 1]);
        for _ in 0..rng.pick(&[8, 30, 64]) {
            self.call(from_ns.max(TRAFFIC_NS.0) + rng.below(length_ns), key, rng);
        }
    }

    fn call(&mut self, at_ns: u64, key: u32, rng: &mut Rng) {
        let (members, mut charges) = (self.config.members, Vec::new());
        let rules: &[RuleIdx] = match self.costs.len() {
            1 => &[0],
            _ => rng.pick(&[&[0, 1][..], &[0, 1], &[0], &[1]]),
        };
        for &rule in rules {
            let (cost, other_key) = (self.costs[usize::from(rule)], rng.pick(&[0, 0, 1, 2]));
            charges.push(match rule {
                // A report does not say which request it is for, so all must cost the same.
                0 if self.hold == Hold::Report => (rule, key, cost),
                0 => (rule, key, cost * rng.pick(&[1, 1, 1, 1, 2, 3])),
                _ => (rule, other_key, cost),
            });
        }
        let is_reported = !self.loses_reports || rng.below(10) > 0;
        let response = Response {
            after_ns: rng.pick(&[MS / 10, 2 * MS, 20 * MS, 300 * MS]),
            is_charged: rng.below(4) > 0,
            hold: self.hold,
            member: is_reported.then_some(rng.index(members)),
        };
        let response = (self.hold != Hold::Decision && rules[0] == 0).then_some(response);
        let call = Action::Call(rng.index(members), Call { charges, response });
        self.actions.push((at_ns, call));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (config, hold, abstainer) = (&self.config, self.hold, self.abstainer);
        let members = config.members;
        writeln!(f, "{members} members, {hold:?}, abstainer {abstainer:?}")?;
        write!(f, "{:?}", config.calm)?;
        for (rule, cost) in config.rules.iter().zip(&self.costs) {
            write!(f, "\n{:?}, cost {cost}", rule.algorithm)?;
        }
        let actions = self.actions.iter();
        let mut operations = actions.filter(|(_, action)| !matches!(action, Action::Call(..)));
        operations.try_for_each(|(at_ns, action)| write!(f, "\n{} ms: {action:?}", at_ns / MS))
    }
}

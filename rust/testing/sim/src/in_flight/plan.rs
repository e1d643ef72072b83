//! Generates a cluster, its requests and its operations from a seed.

use std::fmt;

use crate::config::{Fault, MS, SECOND, WorldConfig};
use crate::network::{CALM, NetworkFault};
use crate::rng::Rng;
use crate::swarm::fixed;

pub(super) const USERS: u32 = 6;
/// When requests arrive. Members have met by then.
const TRAFFIC_NS: (u64, u64) = (2_500 * MS, 5_500 * MS);
/// No window ends during a run.
const WINDOW_NS: u64 = 366 * 86_400 * SECOND;

/// One request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    pub(super) number: u32,
    pub(super) user: u32,
    pub(super) member: usize,
    /// `None` if the caller reports none, so that the estimate is due.
    pub(super) cost: Option<u64>,
    pub(super) expiry_ns: u64,
    /// How long after its admission it is released, and where. Some callers do that twice.
    pub(super) releases: [Option<(u64, usize)>; 2],
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Visit(Visit),
    Release(u32, usize),
    Fault(Fault),
    Crash(usize),
    /// A crash after which the member stays down, until a [`Action::Start`].
    Kill(usize),
    /// The steps of a graceful restart, in order.
    Stop(usize),
    HandOverCounts(usize),
    Exit(usize, u64),
    Start(usize),
}

pub(super) struct Plan {
    pub(super) config: WorldConfig,
    pub(super) actions: Vec<(u64, Action)>,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed).fork(0x1ea5e);
        let mut rules = vec![
            fixed(rng.pick(&[1, 3, 50]), WINDOW_NS),
            fixed(100_000, WINDOW_NS),
        ];
        if rng.below(3) == 0 {
            rules = rules.into_iter().map(|rule| rule.exact()).collect();
        }
        let members = rng.pick(&[1, 2, 2, 3, 3, 3, 5]);
        let mut config = WorldConfig::calm(seed, members, rules);
        let delay_max_ns = rng.pick(&[300_000, 2 * MS, 40 * MS]);
        config.table_bytes = 1 << 17;
        config.calm = NetworkFault {
            delay_min_ns: delay_max_ns / rng.pick(&[1, 6]),
            delay_max_ns,
            loss_ppm: rng.pick(&[0, 0, 30_000, 100_000]),
            duplicate_ppm: rng.pick(&[0, 100_000]),
            late_ppm: rng.pick(&[0, 50_000]),
            late_max_ns: 100 * MS,
            ..CALM
        };
        let mut plan = Plan {
            config,
            actions: Vec::new(),
        };
        let mut order = Vec::from_iter(0..members);
        rng.shuffle(&mut order);
        let together_ns = rng.between(TRAFFIC_NS.0, TRAFFIC_NS.1);
        let (operated, spared) = order.split_at(rng.pick(&[1, 2, 3, 5]).min(members));
        for &member in operated {
            let own_ns = rng.between(TRAFFIC_NS.0, TRAFFIC_NS.1 + SECOND);
            plan.operate(member, rng.pick(&[own_ns, own_ns, together_ns]), rng);
        }
        for number in 1..=40 {
            plan.visit(number, rng);
        }
        let rng = &mut Rng::new(seed).fork(0xfa12);
        match (rng.below(4), spared.first()) {
            (0, _) if members > 2 => plan.fail_link(rng),
            (1, Some(&victim)) => plan.crash_before_stop(victim, rng),
            _ => {}
        }
        plan
    }

    /// Cuts one link, in one direction or both. Only the end of a partition mends it.
    fn fail_link(&mut self, rng: &mut Rng) {
        let members = self.config.members;
        let from = rng.index(members);
        let to = (from + 1 + rng.index(members - 1)) % members;
        let apart = Fault::Apart {
            one: from,
            other: to,
        };
        let fault = rng.pick(&[apart, Fault::OneWay { from, to }]);
        let at_ns = rng.between(0, TRAFFIC_NS.1);
        self.actions.push((at_ns, Action::Fault(fault)));
    }

    /// Kills a member so shortly before the first stop that its links are still up.
    fn crash_before_stop(&mut self, victim: usize, rng: &mut Rng) {
        let actions = self.actions.iter();
        let stops = actions.filter(|(_, action)| matches!(action, Action::Stop(_)));
        let Some(stop_ns) = stops.map(|(at_ns, _)| *at_ns).min() else {
            return;
        };
        let crash_ns = stop_ns - rng.pick(&[100, 1_000, 2_000]) * MS;
        let start_ns = stop_ns + rng.pick(&[2, 15]) * SECOND;
        self.actions.push((crash_ns, Action::Kill(victim)));
        self.actions.push((start_ns, Action::Start(victim)));
    }

    fn operate(&mut self, member: usize, at_ns: u64, rng: &mut Rng) {
        let for_ns = rng.pick(&[200, 1_000, 4_000]) * MS;
        let action = match rng.below(10) {
            0..=4 => Action::Stop(member),
            5 => Action::Crash(member),
            6 | 7 => Action::Fault(Fault::LeaderChange { member }),
            8 => Action::Fault(Fault::Sleep {
                member,
                for_ns,
                clock_stops: false,
            }),
            _ => {
                self.actions
                    .push((at_ns + for_ns, Action::Fault(Fault::Heal)));
                Action::Fault(Fault::Partition { side: 1 << member })
            }
        };
        self.actions.push((at_ns, action));
    }

    fn visit(&mut self, number: u32, rng: &mut Rng) {
        let members = self.config.members;
        let longest_ns = rng.pick(&[50, 1_000, 4_000]) * MS;
        let lasts_ns = rng.between(0, longest_ns);
        let again = (
            lasts_ns + rng.pick(&[0, 30, 1_000]) * MS,
            rng.index(members),
        );
        let visit = Visit {
            number,
            user: rng.below(USERS.into()).try_into().unwrap_or(0),
            member: rng.index(members),
            cost: (rng.below(5) > 0).then_some(rng.between(1, 1_000)),
            expiry_ns: rng.pick(&[1, 20]) * SECOND,
            releases: [
                Some((lasts_ns, rng.index(members))),
                (rng.below(6) == 0).then_some(again),
            ],
        };
        let at_ns = rng.between(TRAFFIC_NS.0, TRAFFIC_NS.1);
        self.actions.push((at_ns, Action::Visit(visit)));
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} members, {:?}", self.config.members, self.config.calm)?;
        let actions = self.actions.iter();
        let mut operations = actions.filter(|(_, action)| !matches!(action, Action::Visit(_)));
        operations.try_for_each(|(at_ns, action)| write!(f, "\n{} ms: {action:?}", at_ns / MS))
    }
}

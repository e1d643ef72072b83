//! Generates a cluster, its clients and one operation from a seed.

use gabion_node::Fanout;
use gabion_oracle::Summary;
use gabion_rule::{Algorithm, RuleIdx, Sliding};

use super::Trial;
use crate::clock::ClockFault;
use crate::config::{MS, SECOND, SimRule, WorldConfig};
use crate::rng::{Rng, Zipf};
use crate::swarm::{bucket, fixed, sliding};

const REQUESTS_PER_STREAM: u64 = 250;
const HOUR: u64 = 3_600 * SECOND;
const DAY: u64 = 24 * HOUR;

/// How clients are spread over members.
#[derive(Clone, Copy, Debug)]
enum Routing {
    Random,
    /// Each client stays with one member for this long.
    Moving(u64),
    /// Each arrival is one request to every member at once.
    Volley,
}

/// Requests that are each checked against all of `rules`.
#[derive(Clone, Debug)]
struct Stream {
    rules: Vec<RuleIdx>,
    keys: u32,
    most_hits: u64,
    routing: Routing,
    from_ns: u64,
    for_ns: u64,
}

#[derive(Clone, Debug)]
enum Operation {
    None,
    Rollout,
    ChangeRule(usize, SimRule),
    WrongClock { member: usize, error_ns: i64 },
    Partition { side: u64, for_ns: u64 },
}

enum Event {
    Request(usize, Vec<(RuleIdx, u32, u32)>),
    Operate,
}

/// A seeded differential test.
#[derive(Clone, Debug)]
pub struct Workload {
    seed: u64,
    members: usize,
    delay_ns: u64,
    fanout: Fanout,
    rules: Vec<SimRule>,
    streams: Vec<Stream>,
    operation: Operation,
    operation_at_ns: u64,
}

impl Workload {
    /// The workload of `seed`.
    pub fn new(seed: u64) -> Workload {
        let rng = &mut Rng::new(seed).fork(93);
        let members = rng.pick(&[2, 2, 3, 3, 3, 4, 5, 8]);
        let rules: Vec<_> = (0..rng.between(1, 4)).map(|_| rule(rng)).collect();
        let length_ns = rng.between(4, 16) * SECOND;
        let forwards = members > 3 && rng.chance(400_000);
        Workload {
            seed,
            members,
            delay_ns: rng.pick(&[0, MS / 4, 2 * MS, 10 * MS, 40 * MS]),
            fanout: if forwards {
                Fanout::Members(rng.pick(&[2, 3]))
            } else {
                Fanout::Auto
            },
            streams: (0..rng.between(1, 3))
                .map(|_| stream(rng, rules.len(), length_ns))
                .collect(),
            operation: operation(rng, members, &rules),
            operation_at_ns: rng.between(length_ns / 8, length_ns / 2),
            rules,
        }
    }

    /// Runs it and compares the answers with the oracle.
    pub fn run(&self) -> Summary {
        let rng = &mut Rng::new(self.seed).fork(92);
        let mut trial = Trial::new(self.config(rng));
        let mut events = vec![(self.operation_at_ns, Event::Operate)];
        for stream in &self.streams {
            stream.generate(rng, self.members, &mut events);
        }
        events.sort_by_key(|(at_ns, _)| *at_ns);
        let start_ns = trial.world().now_ns();
        for (at_ns, event) in events {
            trial.run_for(start_ns + at_ns - trial.world().now_ns());
            match event {
                Event::Request(member, charges) => _ = trial.request(member, &charges),
                Event::Operate => self.operation.start(&mut trial),
            }
        }
        trial.finish()
    }

    fn config(&self, rng: &mut Rng) -> WorldConfig {
        let mut config = WorldConfig::calm(self.seed, self.members, self.rules.clone());
        config.calm.delay_min_ns = self.delay_ns * 3 / 4;
        config.calm.delay_max_ns = self.delay_ns;
        config.node.fanout = self.fanout;
        config.draw_deferral();
        if rng.chance(500_000) {
            let under_ntp = |_| ClockFault {
                wall_error_ns: rng.signed(5_000_000),
                drift_ppm: rng.pick(&[-50, 0, 50]),
            };
            config.clocks = (0..self.members).map(under_ntp).collect();
        }
        config
    }
}

impl Operation {
    fn start(&self, trial: &mut Trial) {
        match *self {
            Operation::None => {}
            Operation::Rollout => trial.roll_out(),
            Operation::ChangeRule(index, ref rule) => trial.change_rule(index, rule.clone()),
            Operation::WrongClock { member, error_ns } => trial.replace(member, error_ns),
            Operation::Partition { side, for_ns } => trial.partition(side, for_ns),
        }
    }
}

impl Stream {
    fn generate(&self, rng: &mut Rng, members: usize, events: &mut Vec<(u64, Event)>) {
        let keys = Zipf::new(self.keys);
        let copies = if matches!(self.routing, Routing::Volley) {
            members
        } else {
            1
        };
        for _ in 0..REQUESTS_PER_STREAM / copies as u64 {
            let at_ns = self.from_ns + rng.below(self.for_ns);
            let key = keys.draw(rng);
            let hits = u32::try_from(rng.between(1, self.most_hits)).unwrap_or(1);
            let first = match self.routing {
                Routing::Moving(stay_ns) => {
                    usize::try_from(at_ns / stay_ns + u64::from(key)).unwrap_or(0)
                }
                Routing::Random | Routing::Volley => rng.index(members),
            };
            for member in first..first + copies {
                // Later rules have coarser keys, as a tenant groups users.
                let charges = self.rules.iter().map(|&rule| (rule, key >> rule, hits));
                events.push((at_ns, Event::Request(member % members, charges.collect())));
            }
        }
    }
}

fn rule(rng: &mut Rng) -> SimRule {
    let limit = rng.pick(&[1, 5, 10, 20, 50, 100, 1_000]);
    let (window_ns, bucket_ns) =
        rng.pick(&[(2 * SECOND, SECOND), (5 * SECOND, SECOND), (HOUR, HOUR / 6)]);
    match rng.below(8) {
        0 | 1 => fixed(limit, rng.pick(&[SECOND, 5 * SECOND, HOUR, 30 * DAY])),
        2 => sliding(limit, window_ns, bucket_ns, Sliding::Live),
        3 => sliding(limit, window_ns, bucket_ns, Sliding::Strict),
        4 => sliding(limit, window_ns, bucket_ns, Sliding::Weighted),
        _ => bucket(
            rng.pick(&[2, 10, 30, 100]),
            rng.pick(&[SECOND, SECOND, 60 * SECOND]),
            limit,
        ),
    }
}

/// The same rule with its limit, rate or burst halved, kept or doubled.
fn retuned(rng: &mut Rng, rule: &SimRule) -> SimRule {
    let limit = (rule.algorithm.limit() * rng.pick(&[1, 2, 4])).div_ceil(2);
    match rule.algorithm {
        Algorithm::Window {
            window_ns,
            bucket_ns,
            sliding: kind,
            ..
        } => sliding(limit, window_ns, bucket_ns, kind),
        Algorithm::TokenBucket { hits, per_ns, .. } => {
            bucket(hits * rng.pick(&[1, 2, 4]) / 2, per_ns, limit)
        }
    }
}

fn stream(rng: &mut Rng, rules: usize, length_ns: u64) -> Stream {
    let chosen = rng.between(1, (1 << rules) - 1);
    let for_ns = length_ns / rng.pick(&[1, 1, 1, 4, 50]);
    let moving = Routing::Moving(rng.between(200 * MS, 3 * SECOND));
    Stream {
        rules: (0..)
            .take(rules)
            .filter(|rule| chosen >> rule & 1 == 1)
            .collect(),
        keys: rng.pick(&[1, 1, 5, 50, 2_000]),
        most_hits: rng.pick(&[1, 1, 1, 5]),
        routing: rng.pick(&[Routing::Random, moving, Routing::Volley]),
        from_ns: rng.between(0, length_ns - for_ns),
        for_ns,
    }
}

fn operation(rng: &mut Rng, members: usize, rules: &[SimRule]) -> Operation {
    match rng.below(6) {
        0 => Operation::Rollout,
        1 => {
            let index = rng.index(rules.len());
            Operation::ChangeRule(index, retuned(rng, &rules[index]))
        }
        2 => Operation::WrongClock {
            member: rng.index(members),
            error_ns: rng.pick(&[2 * SECOND, 30 * SECOND, HOUR, 365 * DAY]) as i64
                * rng.pick(&[-1, 1]),
        },
        3 => Operation::Partition {
            side: rng.between(1, (1 << members) - 2),
            for_ns: rng.between(200 * MS, 6 * SECOND),
        },
        _ => Operation::None,
    }
}

//! Queues across a simulated cluster. The oracle is a log of when each request ran.

mod rates;
mod slots;

use gabion_rule::Holds;
use gabion_rule::queue::Queue;
use gabion_sim::config::{MS, SECOND, SimRule, WorldConfig};
use gabion_sim::network::{CALM, NetworkFault};
use gabion_sim::rng::Rng;
use gabion_sim::slots::Holders;
use gabion_sim::swarm::fixed;

const MEMBERS: usize = 8;
const STEP_NS: u64 = MS / 4;

#[derive(Debug)]
struct Request {
    ticket: u64,
    member: usize,
    keys: Vec<u32>,
    tenant: u32,
    /// Its hits, or the cost of its reservation.
    hits: u64,
    work_ns: u64,
    arrived_ns: u64,
    /// When it was decided, and whether it was admitted.
    decided: Option<(u64, bool)>,
    has_ended: bool,
}

struct Site {
    cluster: Holders,
    requests: Vec<Request>,
    /// All before this one have ended.
    first_open: usize,
}

fn queue(size: u32, timeout_ns: u64) -> Option<Queue> {
    Some(Queue {
        is_implied: false,
        size,
        timeout_ns,
    })
}

impl Site {
    /// Members half a millisecond apart, and a rule for each limit and queue.
    fn new(seed: u64, is_exact: bool, loss_ppm: u32, rules: &[(u32, Option<Queue>)]) -> Site {
        let rule = |(limit, _): &(u32, _)| match is_exact {
            true => fixed(*limit, 3_600 * SECOND).exact(),
            false => fixed(*limit, 3_600 * SECOND),
        };
        let rules = rules.iter().map(|own| (rule(own), Holds::Slot, own.1));
        Site::with(seed, &Vec::from_iter(rules), |config| {
            config.calm.loss_ppm = loss_ppm
        })
    }

    fn with(
        seed: u64,
        rules: &[(SimRule, Holds, Option<Queue>)],
        change: impl FnOnce(&mut WorldConfig),
    ) -> Site {
        let limits = rules.iter().map(|rule| rule.0.clone());
        let mut config = WorldConfig::calm(seed, MEMBERS, limits.collect());
        config.calm = NetworkFault {
            delay_min_ns: MS / 2,
            delay_max_ns: MS / 2,
            ..CALM
        };
        change(&mut config);
        let mut cluster = Holders::new(config).unwrap();
        let (holds, queues): (Vec<_>, Vec<_>) = rules.iter().map(|rule| (rule.1, rule.2)).unzip();
        cluster.set_rules(&holds, &queues);
        cluster.run_for(4 * SECOND);
        Site {
            cluster,
            requests: Vec::new(),
            first_open: 0,
        }
    }

    fn now_ns(&self) -> u64 {
        self.cluster.world.now_ns()
    }

    fn send(&mut self, member: usize, keys: &[u32], work_ns: u64) -> usize {
        self.send_as(0, 1, member, keys, work_ns)
    }

    fn send_as(
        &mut self,
        tenant: u32,
        hits: u64,
        member: usize,
        keys: &[u32],
        work_ns: u64,
    ) -> usize {
        let request = Request {
            ticket: self.cluster.enter_all(member, keys, tenant, hits),
            tenant,
            hits,
            member,
            keys: keys.to_vec(),
            work_ns,
            arrived_ns: self.now_ns(),
            decided: None,
            has_ended: false,
        };
        self.requests.push(request);
        self.requests.len() - 1
    }

    fn end(&mut self, at: usize) {
        let request = &mut self.requests[at];
        request.has_ended = true;
        self.cluster.settle(request.ticket, request.hits);
    }

    fn step(&mut self) {
        self.cluster.run_for(STEP_NS);
        assert_eq!(self.cluster.world.violation(), None);
        let now_ns = self.now_ns();
        let open = self.requests[self.first_open..].iter();
        self.first_open += open.take_while(|own| own.has_ended).count();
        for at in self.first_open..self.requests.len() {
            let request = &mut self.requests[at];
            if request.has_ended {
                continue;
            }
            let answer = self.cluster.is_admitted(request.ticket);
            request.decided = request.decided.or(answer.map(|answer| (now_ns, answer)));
            let is_done = |(at_ns, ran): (u64, bool)| !ran || now_ns >= at_ns + request.work_ns;
            if request.decided.is_some_and(is_done) {
                self.end(at);
            }
        }
    }

    fn run_for(&mut self, for_ns: u64) {
        (0..for_ns / STEP_NS).for_each(|_| self.step());
    }

    fn finish(&mut self) {
        let until_ns = self.now_ns() + 120 * SECOND;
        while let Some(request) = self.requests.iter().find(|own| !own.has_ended) {
            assert!(self.now_ns() < until_ns, "stranded: {request:?}");
            self.step();
        }
    }

    /// The admitted requests, each with its start.
    fn served(&self) -> impl Iterator<Item = (u64, &Request)> {
        let start = |own: &Request| own.decided.filter(|(_, ran)| *ran).map(|(ns, _)| ns);
        (self.requests.iter()).filter_map(move |own| Some((start(own)?, own)))
    }

    /// The most requests that ran at once under one key of a rule.
    fn most_running(&self, rule: usize) -> usize {
        let running_with = |(at_ns, request): (u64, &Request)| {
            let others = self
                .served()
                .filter(|own| own.1.keys[rule] == request.keys[rule]);
            (others.filter(|(ns, own)| (*ns..ns + own.work_ns).contains(&at_ns))).count()
        };
        self.served().map(running_with).max().unwrap_or(0)
    }

    /// The share of the time until the last start in which `limit` slots were in use.
    fn utilisation(&self, limit: u64) -> f64 {
        let from_ns = self.requests[0].arrived_ns;
        let to_ns = self.served().map(|(at_ns, _)| at_ns).max().unwrap();
        let busy = self.served().map(|(ns, own)| own.work_ns.min(to_ns - ns));
        busy.sum::<u64>() as f64 / (limit * (to_ns - from_ns)) as f64
    }

    fn is_in_order_at_each_member(&self) -> bool {
        (0..MEMBERS).all(|member| {
            let own = self.served().filter(|(_, own)| own.member == member);
            own.map(|(at_ns, _)| at_ns).is_sorted()
        })
    }
}

fn any_member(rng: &mut Rng) -> usize {
    (rng.next_u64() % MEMBERS as u64).try_into().unwrap()
}

//! Queues across a simulated cluster. The oracle is a log of when each request ran.

use gabion_rule::internal::queue::Queue;
use gabion_sim::config::{Fault, WorldConfig, MS, SECOND};
use gabion_sim::network::{NetworkFault, CALM};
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
    work_ns: u64,
    arrived_ns: u64,
    /// When it was decided, and whether it was admitted.
    decided: Option<(u64, bool)>,
    has_ended: bool,
}

struct Site {
    cluster: Holders,
    requests: Vec<Request>,
}

fn queue(size: u32, timeout_ns: u64) -> Option<Queue> {
    Some(Queue { size, timeout_ns })
}

impl Site {
    /// Members half a millisecond apart, and a rule for each limit and queue.
    fn new(seed: u64, is_exact: bool, loss_ppm: u32, rules: &[(u32, Option<Queue>)]) -> Site {
        let rule = |(limit, _): &(u32, _)| match is_exact {
            true => fixed(*limit, 3_600 * SECOND).exact(),
            false => fixed(*limit, 3_600 * SECOND),
        };
        let mut config = WorldConfig::calm(seed, MEMBERS, rules.iter().map(rule).collect());
        config.calm = NetworkFault {
            delay_min_ns: MS / 2,
            delay_max_ns: MS / 2,
            loss_ppm,
            ..CALM
        };
        let mut cluster = Holders::new(config).unwrap();
        cluster.set_queues(&Vec::from_iter(rules.iter().map(|rule| rule.1)));
        cluster.run_for(4 * SECOND);
        Site {
            cluster,
            requests: Vec::new(),
        }
    }

    fn now_ns(&self) -> u64 {
        self.cluster.world.now_ns()
    }

    fn send(&mut self, member: usize, keys: &[u32], work_ns: u64) -> usize {
        let request = Request {
            ticket: self.cluster.enter_all(member, keys),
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
        self.requests[at].has_ended = true;
        self.cluster.leave(self.requests[at].ticket);
    }

    fn step(&mut self) {
        self.cluster.run_for(STEP_NS);
        assert_eq!(self.cluster.world.violation(), None);
        let now_ns = self.now_ns();
        for at in 0..self.requests.len() {
            let request = &mut self.requests[at];
            let answer = self.cluster.is_admitted(request.ticket);
            request.decided = request.decided.or(answer.map(|answer| (now_ns, answer)));
            let is_done = |(at_ns, ran): (u64, bool)| !ran || now_ns >= at_ns + request.work_ns;
            if !request.has_ended && request.decided.is_some_and(is_done) {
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

// spec: que-1, que-2
#[test]
fn two_hundred_waiters_keep_four_exact_slots_in_use() {
    for seed in 0..3 {
        let loss_ppm = 20_000 * u32::from(seed == 2);
        let mut site = Site::new(seed, true, loss_ppm, &[(4, queue(200, 60 * SECOND))]);
        let mut rng = Rng::new(seed);
        for _ in 0..200 {
            site.send(any_member(&mut rng), &[1], 100 * MS);
        }
        site.finish();
        assert_eq!(site.served().count(), 200, "seed {seed}");
        assert_eq!(site.most_running(0), 4, "seed {seed}");
        assert!(site.is_in_order_at_each_member(), "seed {seed}");
        let utilisation = site.utilisation(4);
        assert!(utilisation > 0.9, "seed {seed}: {utilisation}");
    }
}

// spec: que-2, que-3
#[test]
fn a_member_with_few_waiters_is_not_starved_by_a_busy_one() {
    for is_exact in [false, true] {
        let mut site = Site::new(1, is_exact, 0, &[(2, queue(500, 60 * SECOND))]);
        let mut quiet = Vec::new();
        // The busy member has a new request whenever one of its own has ended.
        let mut clients = [0, 0, 0].map(|_| site.send(0, &[1], 20 * MS));
        for step in 0..8_000 {
            for client in &mut clients {
                if site.requests[*client].has_ended {
                    *client = site.send(0, &[1], 20 * MS);
                }
            }
            if step % 1_000 == 500 {
                quiet.push(site.send(1 + step / 1_000 % 7, &[1], 20 * MS));
            }
            site.step();
        }
        site.finish();
        assert_eq!(site.served().count(), site.requests.len());
        for request in quiet.into_iter().map(|at| &site.requests[at]) {
            let waited_ns = request.decided.unwrap().0 - request.arrived_ns;
            assert!(waited_ns < 70 * MS, "exact: {is_exact}, {waited_ns}");
        }
        assert!(site.most_running(0) <= 2 + usize::from(!is_exact));
    }
}

// spec: que-3
#[test]
fn a_freed_slot_wakes_one_waiter_and_not_one_at_each_member() {
    let mut site = Site::new(2, false, 0, &[(2, queue(10, 60 * SECOND))]);
    site.send(0, &[1], 300 * MS);
    site.send(0, &[1], 300 * MS);
    site.run_for(20 * MS);
    for member in (0..MEMBERS).cycle().take(40) {
        site.send(member, &[1], 50 * MS);
    }
    site.finish();
    assert_eq!((site.served().count(), site.most_running(0)), (42, 2));
    assert!(site.is_in_order_at_each_member());
}

// spec: que-4
#[test]
fn a_full_queue_refuses_the_latest_and_a_timeout_ends_the_rest() {
    for is_exact in [false, true] {
        let mut site = Site::new(3, is_exact, 0, &[(2, queue(3, 2 * SECOND))]);
        let all = [(); 9].map(|()| site.send(5, &[1], 10 * SECOND));
        let other_key = site.send(5, &[2], MS);
        site.finish();
        let fate = |at: usize| {
            let (at_ns, ran) = site.requests[at].decided.unwrap();
            (ran, (at_ns - site.requests[at].arrived_ns) / (100 * MS))
        };
        let (ran, timed_out, full) = ((true, 0), (false, 20), (false, 0));
        let expected = [
            ran, ran, timed_out, timed_out, timed_out, full, full, full, full,
        ];
        assert_eq!((all.map(fate), fate(other_key)), (expected, ran));
    }
}

// spec: que-4
#[test]
fn as_many_clients_as_slots_and_places_are_never_refused() {
    for seed in 0..6 {
        let mut site = Site::new(seed, seed % 2 == 0, 0, &[(3, queue(4, 60 * SECOND))]);
        let mut rng = Rng::new(seed);
        let mut clients = [(); 7].map(|()| site.send(2, &[1], MS));
        for _ in 0..2_000 {
            for client in &mut clients {
                if site.requests[*client].has_ended {
                    *client = site.send(2, &[1], MS + rng.next_u64() % (30 * MS));
                }
            }
            site.step();
        }
        site.finish();
        assert_eq!(site.served().count(), site.requests.len(), "seed {seed}");
        assert_eq!(site.most_running(0), 3, "seed {seed}");
    }
}

#[test]
fn a_client_that_leaves_frees_its_place() {
    let mut site = Site::new(4, true, 0, &[(1, queue(1, 60 * SECOND))]);
    site.send(1, &[1], SECOND);
    let leaver = site.send(1, &[1], MS);
    site.run_for(200 * MS);
    site.end(leaver);
    site.send(1, &[1], MS);
    site.finish();
    let ran = site.requests.iter().map(|own| own.decided.map(|d| d.1));
    assert_eq!(Vec::from_iter(ran), [Some(true), None, Some(true)]);
}

// spec: que-5
#[test]
fn a_waiter_leaves_its_other_rules_slots_to_others() {
    for (is_exact, of_all) in [(false, None), (true, None), (true, queue(50, 60 * SECOND))] {
        let mut site = Site::new(5, is_exact, 0, &[(1, queue(50, 60 * SECOND)), (2, of_all)]);
        site.send(0, &[1, 0], 500 * MS);
        site.run_for(20 * MS);
        (0..20).for_each(|at| _ = site.send(at % 2, &[1, 0], 500 * MS));
        site.run_for(200 * MS);
        let other_user = site.send(3, &[2, 0], 10 * MS);
        site.run_for(100 * MS);
        assert!(site.requests[other_user].has_ended);
        assert!(site.requests[other_user].decided.unwrap().1);
    }
}

// spec: que-5
#[test]
fn requests_that_need_two_queues_all_get_through() {
    for seed in 0..6 {
        let rules = [(2, queue(100, 60 * SECOND)), (3, queue(100, 60 * SECOND))];
        let mut site = Site::new(seed, true, 0, &rules);
        let mut rng = Rng::new(seed);
        for _ in 0..90 {
            let user = (rng.next_u64() % 3).try_into().unwrap();
            site.send(any_member(&mut rng), &[user, 0], 100 * MS);
        }
        site.finish();
        assert_eq!(site.served().count(), 90, "seed {seed}");
        assert_eq!([0, 1].map(|rule| site.most_running(rule)), [2, 3]);
        let utilisation = site.utilisation(3);
        assert!(utilisation > 0.7, "seed {seed}: {utilisation}");
    }
}

#[test]
fn waiters_outlast_the_crash_of_any_member() {
    for crashed in 0..MEMBERS {
        let mut site = Site::new(6, true, 0, &[(2, queue(50, 60 * SECOND))]);
        let lost = [(); 2].map(|()| site.send(crashed, &[1], 3_600 * SECOND));
        site.run_for(20 * MS);
        for at in 0..21 {
            site.send((crashed + 1 + at % 7) % MEMBERS, &[1], 50 * MS);
        }
        site.run_for(SECOND);
        assert_eq!(site.served().count(), 2);
        site.cluster.world.apply(Fault::Restart {
            member: crashed,
            down_ns: 600 * SECOND,
            moves: false,
            wall_error_ns: 0,
        });
        for at in lost {
            (site.requests[at].has_ended, site.requests[at].work_ns) = (true, SECOND);
        }
        site.finish();
        assert_eq!(site.served().count(), 23, "member {crashed}");
    }
}

// spec: que-6
#[test]
fn waiting_sends_nothing() {
    let datagrams = |waiters: usize| {
        let mut site = Site::new(7, true, 0, &[(1, queue(50, 60 * SECOND))]);
        (0..=waiters).for_each(|at| _ = site.send(at % MEMBERS, &[1], 60 * SECOND));
        site.run_for(2 * SECOND);
        let before = site.cluster.world.report().datagrams;
        site.cluster.run_for(10 * SECOND);
        site.cluster.world.report().datagrams - before
    };
    let (with, without) = (datagrams(100), datagrams(0));
    assert!(with <= without + without / 20, "{with} against {without}");
}

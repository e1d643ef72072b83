//! Requests that wait for quota.

use gabion_rule::Sliding;
use gabion_sim::clock::ClockFault;
use gabion_sim::config::Fault;
use gabion_sim::swarm::{bucket, sliding};

use super::*;

/// Ten a second, in each algorithm.
fn tens() -> [(&'static str, SimRule); 4] {
    [
        ("fixed", fixed(10, SECOND)),
        ("sliding", sliding(10, SECOND, SECOND / 10, Sliding::Live)),
        ("bucket of 1", bucket(10, SECOND, 1)),
        ("bucket of 10", bucket(10, SECOND, 10)),
    ]
}

fn sharing(seed: u64, rule: SimRule, size: u32, timeout_ns: u64) -> Site {
    let rule = (rule.exact(), Holds::Nothing, queue(size, timeout_ns));
    Site::with(seed, &[rule], |_| {})
}

/// What one tenant offers.
#[derive(Clone, Copy)]
struct Demand {
    per_second: u64,
    hits: u64,
    /// How many of the members it reaches.
    members: usize,
}

fn everywhere(per_second: u64) -> Demand {
    Demand {
        per_second,
        hits: 1,
        members: MEMBERS,
    }
}

impl Site {
    /// Offers the demand of each tenant, numbered from 1, at random times. Returns when it began.
    fn offer(&mut self, demands: &[Demand], seconds: u64) -> u64 {
        let from_ns = self.now_ns();
        let mut rng = Rng::new(from_ns);
        for _ in 0..seconds * SECOND / STEP_NS {
            for (demand, tenant) in demands.iter().zip(1..) {
                if rng.below(SECOND / STEP_NS) < demand.per_second {
                    self.send_as(tenant, demand.hits, rng.index(demand.members), &[1], 0);
                }
            }
            self.step();
        }
        from_ns
    }

    /// The hits of a tenant, or of all, that were admitted since then.
    fn hits_since(&self, tenant: Option<u32>, from_ns: u64) -> u64 {
        let since = self.served().filter(|(at_ns, _)| *at_ns >= from_ns);
        let own = since.filter(|(_, own)| tenant.is_none_or(|tenant| own.tenant == tenant));
        own.map(|(_, own)| own.hits).sum()
    }

    /// The most by which the hits in any span exceed this rate.
    fn largest_burst(&self, per_second: u64) -> f64 {
        let mut all = Vec::from_iter(self.served().map(|(at_ns, own)| (at_ns, own.hits)));
        all.sort_unstable();
        let (mut level, mut most, mut last_ns) = (0.0f64, 0.0f64, 0);
        for (at_ns, hits) in all {
            let drained = (at_ns - last_ns) as f64 * per_second as f64 / SECOND as f64;
            level = (level - drained).max(0.0) + hits as f64;
            most = most.max(level);
            last_ns = at_ns;
        }
        most
    }
}

// spec: que-10, que-12
#[test]
fn a_quiet_tenant_is_always_served_beside_a_noisy_one_that_uses_the_rest() {
    for (name, rule) in tens() {
        let mut site = sharing(1, rule, 20, 10 * SECOND);
        site.offer(&[everywhere(50)], 2);
        let from_ns = site.offer(&[everywhere(50), everywhere(1)], 12);
        let used = site.hits_since(None, from_ns);
        assert!((114..=121).contains(&used), "{name}: {used}");
        site.run_for(SECOND);
        for request in site.requests.iter().filter(|own| own.tenant == 2) {
            let (at_ns, ran) = request.decided.unwrap();
            assert!(
                ran && at_ns - request.arrived_ns <= SECOND,
                "{name}: {request:?}"
            );
        }
        // A fixed window admits its limit on both sides of its end.
        let most = match name {
            "fixed" => 20.0,
            "bucket of 1" => 1.01,
            _ => 11.0,
        };
        assert!(
            site.largest_burst(10) <= most,
            "{name}: {}",
            site.largest_burst(10)
        );
    }
}

// spec: que-12
#[test]
fn a_tenant_at_one_member_gets_as_much_as_one_at_all() {
    for (name, rule) in tens() {
        let mut site = sharing(2, rule, 20, 10 * SECOND);
        let alone = Demand {
            members: 1,
            ..everywhere(10)
        };
        site.offer(&[everywhere(50), alone], 3);
        let from_ns = site.offer(&[everywhere(50), alone], 8);
        let served = site.hits_since(Some(2), from_ns);
        assert!(served >= 36, "{name}: {served}");
    }
}

// spec: que-12
#[test]
fn turns_go_by_cost_also_for_reservations() {
    for holds in [Holds::Nothing, Holds::Reservation] {
        let rule = (
            bucket(1_000, SECOND, 200).exact(),
            holds,
            queue(20, 10 * SECOND),
        );
        let mut site = Site::with(3, &[rule], |_| {});
        let demands = [(30, 100), (100, 10)].map(|(per_second, hits)| Demand {
            hits,
            ..everywhere(per_second)
        });
        site.offer(&demands, 1);
        let from_ns = site.offer(&demands, 6);
        let served = [1, 2].map(|tenant| site.hits_since(Some(tenant), from_ns));
        assert!(
            served.iter().all(|hits| (2_700..=3_200).contains(hits)),
            "{holds:?}: {served:?}"
        );
        assert!(
            site.largest_burst(1_000) <= 201.0,
            "{}",
            site.largest_burst(1_000)
        );
    }
}

/// The hits of each tenant in 12 s, if all estimate 40. Each has a few clients, whose requests take
/// 20 ms. A client sends its next one `cycle_ns` after the last was decided.
fn shares_by_real_cost(rule: SimRule, costs: &[u64], clients: usize, cycle_ns: u64) -> Vec<u64> {
    let rule = (rule.exact(), Holds::Reservation, queue(20, 10 * SECOND));
    let mut site = Site::with(3, &[rule], |_| {});
    let from_ns = site.now_ns() + 2 * SECOND;
    let tenants = (1..).zip(costs);
    let all = tenants.clone().cycle().take(clients * costs.len());
    let mut clients = Vec::from_iter(all.map(|(tenant, cost)| (tenant, *cost, None)));
    let mut rng = Rng::new(1);
    while site.now_ns() < from_ns + 12 * SECOND {
        for (tenant, cost, last) in &mut clients {
            let decided = last.map_or(Some((0, true)), |at: usize| site.requests[at].decided);
            if decided.is_some_and(|(at_ns, _)| site.now_ns() >= at_ns + cycle_ns) {
                let at = site.send_as(*tenant, 40, any_member(&mut rng), &[1], 20 * MS);
                site.requests[at].hits = *cost;
                *last = Some(at);
            }
        }
        site.step();
    }
    Vec::from_iter(tenants.map(|(tenant, _)| site.hits_since(Some(tenant), from_ns)))
}

// spec: que-12
#[test]
fn reservations_share_a_rate_by_their_real_costs() {
    let served = shares_by_real_cost(bucket(1_000, SECOND, 600), &[10, 40, 120], 4, 20 * MS);
    assert!(
        served.iter().all(|hits| (3_600..=4_400).contains(hits)),
        "{served:?}"
    );
}

// spec: que-16
#[test]
fn a_low_estimate_gains_little_while_the_other_tenant_is_between_requests() {
    for (clients, cycle_ns) in [(1, 50 * MS), (2, 100 * MS), (2, 130 * MS), (4, 250 * MS)] {
        let served = shares_by_real_cost(bucket(1_000, SECOND, 600), &[40, 280], clients, cycle_ns);
        // Equal numbers of requests would leave the first an eighth.
        let is_fair = 2 * served[0] >= served[1] && served[0] + served[1] >= 11_000;
        assert!(is_fair, "{clients} clients, {cycle_ns} ns: {served:?}");
    }
    let alone = shares_by_real_cost(bucket(1_000, SECOND, 600), &[280], 2, 100 * MS);
    assert!(alone[0] >= 11_400, "{alone:?}");
}

// spec: que-16
#[test]
fn a_debt_leaves_no_part_of_a_window_unused() {
    let served = shares_by_real_cost(fixed(1_000, SECOND), &[1, 500], 1, 100 * MS);
    assert!(served[1] >= 11_500, "{served:?}");
}

// spec: que-11
#[test]
fn what_cannot_be_served_in_time_is_refused_at_once_and_the_rest_is_served_in_order() {
    for (name, rule) in tens() {
        let mut site = sharing(4, rule, 100, 2_550 * MS);
        for _ in 0..60 {
            site.send(3, &[1], 0);
        }
        site.finish();
        let served = site.served().count();
        assert!((25..=40).contains(&served), "{name}: {served}");
        assert!(site.is_in_order_at_each_member(), "{name}");
        for request in &site.requests {
            let (at_ns, ran) = request.decided.unwrap();
            assert!(
                ran || at_ns - request.arrived_ns < 10 * MS,
                "{name}: {request:?}"
            );
        }
    }
}

// spec: que-10
#[test]
fn a_member_whose_clock_is_behind_neither_overdraws_a_window_nor_starves() {
    let rule = (
        fixed(10, SECOND).exact(),
        Holds::Nothing,
        queue(20, 10 * SECOND),
    );
    let mut site = Site::with(5, &[rule], |config| {
        let behind = |ms: i64| ClockFault {
            wall_error_ns: -ms * 1_000_000,
            ..ClockFault::default()
        };
        config.clocks = (0..8).map(behind).collect();
    });
    site.offer(&[everywhere(50)], 2);
    site.run_for(SECOND / 2);
    let from_ns = site.offer(&[everywhere(50)], 8);
    assert_eq!(site.hits_since(None, from_ns), 80);
    for member in 0..MEMBERS {
        let own = site.served().filter(|(_, own)| own.member == member);
        assert!(own.count() >= 8, "member {member}");
    }
}

// spec: que-5
#[test]
fn a_paced_user_leaves_the_backend_to_others_and_is_served_even_if_that_is_busy() {
    let rules = [
        (
            bucket(2, SECOND, 1).exact(),
            Holds::Nothing,
            queue(20, 60 * SECOND),
        ),
        (
            fixed(2, 3_600 * SECOND).exact(),
            Holds::Slot,
            queue(50, 60 * SECOND),
        ),
    ];
    let mut site = Site::with(6, &rules, |_| {});
    for user in 2..12 {
        site.send(user as usize % MEMBERS, &[user, 0], 200 * MS);
    }
    site.run_for(10 * MS);
    for _ in 0..10 {
        site.send(0, &[1, 0], 10 * MS);
    }
    site.run_for(2 * SECOND);
    let other = site.send(1, &[20, 0], MS);
    site.run_for(30 * MS);
    assert_eq!(site.requests[other].decided.map(|own| own.1), Some(true));
    site.finish();
    assert_eq!((site.served().count(), site.most_running(1)), (21, 2));
}

// spec: que-5
#[test]
fn two_rates_of_one_key_are_both_kept_and_the_tighter_is_used_up() {
    for (first, second) in [(10, 20), (20, 10), (10, 10)] {
        let rule = |hits| {
            (
                bucket(hits, SECOND, 2).exact(),
                Holds::Nothing,
                queue(50, 60 * SECOND),
            )
        };
        let mut site = Site::with(7, &[rule(first), rule(second)], |_| {});
        let from_ns = site.now_ns();
        for at in 0..40 {
            site.send(at % MEMBERS, &[1, 1], 0);
        }
        site.finish();
        assert_eq!(site.served().count(), 40);
        assert!(site.largest_burst(10) <= 2.01, "{}", site.largest_burst(10));
        let took_ns = site.now_ns() - from_ns;
        assert!(took_ns < 4_200 * MS, "{first} and {second}: {took_ns}");
    }
}

#[test]
fn waiters_for_quota_outlast_the_crash_of_any_other_member() {
    for crashed in 0..MEMBERS {
        let mut site = sharing(8, bucket(10, SECOND, 1), 50, 60 * SECOND);
        for at in 0..28 {
            site.send((crashed + 1 + at % 7) % MEMBERS, &[1], 0);
        }
        site.run_for(550 * MS);
        site.cluster.world.apply(Fault::Restart {
            member: crashed,
            down_ns: 600 * SECOND,
            moves: false,
            wall_error_ns: 0,
        });
        site.finish();
        assert_eq!(site.served().count(), 28, "member {crashed}");
        let burst = site.largest_burst(10);
        assert!(burst <= 2.0, "member {crashed}: {burst}");
    }
}

//! Slots in use across a simulated cluster. The oracle is a count of the requests in flight.

use gabion_sim::config::{Fault, MS, SECOND, WorldConfig};
use gabion_sim::network::{CALM, NetworkFault};
use gabion_sim::rng::Rng;
use gabion_sim::slots::Holders;
use gabion_sim::swarm::fixed;

/// Eight connected members, 2 ms apart.
fn cluster(seed: u64, limit: u32, is_exact: bool, loss_ppm: u32) -> Holders {
    let rule = fixed(limit, 3_600 * SECOND);
    let mut config = WorldConfig::calm(seed, 8, vec![if is_exact { rule.exact() } else { rule }]);
    config.calm = NetworkFault {
        delay_min_ns: 2 * MS,
        delay_max_ns: 2 * MS,
        loss_ppm,
        ..CALM
    };
    let mut cluster = Holders::new(config).unwrap();
    cluster.run_for(4 * SECOND);
    cluster
}

fn below(rng: &mut Rng, end: u64) -> u64 {
    rng.next_u64() % end
}

fn any_member(rng: &mut Rng) -> usize {
    below(rng, 8).try_into().unwrap()
}

/// How many of 100 clients that arrive at random within `span_ns`, and stay, are admitted.
fn admitted(seed: u64, is_exact: bool, span_ns: u64) -> usize {
    let (mut cluster, mut rng) = (cluster(seed, 10, is_exact, 0), Rng::new(seed));
    let mut times =
        Vec::from_iter((0..100).map(|_| cluster.world.now_ns() + below(&mut rng, span_ns)));
    times.sort_unstable();
    let tickets = Vec::from_iter(times.into_iter().map(|at_ns| {
        cluster.run_for(at_ns.saturating_sub(cluster.world.now_ns()));
        cluster.enter(any_member(&mut rng), 1)
    }));
    tickets
        .into_iter()
        .filter(|ticket| cluster.wait(*ticket))
        .count()
}

// spec: slt-4, slt-7
#[test]
fn a_crowd_gets_the_limit_or_little_more() {
    let fast = Vec::from_iter((0..30).map(|seed| admitted(seed, false, SECOND)));
    assert!(fast.iter().all(|n| (10..=12).contains(n)), "{fast:?}");
    for seed in 0..10 {
        assert_eq!(
            [SECOND, 1].map(|span_ns| admitted(seed, true, span_ns)),
            [10; 2],
            "seed {seed}"
        );
    }
}

// spec: slt-6
#[test]
fn a_client_with_one_request_at_a_time_is_never_denied() {
    for seed in 0..24 {
        let loss_ppm = [0, 0, 50_000][usize::try_from(seed % 3).unwrap()];
        let (mut cluster, mut rng) = (cluster(seed, 1, seed % 2 == 0, loss_ppm), Rng::new(seed));
        for request in 0..150 {
            let ticket = cluster.enter(any_member(&mut rng), 1);
            assert!(cluster.wait(ticket), "seed {seed}, request {request}");
            cluster.run_for(below(&mut rng, 1 << 28) >> below(&mut rng, 12));
            if below(&mut rng, 40) == 0 {
                cluster.world.apply(Fault::LeaderChange {
                    member: any_member(&mut rng),
                });
            }
            cluster.leave(ticket);
        }
    }
}

// spec: slt-7
#[test]
fn an_exact_limit_is_never_exceeded_while_requests_come_and_go() {
    for seed in 0..10 {
        let (mut cluster, mut rng) = (cluster(seed, 3, true, 0), Rng::new(seed));
        let (mut open, mut served) = (Vec::new(), 0);
        for _ in 0..600 {
            open.push(cluster.enter(any_member(&mut rng), 1));
            cluster.run_for(below(&mut rng, 8 * MS));
            open.retain(|ticket| cluster.is_admitted(*ticket) != Some(false));
            let running = Vec::from_iter(
                open.iter()
                    .copied()
                    .filter(|t| cluster.is_admitted(*t).is_some()),
            );
            assert!(running.len() <= 3, "seed {seed}");
            for ticket in running.into_iter().filter(|_| below(&mut rng, 4) == 0) {
                cluster.leave(ticket);
                open.retain(|own| *own != ticket);
                served += 1;
            }
        }
        assert!(served > 100, "seed {seed}: {served}");
    }
}

// spec: slt-5
#[test]
fn slots_come_back_within_5_s_of_a_crash_and_survive_a_reload() {
    for is_exact in [false, true] {
        let mut cluster = cluster(1, 1, is_exact, 0);
        let is_free = |cluster: &mut Holders, member| {
            let ticket = cluster.enter(member, 1);
            cluster.wait(ticket)
        };
        assert!(is_free(&mut cluster, 0));
        for member in [0, 1] {
            cluster.world.apply(Fault::LeaderChange { member });
            cluster.run_for(3 * SECOND);
            assert!(!is_free(&mut cluster, 1));
        }
        let crash = Fault::Restart {
            member: 0,
            down_ns: 60 * SECOND,
            moves: false,
            wall_error_ns: 0,
        };
        cluster.world.apply(crash);
        cluster.run_for(4 * SECOND);
        assert!(is_free(&mut cluster, 1));
        cluster.run_for(SECOND);
        assert!(!is_free(&mut cluster, 2), "the limit holds again");
    }
}

// spec: slt-4
#[test]
fn short_requests_far_from_the_limit_send_nothing() {
    let datagrams = |requests: u32| {
        let (mut cluster, mut rng) = (cluster(1, 100, false, 0), Rng::new(1));
        for n in 0..1_000 {
            let ticket = (n < requests).then(|| cluster.enter(any_member(&mut rng), n % 20));
            cluster.run_for(5 * MS);
            ticket.into_iter().for_each(|ticket| cluster.leave(ticket));
        }
        cluster.world.report().datagrams
    };
    // Requests shift the keepalives a little. A single gauge would go to seven peers.
    assert!(datagrams(1_000).abs_diff(datagrams(0)) < 7);
}

//! The reported bound is small in a healthy cluster, and grows with faults, load and stalls.

use crate::net::{MS, Net, SECOND, config, key, minute};
use gabion_node::{Bounds, LimiterSpec, Now};

/// The bounds that member `i` reports after running what is due, as its driver would.
fn reported_bounds(net: &mut Net, i: usize) -> Bounds {
    net.drain(i);
    net.members[i].node.bounds(net.clock(i))
}

/// Advances time while calling each node every 10 ms, since a longer gap counts as a stall.
fn run(net: &mut Net, for_ns: u64) {
    let end = net.now + for_ns;
    while net.now < end {
        net.run((end - net.now).min(10 * MS));
        for i in 0..net.members.len() {
            if net.members[i].alive {
                net.drain(i);
            }
        }
    }
}

fn settled_cluster(n: usize, limiters: &[LimiterSpec]) -> Net {
    let mut net = Net::mesh(11, n, limiters);
    run(&mut net, 5 * SECOND);
    net
}

#[test]
fn each_peer_that_is_down_adds_a_limit_to_the_bound() {
    let big = LimiterSpec {
        short: 0x12,
        limit: 10_000,
        ..minute()
    };
    let mut net = settled_cluster(3, &[minute(), big]);
    for i in 0..3 {
        let b = reported_bounds(&mut net, i);
        assert_eq!((b.members, b.unreachable), (3, 0), "{b:?}");
        assert_eq!(
            (b.rules[0].bound_hits, b.rules[1].bound_hits),
            (2, 66),
            "{b:?}"
        );
        assert!(b.rules[0].staleness_ns < 20 * MS, "{b:?}");
    }
    net.members[2].alive = false;
    run(&mut net, 6 * SECOND);
    let b = reported_bounds(&mut net, 0);
    assert_eq!((b.members, b.unreachable), (3, 1), "{b:?}");
    assert_eq!(
        (b.rules[0].bound_hits, b.rules[1].bound_hits),
        (101, 10_033),
        "{b:?}"
    );
    net.members[1].alive = false;
    run(&mut net, 6 * SECOND);
    let b = reported_bounds(&mut net, 0);
    assert_eq!((b.unreachable, b.rules[0].bound_hits), (2, 200), "{b:?}");
    for i in [1, 2] {
        net.restart(i, config(i as u64 + 1, 2_000 + i as u64, &[minute(), big]));
    }
    run(&mut net, 8 * SECOND);
    for i in 0..3 {
        let b = reported_bounds(&mut net, i);
        assert_eq!((b.unreachable, b.rules[0].bound_hits), (0, 2), "{i}: {b:?}");
    }
}

#[test]
fn a_peer_that_stops_receiving_is_unreachable() {
    let mut net = settled_cluster(2, &[minute()]);
    net.cut.insert((0, 1));
    run(&mut net, 7 * SECOND);
    for i in 0..2 {
        let b = reported_bounds(&mut net, i);
        assert_eq!(
            (b.unreachable, b.rules[0].bound_hits),
            (1, 100),
            "{i}: {b:?}"
        );
    }
}

#[test]
fn a_lone_member_reports_zero_and_a_starting_one_a_full_limit() {
    let mut net = Net::mesh(3, 1, &[minute()]);
    run(&mut net, SECOND);
    let b = reported_bounds(&mut net, 0);
    assert_eq!((b.members, b.unreachable, b.rules[0].bound_hits), (1, 0, 0));
    let mut net = Net::mesh(3, 2, &[minute()]);
    run(&mut net, 100 * MS);
    let b = reported_bounds(&mut net, 0);
    assert_eq!(
        (b.members, b.unreachable, b.rules[0].bound_hits),
        (2, 1, 100)
    );
}

#[test]
fn a_burst_raises_the_bound_on_both_sides_for_a_while() {
    let mut net = settled_cluster(2, &[minute()]);
    let epoch = net.epoch(&minute());
    net.own(1, 0, key(1), epoch, 40);
    // The hits have not reached the peer yet, but their origin already allows for them.
    assert!(reported_bounds(&mut net, 1).rules[0].bound_hits >= 40);
    run(&mut net, 100 * MS);
    let b = reported_bounds(&mut net, 0);
    assert!(
        b.rules[0].bound_hits >= 40,
        "40 at once may come again: {b:?}"
    );
    run(&mut net, 12 * SECOND);
    for i in 0..2 {
        assert_eq!(reported_bounds(&mut net, i).rules[0].bound_hits, 1);
    }
}

#[test]
fn a_steady_load_of_one_key_costs_a_hit_or_two_of_each_member() {
    // A limit of 450 a minute, with 20 hits a second spread over 3 members.
    let spec = LimiterSpec {
        limit: 450,
        ..minute()
    };
    let mut net = settled_cluster(3, &[spec]);
    let epoch = net.epoch(&spec);
    for n in 1..=120u32 {
        let member = (n % 3) as usize;
        net.own(member, 0, key(1), epoch, n.div_ceil(3));
        run(&mut net, 50 * MS);
        let b = reported_bounds(&mut net, member);
        let bound = b.rules[0].bound_hits;
        assert!((2..=6).contains(&bound), "after {n}: {b:?}");
        assert!(b.rules[0].staleness_ns < 100 * MS, "after {n}: {b:?}");
    }
}

#[test]
fn many_keys_do_not_add_up_to_the_bound_of_one() {
    let mut net = settled_cluster(3, &[minute()]);
    let epoch = net.epoch(&minute());
    for n in 0..2_000u64 {
        net.own(1, 0, key(n), epoch, 1);
        if n % 20 == 0 {
            run(&mut net, MS);
        }
    }
    // Saved rounds are closer together than the network's jitter, so frames were reordered. The
    // bound assumes a loss until two timeouts have passed.
    run(&mut net, 300 * MS);
    let b = reported_bounds(&mut net, 0);
    assert!(b.rules[0].bound_hits <= 12, "{b:?}");
}

#[test]
fn staleness_covers_an_unacknowledged_update() {
    let mut net = settled_cluster(2, &[minute()]);
    let epoch = net.epoch(&minute());
    net.cut.insert((1, 0));
    net.own(1, 0, key(1), epoch, 1);
    run(&mut net, 700 * MS);
    let b = reported_bounds(&mut net, 1);
    let stale = b.rules[0].staleness_ns;
    assert!((700 * MS..2_000 * MS).contains(&stale), "{b:?}");
    net.cut.clear();
    run(&mut net, 3 * SECOND);
    let b = reported_bounds(&mut net, 1);
    assert!(b.rules[0].staleness_ns < 20 * MS, "acknowledged: {b:?}");
}

#[test]
fn staleness_covers_a_current_stall() {
    let mut net = settled_cluster(2, &[minute()]);
    net.drain(0);
    let now = net.clock(0);
    let later = Now {
        mono: now.mono + SECOND,
        ..now
    };
    let b = net.members[0].node.bounds(later);
    assert!(b.rules[0].staleness_ns >= SECOND, "{b:?}");
}

#[test]
fn a_republished_row_keeps_its_first_age() {
    // Each lost row is republished before its loss is detected, so the first is never resent.
    let mut net = settled_cluster(2, &[minute()]);
    let epoch = net.epoch(&minute());
    net.cut.insert((1, 0));
    for n in 1..=45u32 {
        net.own(1, 0, key(1), epoch, n);
        run(&mut net, 20 * MS);
        let least = u64::from(n) * 20 * MS;
        let b = reported_bounds(&mut net, 1);
        assert!(b.unacknowledged_ns >= least, "{n}: {b:?}");
        assert!(b.unacknowledged_ns < 2 * least + 20 * MS, "{n}: {b:?}");
    }
    net.cut.clear();
    run(&mut net, 3 * SECOND);
    let b = reported_bounds(&mut net, 1);
    assert!(b.rules[0].staleness_ns < 20 * MS, "acknowledged: {b:?}");
}

#[test]
fn staleness_covers_a_past_stall() {
    let mut net = settled_cluster(2, &[minute()]);
    let epoch = net.epoch(&minute());
    net.run(300 * MS);
    net.own(1, 0, key(1), epoch, 1);
    let b = reported_bounds(&mut net, 1);
    assert!(b.unacknowledged_ns >= 200 * MS, "{b:?}");
    assert!(b.rules[0].staleness_ns >= b.unacknowledged_ns, "{b:?}");
    run(&mut net, SECOND);
    let b = reported_bounds(&mut net, 1);
    assert!(b.rules[0].staleness_ns < 20 * MS, "{b:?}");
}

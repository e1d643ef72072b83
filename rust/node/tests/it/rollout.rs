//! Members that join and leave lose no counts, and members with different secrets are reported.

use crate::net::{MS, Net, SECOND, addr, config, hour, key, load};
use gabion_node::{Input, LimiterSpec, Progress};

/// Runs until `done`; returns the virtual time that took.
pub(crate) fn until(net: &mut Net, done: impl Fn(&Net) -> bool) -> u64 {
    let start = net.now;
    while !done(net) {
        assert!(net.now < start + 60 * SECOND, "timed out");
        net.run(MS);
    }
    net.now - start
}

pub(crate) fn until_ready(net: &mut Net, member: usize) -> u64 {
    until(net, |net| {
        net.members[member].node.progress() == Progress::CaughtUp
    })
}

fn stop(net: &mut Net, member: usize) {
    let now = net.clock(member);
    net.members[member].node.hand_over(now);
    net.drain(member);
    until(net, |net| net.members[member].node.has_handed_over());
    net.handle(member, Input::Leave);
    net.members[member].alive = false;
}

#[test]
fn a_rolling_restart_that_waits_for_readiness_loses_nothing() {
    for (loss_pct, delay_ms) in [(0, 2), (10, 2), (2, 40)] {
        let mut net = Net::mesh(1, 3, &[hour()]);
        net.loss_pct = loss_pct;
        net.delay_ns = (delay_ms * MS, delay_ms * MS);
        net.run(3 * SECOND);
        (0..3).for_each(|m| load(&mut net, m as usize, m * 5_000..(m + 1) * 5_000, 50));
        net.run(3 * SECOND);
        let epoch = net.epoch(&hour());
        for member in 0..3 {
            // Killed, so that only catch-up can save the counts.
            net.restart(member, config(10 + member as u64, 7, &[hour()]));
            until_ready(&mut net, member);
            assert!((0..15_000).all(|k| net.total(member, 0, key(k), epoch) == 50));
        }
    }
}

#[test]
fn a_member_that_first_meets_another_newcomer_holds_every_count_when_ready() {
    const KEYS: u64 = 20_000;
    let cells = |net: &Net, member: usize| net.members[member].node.stats().cells;
    for meets_founder_at in [1, KEYS * 95 / 100] {
        let mut net = Net::mesh(7, 3, &[hour()]);
        net.run(SECOND);
        load(&mut net, 2, 0..KEYS * 96 / 100, 50);
        net.run(3 * SECOND);
        net.cut = [(2, 1)].into();
        net.delay_ns = (MS, 4 * MS);
        net.restart(1, config(11, 7, &[hour()]));
        until(&mut net, |net| cells(net, 1) >= KEYS * 95 / 100);
        // Only the founder, member 0, gets the last counts.
        net.cut = [(2, 1), (0, 1)].into();
        load(&mut net, 2, KEYS * 96 / 100..KEYS, 50);
        until(&mut net, |net| cells(net, 0) == KEYS);
        net.cut = [(0, 1), (0, 2)].into();
        net.restart(2, config(12, 7, &[hour()]));
        until(&mut net, |net| cells(net, 2) >= meets_founder_at);
        assert_eq!(net.members[1].node.progress(), Progress::Transferring);
        net.cut = [(0, 1)].into();
        until_ready(&mut net, 2);
        assert_eq!(cells(&net, 2), KEYS);
    }
}

#[test]
fn catch_up_time_does_not_follow_rules_times_past_members() {
    let rules: Vec<_> = (1..=100)
        .map(|short| LimiterSpec { short, ..hour() })
        .collect();
    let mut net = Net::mesh(2, 3, &rules);
    net.delay_ns = (2 * MS, 2 * MS);
    net.run(SECOND);
    let epoch = net.epoch(&hour());
    for round in 1..=30 {
        let member = round as usize % 3;
        (0..100).for_each(|rule| net.own(member, rule, key(1), epoch, 3));
        stop(&mut net, member);
        net.restart(member, config(100 + round, round, &rules));
        assert!(until_ready(&mut net, member) < SECOND, "round {round}");
        assert!((0..100).all(|rule| net.all_see(rule, key(1), epoch, 3 * round)));
    }
}

#[test]
fn another_peer_takes_over_when_the_source_dies() {
    let mut net = Net::mesh(3, 3, &[hour()]);
    net.delay_ns = (20 * MS, 20 * MS);
    net.run(SECOND);
    load(&mut net, 2, 0..20_000, 50);
    net.run(3 * SECOND);
    net.restart(2, config(9, 9, &[hour()]));
    until(&mut net, |net| net.members[2].node.stats().cells > 0);
    let source = (0..2).max_by_key(|m| net.members[*m].node.stats().rows_out);
    net.members[source.unwrap()].alive = false;
    until(&mut net, |net| {
        net.members[2].node.progress() != Progress::Transferring
    });
    assert_eq!(net.members[2].node.stats().cells, 20_000);
}

#[test]
fn a_leaving_member_hands_over_what_only_it_holds() {
    let mut net = Net::mesh(4, 3, &[hour()]);
    net.run(3 * SECOND);
    net.cut = [(2, 1)].into();
    load(&mut net, 2, 0..3_000, 50);
    net.run(20 * MS);
    net.handle(2, Input::Leave);
    net.members[2].alive = false;
    net.run(5 * MS);
    assert_eq!(net.members[1].node.stats().cells, 0);
    net.loss_pct = 5;
    load(&mut net, 0, 0..10_000, 1);
    stop(&mut net, 0);
    let epoch = net.epoch(&hour());
    assert!((0..3_000).all(|k| net.total(1, 0, key(k), epoch) == 51));
    assert!((3_000..10_000).all(|k| net.total(1, 0, key(k), epoch) == 1));
}

#[test]
fn a_peer_with_another_secret_is_named_and_raises_the_bound_by_a_limit() {
    let mut net = Net::mesh(5, 3, &[hour()]);
    for (fingerprints, others) in [
        ([7, 7, 8], vec![addr(2)]),
        ([7, 7, 7], vec![]),
        ([7, 7, 0], vec![]),
    ] {
        for (member, fingerprint) in fingerprints.into_iter().enumerate() {
            net.members[member].node.set_key_fingerprint(fingerprint);
            net.drain(member);
        }
        net.run(3 * SECOND);
        let node = &net.members[0].node;
        assert_eq!(node.peers_with_other_secret().collect::<Vec<_>>(), others);
        assert_eq!(
            node.bounds(net.clock(0)).rules[0].unreachable_hits,
            100 * others.len() as u64
        );
    }
}

// spec: link-22
#[test]
fn a_peer_older_than_0_5_is_named_and_raises_the_bound_until_it_is_upgraded() {
    use crate::net::OldRelease;
    let releases = [
        (OldRelease::WithoutStatus, true),
        (OldRelease::Number(0), true),
        (OldRelease::Number(2), true),
        (OldRelease::Number(3), false),
    ];
    for (release, is_outdated) in releases {
        let mut net = Net::new(6);
        net.add(config(1, 1, &[hour()]));
        net.members[0].poses_as = Some(release);
        net.add(config(2, 2, &[hour()]));
        net.introduce();
        let assert_outdated = |net: &mut Net, is_outdated: bool| {
            net.run(5 * SECOND);
            let node = &net.members[1].node;
            let peers = Vec::from_iter(node.peers().map(|peer| peer.is_outdated));
            assert_eq!(peers, [is_outdated], "{release:?}");
            let unreachable = node.bounds(net.clock(1)).unreachable;
            assert_eq!(unreachable, u64::from(is_outdated), "{release:?}");
        };
        assert_outdated(&mut net, is_outdated);
        net.restart(0, config(1, 3, &[hour()]));
        net.members[0].poses_as = None;
        assert_outdated(&mut net, false);
    }
}

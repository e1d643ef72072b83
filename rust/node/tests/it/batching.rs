//! Hits far from their limit share frames; hits near it do not wait.

use crate::net::{MS, Net, SECOND, hour, key};
use gabion_node::LimiterSpec;

/// Spreads 500 hits a second over 3,000 keys and all members; returns datagrams per hit.
fn offer(net: &mut Net, hits: u64) -> f64 {
    let frames = |net: &Net| -> u64 { net.members.iter().map(|m| m.node.stats().frames_out).sum() };
    let before = frames(net);
    let epoch = net.epoch(&hour());
    for _ in 0..hits {
        let member = net.rng.below(net.members.len() as u64) as usize;
        let key = key(net.rng.below(3_000));
        let count = net.members[member].node.own_count(0, key, epoch);
        net.own(member, 0, key, epoch, count + 1);
        net.run(2 * MS);
    }
    (frames(net) - before) as f64 / hits as f64
}

#[test]
fn ordinary_traffic_costs_few_datagrams_and_arrives_within_the_heartbeat() {
    for (members, limit, most) in [(16, 100, 3.0), (8, 100_000, 1.0)] {
        let mut net = Net::mesh(1, members, &[LimiterSpec { limit, ..hour() }]);
        net.run(2 * SECOND);
        let cost = offer(&mut net, 4_000);
        assert!(
            cost <= most,
            "{cost} datagrams per hit on {members} members"
        );
        net.run(500 * MS);
        let epoch = net.epoch(&hour());
        for member in 0..members {
            let seen = (0..3_000).map(|k| net.total(member, 0, key(k), epoch));
            assert_eq!(seen.sum::<u64>(), 4_000);
        }
    }
}

#[test]
fn held_hits_leave_at_once_when_their_key_nears_its_limit() {
    let mut net = Net::mesh(2, 8, &[hour()]);
    net.run(2 * SECOND);
    offer(&mut net, 500);
    let hot = key(9_999);
    let epoch = net.epoch(&hour());
    (1..8).for_each(|member| net.own(member, 0, hot, epoch, 1));
    net.run(3 * MS);
    assert!(
        net.total(0, 0, hot, epoch) < 7,
        "busy members hold single hits"
    );
    for count in 50..55 {
        net.own(0, 0, hot, epoch, count);
        net.run(3 * MS);
        assert!(net.all_see(0, hot, epoch, u64::from(count) + 7));
    }
}

#[test]
fn a_flush_reaches_each_peer_in_runs_of_frames() {
    let mut net = Net::mesh(3, 4, &[hour()]);
    net.run(2 * SECOND);
    let epoch = net.epoch(&hour());
    (0..2_000).for_each(|n| net.own(0, 0, key(n), epoch, 1));
    let now = net.clock(0);
    let mut buffer = [0; 1_200];
    let mut peers = Vec::new();
    let node = &mut net.members[0].node;
    node.publish_all();
    while let Some((to, _)) = node.poll_transmit(now, &mut buffer, &mut || 1) {
        peers.push(to);
    }
    let runs: Vec<_> = peers.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
    assert!(peers.len() > 60 && runs.len() <= 6, "{runs:?}");
    assert!(runs.iter().all(|frames| *frames <= 32), "{runs:?}");
}

// spec: rep-3
#[test]
fn held_hits_of_a_window_that_has_ended_are_not_sent() {
    for (live_epochs, sent) in [(1, 0), (10, 100)] {
        let spec = LimiterSpec {
            epoch_ns: 200 * MS,
            live_epochs,
            limit: 100_000,
            ..hour()
        };
        let mut net = Net::mesh(4, 2, &[spec]);
        net.run(2 * SECOND);
        let epoch = net.epoch(&spec);
        (0..100).for_each(|n| net.own(0, 0, key(n), epoch, 1));
        net.run(SECOND);
        assert_eq!(net.members[1].node.stats().rows_in, sent);
    }
}

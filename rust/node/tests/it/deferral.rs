//! Under heavy load, hits far from their limit share updates. spec: rep-27

use crate::net::{MS, Net, SECOND, config, hour, key};
use gabion_node::{Input, LimiterSpec};

const KEYS: u64 = 500;

struct Outcome {
    rows: u64,
    /// The age of the oldest hit that the peer ever lacked.
    oldest_ns: u64,
    /// The highest that either member reported.
    bound_hits: u64,
}

/// Offers 500 hits a second for 12 s to one of two members, whose cold queue holds 25 rows.
fn offer(epoch_ns: u64, heartbeat_ns: u64, may_defer: bool) -> Outcome {
    let spec = LimiterSpec {
        limit: 100_000,
        epoch_ns,
        live_epochs: 8,
        ..hour()
    };
    let mut net = Net::new(1);
    for id in 1..=2 {
        let mut config = config(id, id, &[spec]);
        config.tunables.cold_queue_rows = 25;
        config.tunables.heartbeat_ns = heartbeat_ns;
        net.add(config);
    }
    net.introduce();
    net.run(2 * SECOND);
    if may_defer {
        for member in &mut net.members {
            member.node.set_deferrable(&[spec.digest].into());
        }
    }
    let mut unseen = std::collections::VecDeque::new();
    let mut oldest_ns = 0;
    let mut bound_hits = 0;
    for _ in 0..6_000 {
        let key = key(net.rng.below(KEYS));
        let epoch = net.epoch(&spec);
        let count = net.members[0].node.own_count(0, key, epoch) + 1;
        net.own(0, 0, key, epoch, count);
        unseen.push_back((net.clock(0).mono, key, epoch, u64::from(count)));
        net.run(2 * MS);
        for member in 0..2 {
            net.handle(member, Input::Tick);
            let bounds = net.members[member].node.bounds(net.clock(member));
            bound_hits = bound_hits.max(bounds.rules[0].bound_hits);
        }
        let now = net.clock(0);
        while let Some(&(hit_at, key, epoch, count)) = unseen.front() {
            if net.total(1, 0, key, epoch) < count {
                let reported = net.members[0].node.bounds(now).rules[0].staleness_ns;
                assert!(now.mono - hit_at <= reported);
                oldest_ns = oldest_ns.max(now.mono - hit_at);
                break;
            }
            unseen.pop_front();
        }
    }
    let at_peer = net.members[1].node.bounds(net.clock(1));
    assert_eq!(at_peer.rules[0].staleness_ns > SECOND, oldest_ns > SECOND);
    net.run(heartbeat_ns);
    for (_, key, epoch, count) in unseen {
        assert!(
            net.total(1, 0, key, epoch) >= count,
            "an idle member holds nothing"
        );
    }
    let peer = &net.members[1].node;
    Outcome {
        rows: peer.stats().rows_in,
        oldest_ns,
        bound_hits,
    }
}

#[test]
fn deferred_rows_are_fewer_and_arrive_within_two_seconds() {
    let [prompt, deferred] = [false, true].map(|may| offer(3_600 * SECOND, 500 * MS, may));
    assert!(2 * deferred.rows < prompt.rows, "{}", deferred.rows);
    assert!(prompt.oldest_ns <= 500 * MS);
    assert!((SECOND..=1_750 * MS).contains(&deferred.oldest_ns));
    assert!(
        deferred.bound_hits <= prompt.bound_hits,
        "{} {}",
        deferred.bound_hits,
        prompt.bound_hits
    );
}

#[test]
fn nothing_is_deferred_in_a_short_epoch_or_with_another_heartbeat() {
    for (epoch_ns, heartbeat_ns) in [(1_500 * MS, 500 * MS), (3_600 * SECOND, 400 * MS)] {
        assert!(offer(epoch_ns, heartbeat_ns, true).oldest_ns <= heartbeat_ns);
    }
}

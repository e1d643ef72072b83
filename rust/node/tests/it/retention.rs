//! The counts of a limiter outlive the members that have it.

use gabion_node::limits::RETENTION_NS;
use gabion_node::{Input, LimiterSpec};

use crate::net::{Net, SECOND, config, hour, key};
use crate::rollout::{until, until_ready};

const KEYS: u64 = 300;

fn quota() -> LimiterSpec {
    LimiterSpec {
        short: 0x99,
        epoch_ns: 10_000_000 * SECOND,
        ..hour()
    }
}

/// Four members that have each counted 1 on every key of the quota.
fn counted(seed: u64) -> Net {
    let mut net = Net::mesh(seed, 4, &[hour(), quota()]);
    net.run(3 * SECOND);
    let epoch = net.epoch(&quota());
    for member in 0..4 {
        (0..KEYS).for_each(|k| net.own(member, 1, key(k), epoch, 1));
    }
    net.run(3 * SECOND);
    net
}

/// Stops `members` at the same moment, and replaces them by members with `limiters`.
fn replace(net: &mut Net, members: &[usize], limiters: &[LimiterSpec]) {
    for &member in members {
        let now = net.clock(member);
        net.members[member].node.hand_over(now);
        net.drain(member);
    }
    net.run(SECOND / 100);
    for &member in members {
        until(net, |net| net.members[member].node.has_handed_over());
        net.handle(member, Input::Leave);
        net.members[member].alive = false;
    }
    for &member in members {
        let config = config(net.rng.next(), net.rng.next(), limiters);
        net.restart(member, config);
    }
    for &member in members {
        until_ready(net, member);
    }
    net.run(3 * SECOND);
}

/// The lowest and highest total that a new member with the quota finds.
fn totals_on_return(net: &mut Net) -> (u64, u64) {
    replace(net, &[0], &[hour(), quota()]);
    let totals = || (0..KEYS).map(|k| net.total(0, 1, key(k), net.epoch(&quota())));
    (totals().min().unwrap(), totals().max().unwrap())
}

// spec: ret-3
#[test]
fn rollouts_without_a_limiter_keep_its_counts() {
    for (loss_pct, batch) in [(0, 1), (5, 1), (0, 2)] {
        let mut net = counted(1);
        net.loss_pct = loss_pct;
        for members in [0, 1, 2, 3].repeat(3).chunks(batch) {
            replace(&mut net, members, &[hour()]);
        }
        assert_eq!(
            totals_on_return(&mut net),
            (4, 4),
            "{loss_pct} %, by {batch}"
        );
    }
}

// spec: ret-2
#[test]
fn members_that_start_after_a_reload_removed_a_limiter_keep_it_too() {
    let mut net = counted(2);
    let digest = LimiterSpec::UNLISTED;
    replace(&mut net, &[0], &[hour(), LimiterSpec { digest, ..quota() }]);
    for member in [1, 2, 3, 0] {
        // Killed, so nothing is handed over.
        net.restart(member, config(50 + member as u64, 7, &[hour()]));
        until_ready(&mut net, member);
        net.run(3 * SECOND);
    }
    assert!(net.members.iter().all(|member| member.notes.is_empty()));
    assert_eq!(totals_on_return(&mut net), (4, 4));
}

// spec: ret-2, ret-3
#[test]
fn a_saved_limiter_that_is_not_configured_is_kept_for_a_day() {
    let mut net = counted(3);
    net.members.truncate(1);
    let node = &net.members[0].node;
    let limiters = node.file_tombstones();
    let counts = node.export(0, 100_000).0;
    net.restart(0, config(9, 9, &[hour()]));
    let now = net.clock(0);
    let node = &mut net.members[0].node;
    node.load_file_tombstones(&limiters, now);
    assert_eq!(node.restore(&counts, now), counts.len());
    for (wait_ns, kept) in [(RETENTION_NS - 100 * SECOND, KEYS), (3_600 * SECOND, 0)] {
        net.now += wait_ns;
        net.handle(0, Input::Tick);
        net.run(90 * SECOND);
        assert_eq!(net.members[0].node.stats().cells, kept);
    }
    assert_eq!(net.members[0].node.retained_limiters().count(), 0);
}

#[test]
fn a_limiter_that_peers_have_is_not_retained() {
    let mut net = counted(4);
    replace(&mut net, &[0], &[hour()]);
    replace(&mut net, &[1], &[hour(), quota()]);
    assert_eq!(net.members[0].node.retained_limiters().count(), 0);
}

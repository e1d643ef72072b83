//! Rules share the cell store fairly, and a full store stays quiet.

use crate::net::{MS, Net, SECOND, config, hour, key, load, minute};
use gabion_admit::period::Priority;
use gabion_node::{ControlError, Count, Fanout, LimiterSpec, Note, Tunables};
use gabion_wire::{FormerKey, Origin};

fn rules(count: u64) -> Vec<LimiterSpec> {
    (1..=count)
        .map(|short| LimiterSpec { short, ..hour() })
        .collect()
}

/// A connected cluster with one member for each cell budget.
fn cluster(budgets: &[u32], rules: &[LimiterSpec], fanout: Fanout) -> Net {
    let mut net = Net::new(1);
    for (id, cells) in (1..).zip(budgets) {
        let mut config = config(id, id, rules);
        config.tunables.fanout = fanout;
        config
            .tunables
            .set_cell_budget(*cells, rules.iter().map(|rule| rule.live_epochs));
        net.add(config);
    }
    net.introduce();
    net.run(2 * SECOND);
    net
}

/// Counts `keys` on the first rule, a hundred at a time.
fn flood(net: &mut Net, member: usize, keys: std::ops::Range<u64>, count: u32) {
    for first in keys.step_by(100) {
        load(net, member, first..first + 100, count);
        net.run(5 * MS);
    }
    net.run(SECOND);
}

#[test]
fn a_key_flood_neither_evicts_nor_blocks_another_rule() {
    let mut net = cluster(&[1_000; 2], &rules(2), Fanout::Mesh);
    let epoch = net.epoch(&hour());
    (0..200).for_each(|k| net.own(0, 1, key(k), epoch, 1));
    flood(&mut net, 0, 0..5_000, 100);
    (200..400).for_each(|k| net.own(k as usize % 2, 1, key(k), epoch, 1));
    flood(&mut net, 0, 5_000..10_000, 100);
    assert!((0..400).all(|k| net.all_see(1, key(k), epoch, 1)));
    for member in &net.members {
        assert_eq!(member.node.stats().cells_max, 1_000);
        assert!(member.node.stats().refused_full >= 9_000);
        assert!(member.notes.contains(&Note::CellsFull));
    }
}

// spec: use-4
#[test]
fn invented_keys_displace_no_customer_of_their_quota_or_of_another() {
    const CUSTOMERS: std::ops::Range<u64> = 100_000..100_800;
    // A rule with `limit_from` has the smallest limit, 1, of which any count is more than half.
    let rules = Vec::from_iter(
        rules(2)
            .into_iter()
            .map(|rule| LimiterSpec { limit: 1, ..rule }),
    );
    for customers_rule in [0, 1] {
        let mut net = cluster(&[1_000; 2], &rules, Fanout::Mesh);
        for member in &mut net.members {
            member.node.set_priority(0, Priority::LongPlans);
            member.node.set_priority(1, Priority::Long);
        }
        let epoch = net.epoch(&hour());
        CUSTOMERS.for_each(|k| net.own(0, customers_rule, key(k), epoch, 50));
        net.run(SECOND);
        flood(&mut net, 0, 0..5_000, 2);
        let kept = CUSTOMERS.filter(|k| net.all_see(customers_rule, key(*k), epoch, 50));
        assert_eq!(kept.count(), 800, "rule {customers_rule}");
    }
}

#[test]
fn a_flood_from_many_origins_leaves_another_rule_space_for_remote_counts() {
    let mut net = cluster(&[500; 8], &rules(2), Fanout::Mesh);
    let epoch = net.epoch(&hour());
    (0..8).for_each(|member| flood(&mut net, member, 0..400, 1));
    assert!(net.members[0].node.stats().refused_full > 0);
    for member in 0..8 {
        (0..50).for_each(|k| net.own(member, 1, key(k), epoch, 1));
    }
    net.run(SECOND);
    assert!((0..50).all(|k| net.all_see(1, key(k), epoch, 8)));
}

#[test]
fn keys_near_their_limit_keep_replicating_on_the_flooded_rule() {
    let mut net = cluster(&[1_000; 2], &rules(1), Fanout::Mesh);
    flood(&mut net, 1, 0..100, 90);
    flood(&mut net, 0, 1_000..6_000, 1);
    flood(&mut net, 0, 100..200, 90);
    flood(&mut net, 0, 6_000..11_000, 1);
    let epoch = net.epoch(&hour());
    assert!((0..200).all(|k| net.all_see(0, key(k), epoch, 90)));
    assert!(
        net.members[1]
            .notes
            .contains(&Note::OriginShareFull { node: 1 })
    );
}

#[test]
fn one_busy_rule_among_idle_ones_gets_the_whole_store() {
    let mut net = cluster(&[2_000; 2], &rules(1_001), Fanout::Mesh);
    flood(&mut net, 0, 0..2_000, 3);
    let epoch = net.epoch(&hour());
    assert!((0..2_000).all(|k| net.all_see(0, key(k), epoch, 3)));
}

#[test]
fn the_last_window_makes_way_for_the_current_one() {
    let mut net = cluster(&[1_000; 2], &[minute()], Fanout::Mesh);
    let epoch = net.epoch(&minute());
    (0..1_000).for_each(|k| net.own(0, 0, key(k), epoch, 100));
    net.run(60 * SECOND);
    (0..1_000).for_each(|k| net.own(0, 0, key(k), epoch + 1, 1));
    net.run(SECOND);
    assert!((0..1_000).all(|k| net.all_see(0, key(k), epoch + 1, 1)));
    assert!(net.members.iter().all(|member| member.notes.is_empty()));
}

#[test]
fn full_stores_stop_repairing_and_never_count_twice() {
    for fanout in [Fanout::Mesh, Fanout::Members(1)] {
        let mut net = cluster(&[300, 300, 300, 600, 10_000], &rules(1), fanout);
        (0..5).for_each(|member| flood(&mut net, member, 0..1_000, 10));
        let repairs = |net: &Net| -> u64 {
            net.members
                .iter()
                .map(|m| m.node.stats().requests_out)
                .sum()
        };
        net.run(200 * SECOND);
        let before = repairs(&net);
        net.run(300 * SECOND);
        assert_eq!(repairs(&net), before, "{fanout:?}");
        assert!(
            net.members
                .iter()
                .all(|m| m.totals.values().all(|total| *total <= 40))
        );
    }
}

// spec: dis-15
#[test]
fn full_stores_do_not_forward_evicted_rows_in_circles() {
    let mut net = cluster(&[100; 6], &rules(1), Fanout::Members(1));
    net.delay_ns = (20 * MS, 60 * MS);
    let epoch = net.epoch(&hour());
    for k in 0..1_000 {
        net.own(k as usize % 6, 0, key(k), epoch, 1);
        net.run(MS);
    }
    let rounds = |net: &Net| -> u64 {
        let members = net.members.iter();
        members.map(|m| m.node.stats().spread_rounds).sum()
    };
    net.run(2 * SECOND);
    let before = rounds(&net);
    net.run(5 * SECOND);
    assert_eq!(rounds(&net), before);
    for count in 2..10 {
        net.own(0, 0, key(5_000), epoch, count);
        net.run(100 * MS);
    }
    net.run(SECOND);
    // Forwarding can miss any one count, and a full store is not repaired.
    for member in &net.members[1..] {
        let total = member.totals.get(&(0, key(5_000), epoch));
        assert!(total >= Some(&6), "a busy key spreads");
    }
}

#[test]
fn fifty_thousand_rules_replicate() {
    let mut net = cluster(&[400_000; 2], &rules(50_000), Fanout::Mesh);
    let epoch = net.epoch(&hour());
    (0..50_000).for_each(|rule| net.own(0, rule, key(1), epoch, 7));
    net.run(2 * SECOND);
    assert!((0..50_000).all(|rule| net.all_see(rule, key(1), epoch, 7)));
}

// spec: bnd-13
#[test]
fn each_capacity_that_drops_a_count_widens_the_bound_until_the_epoch_ends() {
    let caps: [fn(&mut Tunables); 3] = [
        |t| t.max_cells = 1,
        |t| t.max_origins = 1,
        |t| t.max_epoch_groups = 1,
    ];
    for cap in caps {
        let rules = [1, 2].map(|short| LimiterSpec { short, ..minute() });
        let mut net = Net::new(1);
        for id in 1..=3 {
            let mut config = config(id, id, &rules);
            (id == 1).then(|| cap(&mut config.tunables));
            net.add(config);
        }
        net.introduce();
        net.run(5 * SECOND);
        let widest = |net: &Net, member: usize| {
            let bounds = net.members[member].node.bounds(net.clock(member));
            bounds.rules.iter().map(|rule| rule.bound_hits).max()
        };
        let epoch = net.epoch(&minute());
        (0..2).for_each(|rule| net.own(1 + usize::from(rule), rule, key(1), epoch, 1));
        net.run(20 * SECOND);
        assert_eq!((widest(&net, 0), widest(&net, 1)), (Some(200), Some(2)));
        net.run(60 * SECOND);
        assert_eq!(widest(&net, 0), Some(2));
    }
}

// spec: rep-14, ord-6
#[test]
fn origins_and_resets_follow_the_cell_budget() {
    let mut net = cluster(&[640_000], &rules(1), Fanout::Mesh);
    let epoch = net.epoch(&hour());
    let now = net.clock(0);
    let count = |n| Count {
        limiter: 1,
        epoch,
        origin: Origin {
            node: 9,
            incarnation: n,
        },
        key: key(n),
        value: 1,
    };
    let node = &mut net.members[0].node;
    node.restore(&Vec::from_iter((0..10_000).map(count)), now);
    assert!((0..10_000).all(|n| node.remote_total(0, key(n), epoch) == 1));
    assert!((0..5_000).all(|limiter| node.raise_generation(limiter, now).is_ok()));
    assert_eq!(node.raise_generation(5_000, now), Err(ControlError::Full));
}

// spec: use-8
#[test]
fn a_purge_of_many_keys_leaves_room_for_a_lapse() {
    const FORMER_KEYS_MAX: usize = 65_536;
    let mut net = Net::mesh(1, 1, &[hour()]);
    net.run(SECOND);
    let now_s = net.clock(0).cluster.as_secs();
    let register = |n, left_s| FormerKey {
        lookup: 1,
        id: key(n),
        left_s,
        until_s: now_s + 60,
        sealed: vec![1; 16],
    };
    let max = FORMER_KEYS_MAX as u64;
    let node = &mut net.members[0].node;
    node.merge_former_keys(vec![register(max + 1, 0)]);
    node.merge_former_keys((0..=max).map(|n| register(n, now_s)).collect());
    node.merge_former_keys(vec![register(max + 2, 0)]);
    assert_eq!(node.former_keys().count(), FORMER_KEYS_MAX + 2);
    assert!(node.former_key(key(max + 2)).is_some());
    assert_eq!(node.former_key_refusals(), 1);
    net.drain(0);
    assert_eq!(net.members[0].notes, []);
}

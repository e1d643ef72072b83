//! Refunds to a token bucket while the pump lags. The bucket refills too slowly to matter, so the
//! oracle is a counter that stops at zero.

use gabion_admit::{GcraPlan, Plan};
use gabion_node::Record;
use gabion_pump::{Pump, Tunables};
use gabion_table::SubSpec;

use super::{HOUR, Member, Pair, SECOND, key, rules};

const BURST: u32 = 1_000;

fn bucket() -> Vec<SubSpec> {
    let mut rules = rules(BURST, HOUR, HOUR, 100);
    rules[0].plan = Plan::Gcra(GcraPlan::new(1, HOUR, BURST, 1_024 * HOUR).with_lineage(7));
    rules
}

fn refund(member: &Member, hits: u32) -> u32 {
    member.table.refund(0, key(1), hits, BURST, member.time)
}

// spec: bud-7
#[test]
fn a_pump_that_lags_undoes_neither_hits_nor_refunds() {
    for seed in 0..20_u32 {
        let mut state = seed;
        let mut below = |n: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) % n
        };
        let mut pair = Pair::new(&bucket());
        let one_row = Tunables {
            dirty_rows_per_turn: 1,
            ..Tunables::default()
        };
        pair.members[0].pump = Pump::new(&bucket(), 2, one_row);
        pair.run(SECOND);
        let mut used = 0;
        for step in 0..300 {
            let member = &pair.members[0];
            let hits = 1 + below(400);
            match below(3) {
                0 if member.hit(1, hits) => used += hits,
                0 => assert!(used + hits > BURST, "seed {seed}, step {step}"),
                1 => {
                    assert_eq!(refund(member, hits), hits.min(used));
                    used = used.saturating_sub(hits);
                }
                _ => pair.step(),
            }
            let found = pair.members[0].used(1);
            assert_eq!(found, u64::from(used), "seed {seed}, step {step}");
        }
        pair.run(SECOND);
        assert_eq!(pair.members[1].used(1), u64::from(used), "seed {seed}");
    }
}

// spec: bud-7
#[test]
fn a_peers_refund_leaves_the_hits_that_are_not_announced() {
    let mut pair = Pair::new(&bucket());
    let no_rows = Tunables {
        dirty_rows_per_turn: 0,
        scrub_period_ns: 1_000 * HOUR,
        ..Tunables::default()
    };
    pair.members[0].pump = Pump::new(&bucket(), 2, no_rows);
    assert!(pair.members[1].hit(1, 600));
    pair.run(SECOND);
    assert!(pair.members[0].hit(1, 300));
    assert_eq!(refund(&pair.members[0], 20), 20);
    assert_eq!(refund(&pair.members[1], 500), 500);
    pair.run(SECOND / 10);
    assert_eq!(pair.members[1].used(1), 100, "it has not heard of the 300");
    assert_eq!(pair.members[0].used(1), 380);
}

// spec: bud-7
#[test]
fn a_row_keeps_its_debt_while_its_history_is_restored() {
    let mut pair = Pair::new(&bucket());
    for member in &pair.members {
        assert!(member.hit(1, 400));
        assert_eq!(refund(member, 300), 300);
    }
    pair.run(SECOND);
    let member = &mut pair.members[0];
    member.new_leader(2);
    member.node.set_restoring(true);
    for _ in 0..100 {
        member.turn();
        assert_eq!(member.used(1), 200);
    }
    assert_eq!(refund(&pair.members[1], 50), 50);
    pair.introduce();
    pair.run(3 * SECOND);
    pair.members[0].node.set_restoring(false);
    pair.run(SECOND / 10);
    assert_eq!(pair.members.each_ref().map(|it| it.used(1)), [150; 2]);
}

// spec: bud-6
#[test]
fn a_refund_that_arrived_before_the_mark_counts_after_a_local_refund() {
    let mut pair = Pair::new(&bucket());
    let no_scrub = Tunables {
        scrub_period_ns: 1_000 * HOUR,
        ..Tunables::default()
    };
    pair.members[0].pump = Pump::new(&bucket(), 2, no_scrub);
    assert!(pair.members[1].hit(1, 600));
    pair.run(SECOND);
    let now = pair.members[1].now();
    let peer = &mut pair.members[1].node;
    let mut intervals = Vec::new();
    peer.each_record(0, key(1), &mut |interval, _| intervals.push(interval));
    let unmarked = Record::Hits {
        hits: 500,
        first_at: now.cluster,
    };
    peer.record(
        0,
        key(1).refunds(),
        intervals[0].at(now.cluster),
        unmarked,
        now,
    );
    pair.run(SECOND);
    let member = &pair.members[0];
    assert_eq!(member.used(1), 600);
    // The pump meets some of these rows before the mark's.
    assert!((2..50).all(|n| member.hit(n, 10)));
    assert_eq!(member.table.refund(0, key(2), 5, BURST, member.time), 5);
    pair.run(SECOND);
    assert_eq!(pair.members[0].used(1), 100);
}

// spec: bud-9
#[test]
fn a_small_refund_reaches_the_peer_as_soon_as_the_last_hit_did() {
    for rules in [bucket(), rules(BURST, HOUR, HOUR, 100)] {
        let mut pair = Pair::new(&rules);
        assert!(pair.members[0].hit(1, BURST));
        pair.run(SECOND);
        for refunded in 1..=3 {
            assert_eq!(refund(&pair.members[0], 1), 1);
            pair.run(SECOND / 200);
            let peer = &pair.members[1];
            let verdict = peer.table.net_verdict(0, key(1), 0, BURST, peer.time);
            assert_eq!(verdict.unwrap().reading.used, u64::from(BURST - refunded));
        }
    }
}

// spec: bkt-6
#[test]
fn hits_after_a_refund_add_to_a_debt_that_only_a_checkpoint_shows() {
    let mut pair = Pair::new(&bucket());
    let member = &pair.members[0];
    let shift = bucket()[0].plan.as_bucket().unwrap().tick_shift();
    // A debt that no replicated hit explains.
    (member.table).merge_level(0, key(1), 600 << shift, member.time);
    assert!(member.hit(1, 1));
    pair.run(SECOND);
    let mut used = 601;
    for at in [1, 0, 0, 1] {
        assert_eq!(refund(&pair.members[at], 10), 10);
        pair.run(SECOND);
        assert!(pair.members[at].hit(1, 50));
        pair.run(SECOND);
        used += 40;
        assert_eq!(pair.members.each_ref().map(|it| it.used(1)), [used; 2]);
    }
}

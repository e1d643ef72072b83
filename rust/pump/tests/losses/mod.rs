//! The previous period of a quota in a full cell store, across a restart. spec: use-4, use-6

use std::ops::Range;

use gabion_admit::Plan;
use gabion_node::{Config, Node, Tunables};
use gabion_pump::Pump;
use gabion_rule::{ClusterTime, CounterIdentity, Mode, RuleIdx};
use gabion_table::{Charge, Loss, SubSpec};

use super::{HOUR, MS, Member, SECOND, START, key, limiter, mono, node_tunables};

const CELLS: u32 = 1_000;
const PERIOD: u64 = 60 * SECOND;
const PLANS: RuleIdx = 0;
const ADDRESSES: RuleIdx = 1;

/// Its table has room for everything, and its store does not.
fn member(incarnation: u64, time: ClusterTime) -> Member {
    let rules = [(1, u32::MAX, PERIOD), (2, 100, HOUR)].map(|(id, limit, window_ns)| SubSpec {
        identity: CounterIdentity([id; 16]),
        plan: Plan::fixed_window(limit, window_ns),
        cardinality: None,
    });
    // As in every adapter, only the table has the open limit. The pump has that of the least plan.
    let mut least = rules.clone();
    least[0].plan = Plan::fixed_window(5, PERIOD);
    let config = Config {
        node: 1,
        incarnation,
        session: 1,
        cluster: 1,
        keys: None,
        limiters: least.iter().map(limiter).collect(),
        tunables: Tunables {
            max_cells: CELLS,
            ..node_tunables()
        },
    };
    let mut member = Member::new(1, &rules);
    member.time = time;
    member.node = Node::new(config, mono(time));
    member.pump = Pump::new(&least, 1, gabion_pump::Tunables::default());
    member.pump.prepare(&mut member.node);
    member
}

fn settle(member: &mut Member) {
    for _ in 0..20 {
        member.time += MS;
        member.turn();
    }
}

fn call(member: &mut Member, rule: RuleIdx, keys: Range<u64>) {
    for n in keys {
        let mut charges = [Charge::new(rule, key(n), 3, Mode::Enforce, 0)];
        member.table.decide(&mut charges, member.time);
    }
    settle(member);
}

fn next_period(member: &mut Member) {
    member.time += PERIOD;
    settle(member);
}

fn restarted(old: &Member, incarnation: u64) -> Member {
    let (counts, rest) = old.node.export(0, 1 << 16);
    assert_eq!(rest, None);
    let mut new = member(incarnation, old.time);
    let now = new.now();
    new.node.restore(&counts, now);
    settle(&mut new);
    new
}

#[test]
fn a_short_previous_period_survives_a_flood_under_another_rule() {
    let mut old = member(1, START);
    call(&mut old, PLANS, 0..200);
    call(&mut old, ADDRESSES, 0..2_000);
    next_period(&mut old);
    call(&mut old, PLANS, 0..200);
    let new = restarted(&old, 2);
    for n in 0..200 {
        assert_eq!(new.table.read_previous(PLANS, key(n), new.time), 3);
        assert_eq!(new.used(n), 3);
    }
    assert_eq!(new.table.losses_at(PLANS, START), []);
}

#[test]
fn a_period_that_is_given_up_is_reported_until_it_expires() {
    // The loss begins in the period itself, or in the next.
    for customers in [1_200, 800] {
        let mut member = member(1, START);
        call(&mut member, PLANS, 0..customers);
        next_period(&mut member);
        call(&mut member, PLANS, 0..300);
        call(&mut member, PLANS, 300..1_200);
        for incarnation in [2, 3] {
            member = restarted(&member, incarnation);
            for time in [START, START + PERIOD] {
                let losses = member.table.losses_at(PLANS, time);
                assert_eq!(losses, [Loss::Everywhere], "{customers}, {incarnation}");
            }
        }
        member.time += PERIOD;
        next_period(&mut member);
        assert_eq!(member.node.export(0, 1 << 16), (Vec::new(), None));
    }
}

#[test]
fn a_full_store_holds_the_mark_of_its_loss_for_its_peers() {
    let mut member = member(1, START);
    for keys in [0..1_200, 1_200..4_000] {
        call(&mut member, PLANS, keys);
        let mark = gabion_node::LOSS_MARK;
        assert_eq!(
            member
                .node
                .own_count(PLANS, mark, START.as_nanos() / PERIOD),
            1
        );
    }
}

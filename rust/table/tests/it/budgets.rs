//! Overdraft, and the reset that a sliding window reports.

use crate::common::{Random, SECOND_NS, START, bucket, charge, fixed, key, strict, sub, window};
use gabion_admit::{Outcome, Plan};
use gabion_rule::{ClusterTime, Sliding};
use gabion_table::{Overdraft, RawMem, Table};

fn overdrawn_bucket(burst: u32) -> Plan {
    let Plan::Gcra(plan) = bucket(1, SECOND_NS, burst) else {
        unreachable!()
    };
    Plan::Gcra(plan.with_overdraft())
}

fn spend(table: &Table<RawMem>, hits: u32, overdraft: Overdraft, now: ClusterTime) -> bool {
    let mut charges = [charge(0, key(1), hits).with_overdraft(overdraft)];
    table.decide(&mut charges, now).outcome == Outcome::Allowed
}

#[test]
fn a_budget_charged_after_the_response_runs_out() {
    for (budget, cost, expected) in [
        (1_000, 300, [4, 4]),
        (100, 300, [1, 1]),
        (900, 300, [3, 4]),
        (5, u32::MAX, [1, 1]),
    ] {
        for plan in [fixed(budget), strict(budget, 5), overdrawn_bucket(budget)] {
            let admitted = [Overdraft::AtLimit, Overdraft::PastLimit].map(|overdraft| {
                let table = Table::private(1 << 16, &[sub(1, plan)]).unwrap();
                let mut admitted = 0;
                while admitted < 30 && spend(&table, 0, overdraft, START) {
                    spend(&table, cost, overdraft, START);
                    admitted += 1;
                }
                admitted
            });
            assert_eq!(admitted, expected, "{plan:?}");
        }
    }
}

#[test]
fn a_bucket_pays_back_its_whole_overdraft() {
    let table = Table::private(1 << 16, &[sub(1, overdrawn_bucket(10))]).unwrap();
    spend(&table, 100, Overdraft::AtLimit, START);
    let open = [90, 91].map(|s| spend(&table, 0, Overdraft::AtLimit, START + s * SECOND_NS));
    assert_eq!(open, [false, true]);
}

#[test]
fn a_denied_request_charges_every_overdraft_and_nothing_else() {
    let rules = [10, 1_000, 1_000].map(|limit| sub(1, fixed(limit)));
    let table = Table::private(1 << 16, &rules).unwrap();
    let budget = |rule| charge(rule, key(1), 300).with_overdraft(Overdraft::AtLimit);
    let decision = table.decide(&mut [budget(0), budget(1), charge(2, key(1), 1)], START);
    assert_eq!(decision.outcome, Outcome::Denied);
    assert_eq!(
        [0, 1, 2].map(|rule| table.read(rule, key(1), START).used),
        [300, 300, 0]
    );
}

#[test]
fn remaining_rises_at_the_reset_and_not_before() {
    let mut random = Random(3);
    for sliding in [Sliding::Live, Sliding::Strict, Sliding::Weighted] {
        let plan = window(5, 20 * SECOND_NS, SECOND_NS, sliding);
        let table = Table::private(1 << 16, &[sub(1, plan)]).unwrap();
        let mut now = START;
        for _ in 0..2_000 {
            now += random.below(6 * SECOND_NS);
            let mut charges = [charge(0, key(1), 1)];
            table.decide(&mut charges, now);
            let shown = charges[0].verdict.reading;
            let after = |ns| table.read(0, key(1), now + ns).remaining;
            assert_eq!(after(shown.reset_ns - 1), shown.remaining, "{sliding:?}");
            assert!(after(shown.reset_ns) > shown.remaining, "{sliding:?}");
        }
    }
}

//! Token buckets whose local hits are announced without a replay. spec: bkt-18

use gabion_admit::GcraPlan;

use super::*;

#[test]
fn a_hit_that_a_peers_debt_has_hidden_is_still_added() {
    let mut rules = rules(10, HOUR, HOUR, 100);
    rules[0].plan = Plan::Gcra(GcraPlan::new(1, HOUR, 10, 16 * HOUR).with_lineage(7));
    let mut pair = Pair::new(&rules);
    // The peer's hits then arrive while most of the local ones wait in their rows.
    let one_row = Tunables {
        dirty_rows_per_turn: 1,
        ..Tunables::default()
    };
    pair.members[0].pump = Pump::new(&rules, 2, one_row);
    pair.run(3 * SECOND);
    (1..20).for_each(|n| assert!(pair.members[0].hit(n, 1)));
    pair.run(SECOND);
    for member in &pair.members {
        (1..20).for_each(|n| assert!(member.hit(n, 2)));
    }
    pair.run(SECOND);
    for member in &pair.members {
        assert_eq!(Vec::from_iter((1..20).map(|n| member.used(n))), [5; 19]);
    }
}

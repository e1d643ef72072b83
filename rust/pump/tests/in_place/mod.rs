//! Reloads that keep the node and the pump, while rows are copied and hits go on. The oracle is a
//! count of the hits.

use std::collections::BTreeMap;
use std::sync::Arc;

use gabion_admit::{GcraPlan, Plan};
use gabion_node::LimiterSpec;
use gabion_pump::{Grants, Reload, Tunables};
use gabion_rule::{CounterIdentity, Mode, RuleIdx};
use gabion_table::{Charge, RawMem, SubSpec, Table};

use super::{HOUR, Member, Pair, SECOND, key, limiter, node_tunables, rules};

const LIMIT: u32 = 100_000;

/// Rules with odd names are token buckets, which refill too slowly to matter.
fn rule(name: u8) -> SubSpec {
    let mut rule = rules(LIMIT, 24 * HOUR, 24 * HOUR, 500).remove(0);
    rule.identity = CounterIdentity([name; 16]);
    if name % 2 == 1 {
        let plan = GcraPlan::new(1, HOUR, LIMIT, 1_024 * HOUR);
        rule.plan = Plan::Gcra(plan.with_lineage(name.into()));
    }
    rule
}

impl Member {
    /// Switches to a table that inherits the rows. Returns the old one, for [`Member::end_copy`].
    pub(super) fn switch(&mut self, rules: Vec<SubSpec>) -> Arc<Table<RawMem>> {
        self.switch_listing(rules.len(), rules)
    }

    /// The same for the rules with these names. Removed rules are retained, as in a runtime.
    fn switch_to(&mut self, mut names: Vec<u8>) -> Arc<Table<RawMem>> {
        let listed = names.len();
        let held = self.rules.iter().map(|rule| rule.identity.0[0]);
        names.extend(Vec::from_iter(held.filter(|name| !names.contains(name))));
        self.switch_listing(listed, names.into_iter().map(rule).collect())
    }

    fn switch_listing(&mut self, listed: usize, rules: Vec<SubSpec>) -> Arc<Table<RawMem>> {
        let mut limiters = Vec::from_iter(rules.iter().map(limiter));
        for retained in &mut limiters[listed..] {
            retained.digest = LimiterSpec::UNLISTED;
        }
        let fresh = Table::private(1 << 20, &rules).unwrap();
        let old = Arc::new(std::mem::replace(&mut self.table, fresh));
        self.table.inherit(&rules, &old, &self.rules);
        let reload = Reload {
            old_table: &*old,
            table: &self.table,
            is_copying: true,
            rules: &rules,
            members_hint: 2,
            tunables: Tunables::default(),
            limiters,
            keys: None,
            node_tunables: node_tunables(),
        };
        let now = self.now();
        (self.pump).reload(reload, &mut self.node, &mut Grants::default(), now);
        self.rules = rules;
        old
    }

    pub(super) fn end_copy(&mut self, old: &Table<RawMem>) {
        self.table.take_over(old, &|| self.time, &mut || {});
        self.pump.end_copy();
    }

    fn index_of(&self, name: u8) -> Option<RuleIdx> {
        let at = self
            .rules
            .iter()
            .position(|rule| rule.identity.0[0] == name);
        at.map(|at| at.try_into().unwrap())
    }

    fn charge(&self, name: u8, n: u64) -> bool {
        let charge = |at| {
            let mut charges = [Charge::new(at, key(n), 1, Mode::Enforce, 0)];
            self.table.decide(&mut charges, self.time);
        };
        self.index_of(name).map(charge).is_some()
    }

    fn usage(&self, name: u8, n: u64) -> Option<u64> {
        Some(
            self.table
                .read(self.index_of(name)?, key(n), self.time)
                .used,
        )
    }
}

// spec: rel-1, rel-2, rel-5
#[test]
fn no_hit_is_lost_or_repeated_while_rules_come_and_go() {
    for seed in 0..6_u32 {
        let mut state = seed;
        let mut below = |n: u32| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            u8::try_from((state >> 8) % n).unwrap()
        };
        let mut pair = Pair::new(&[rule(0), rule(1)]);
        let mut hits = BTreeMap::<(u8, u64), u64>::new();
        let mut copying = [None, None];
        for _ in 0..3_000 {
            let at = usize::from(below(2));
            let member = &mut pair.members[at];
            match (below(40), copying[at].take()) {
                (0, None) if !member.pump.is_rereading() => {
                    // The first two stay, but anywhere in the order.
                    let mut names = Vec::from_iter((0..6).filter(|n| *n < 2 || below(2) == 0));
                    names.sort_by_cached_key(|_| below(100));
                    copying[at] = Some(member.switch_to(names));
                }
                (1..=2, Some(old)) => member.end_copy(&old),
                (choice, old) => {
                    copying[at] = old;
                    let name = below(6);
                    let n = below(20).into();
                    match choice < 15 {
                        true => pair.step(),
                        false if member.charge(name, n) => *hits.entry((name, n)).or_default() += 1,
                        false => {}
                    }
                }
            }
            for ((name, n), hits) in &hits {
                let used = pair.members[at].usage(*name, *n).filter(|_| below(50) == 0);
                assert!(
                    used <= Some(*hits),
                    "seed {seed}: {used:?} of {hits} under {name}"
                );
            }
        }
        for (member, old) in pair.members.iter_mut().zip(copying) {
            old.inspect(|old| member.end_copy(old));
        }
        pair.run(SECOND);
        for member in &mut pair.members {
            let old = member.switch_to((0..6).collect());
            member.end_copy(&old);
        }
        pair.run(6 * SECOND);
        for (member, ((name, n), hits)) in pair
            .members
            .iter()
            .flat_map(|m| hits.iter().map(move |h| (m, h)))
        {
            assert_eq!(
                member.usage(*name, *n),
                Some(*hits),
                "seed {seed}: key {n} under {name}"
            );
        }
    }
}

// spec: rel-3, link-20
#[test]
fn peers_learn_which_rules_a_reload_has_added_and_removed() {
    let mut pair = Pair::new(&[rule(0)]);
    let mut reload = |at: usize, names: &[u8]| {
        let old = pair.members[at].switch_to(names.to_vec());
        pair.members[at].end_copy(&old);
        pair.run(SECOND / 10);
        let unknown = |m: &Member| m.node.peers().map(|p| p.differences.not_here.len()).sum();
        pair.members.each_ref().map::<_, usize>(unknown)
    };
    assert_eq!(reload(0, &[2, 0, 4]), [0, 2]);
    assert_eq!(reload(1, &[0, 4]), [0, 1]);
    assert_eq!(reload(0, &[0]), [1, 0]);
}

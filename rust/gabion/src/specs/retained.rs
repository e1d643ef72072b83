//! Keeps the counters of removed rules in the table, so that a rule that returns goes on from its
//! counts. Otherwise a reload that drops a rule by mistake would give every client a new quota.
//! spec: ret-1
//!
//! A retained rule follows the configured rules in the table. It is not enforced or charged, but is
//! still replicated and saved. It is retained for a day, or until its hits have expired if that is
//! sooner. The first reload after that frees its memory.

use std::collections::{BTreeMap, BTreeSet};

use gabion_admit::{Pacing, Plan};
use gabion_node::LimiterSpec;
use gabion_node::limits::RETENTION_NS;
use gabion_rule::Monotonic;
use gabion_table::SubSpec;
use gabion_table::limits::RULES_MAX;

use super::TableSpecs;

/// The id by which a rule's counters are recognised across reloads. For a token bucket it is the
/// *lineage*, which does not depend on the rate or the burst.
pub fn counter_name(spec: &SubSpec) -> u64 {
    spec.plan.lineage().unwrap_or_else(|| spec.identity.short())
}

/// The removed rules that a table still holds, after its configured ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retained {
    /// The end of each rule's retention, by [`counter_name`].
    until: BTreeMap<u64, Monotonic>,
}

/// A removed rule whose counters stay.
struct Removed {
    /// Its index in the earlier table.
    index: usize,
    /// Its `counter_name`.
    name: u64,
    /// The end of its retention.
    until: Monotonic,
}

impl Retained {
    /// Appends to `specs` the rules of `before` that it lacks, and returns them. `self` describes
    /// `before`.
    ///
    /// `wanted` filters by [`counter_name`], for callers with several tables. `fits` returns
    /// whether a table can hold these rules; if not, those that were removed first are left out.
    #[must_use]
    pub fn carry_over(
        &self,
        before: &TableSpecs,
        specs: &mut TableSpecs,
        now: Monotonic,
        wanted: impl Fn(u64) -> bool,
        fits: impl Fn(&[SubSpec]) -> bool,
    ) -> Retained {
        let configured: BTreeSet<u64> = specs.table.iter().map(counter_name).collect();
        let mut removed = Vec::new();
        for (index, spec) in before.table.iter().enumerate() {
            let name = counter_name(spec);
            // A rule that was already retained keeps its deadline, so reloads do not extend it.
            let known = self.until.get(&name).copied();
            let until = known.unwrap_or_else(|| now + retention_ns(&spec.plan));
            if now < until && !configured.contains(&name) && wanted(name) {
                removed.push(Removed { index, name, until });
            }
        }

        let first = specs.table.len();
        let mut kept = removed.len().min(RULES_MAX.saturating_sub(first));
        let tables = removed.iter().map(|rule| before.table[rule.index].clone());
        specs.table.extend(tables);
        // Halving finds a number that fits in few tries. Earlier removals are at the end of the
        // list, so those are dropped first.
        while kept > 0 && !fits(&specs.table[..first + kept]) {
            kept /= 2;
        }
        if kept < removed.len() {
            let rules = removed.len() - kept;
            tracing::warn!(
                event = "retention_dropped",
                rules,
                "the table has no space to retain removed rules' counts"
            );
        }
        specs.table.truncate(first + kept);
        removed.truncate(kept);

        for rule in &removed {
            // Pacing divides a limit among the members. A retained rule enforces no limit, so it
            // gets `Fast`, which has no shares.
            let mut pump = before.pump[rule.index].clone();
            pump.plan = pump.plan.paced(Pacing::Fast);
            specs.pump.push(pump);
            specs.limiters.push(LimiterSpec {
                // The rule is no longer part of the configuration that peers compare.
                digest: LimiterSpec::UNLISTED,
                ..before.limiters[rule.index]
            });
            specs.names.push(before.names[rule.index].clone());
        }
        let until = removed.iter().map(|rule| (rule.name, rule.until));
        Retained {
            until: until.collect(),
        }
    }

    /// How many rules are retained.
    pub fn count(&self) -> usize {
        self.until.len()
    }
}

/// How long a removed rule is retained: no longer than its hits can count.
fn retention_ns(plan: &Plan) -> u64 {
    plan.lifetime_ns().min(RETENTION_NS)
}

#[cfg(test)]
mod tests {
    use gabion_rule::RuleTable;
    use gabion_rule::policy::parse_limits;

    use super::*;

    const HOUR_NS: u64 = 3_600_000_000_000;

    /// Each rule is written `NAME RATE`, and counts a descriptor of its name.
    fn specs(rules: &[&str]) -> TableSpecs {
        let rule = |text: &&str| {
            let (name, rate) = text.split_once(' ').expect("a name and a rate");
            format!("{{name: {name}, domain: d, rate: {rate}, descriptors: [{{key: {name}}}]}}")
        };
        let rules: Vec<_> = rules.iter().map(rule).collect();
        let policy = parse_limits("test", &format!("limits: [{}]", rules.join(", ")));
        let table = RuleTable::build(policy.expect("a policy").rules).expect("rules");
        TableSpecs::of(&table)
    }

    #[test]
    fn a_removed_rule_stays_for_a_day_or_until_its_hits_expire() {
        let mut active = specs(&["a 1r/y", "b 1r/y", "c 1r/h", "d 1r/d, burst: 9"]);
        let mut retained = Retained::default();
        for (hours, rules, kept) in [
            (0, &["a 2r/y", "d 2r/d, burst: 5"][..], 2),
            (2, &["a 2r/y"], 2),
            (23, &["a 2r/y"], 2),
            (25, &["a 2r/y"], 1),
            (25, &["d 1r/d, burst: 9"], 1),
            (50, &["d 1r/d, burst: 9"], 0),
        ] {
            let mut next = specs(rules);
            let now = Monotonic::from_nanos(hours * HOUR_NS);
            retained = retained.carry_over(&active, &mut next, now, |_| true, |_| true);
            assert_eq!(retained.count(), kept, "after {hours} hours");
            let lengths = [next.table.len(), next.pump.len(), next.limiters.len()];
            assert_eq!(lengths, [rules.len() + kept; 3]);
            active = next;
        }
    }

    #[test]
    fn removed_rules_are_evicted_for_configured_rules() {
        let before = specs(&["a 1r/y", "b 1r/y", "c 1r/y", "d 1r/y"]);
        let mut next = specs(&["e 1r/y"]);
        let fits = |rules: &[SubSpec]| rules.len() <= 3;
        let retained =
            Retained::default().carry_over(&before, &mut next, Monotonic::ZERO, |_| true, fits);
        assert_eq!(retained.count(), 2);
        assert_eq!(next.table[1..], before.table[..2]);
    }
}

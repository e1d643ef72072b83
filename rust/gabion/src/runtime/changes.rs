//! Compares two rule tables: which rules are added, removed or changed, and whether a changed rule
//! keeps its counts.
//!
//! A reload logs the result, and `gabiond check` can show it in advance, so that an operator learns
//! when an edit resets counts. Rules are paired by domain and name. A changed rule keeps its counts
//! if its `CounterIdentity` is the same, or for a token bucket its [lineage](RuleTable::lineage).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gabion_observe::masking::masked_description;
use gabion_rule::config::{Difference, differences};
use gabion_rule::dependencies::Comparison;
use gabion_rule::{Rule, RuleTable};
use gabion_support::prose::listed;

/// The change to one rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The rule's domain.
    pub domain: String,
    /// The rule's name.
    pub rule: String,
    /// The kind of change.
    pub what: What,
}

/// The kind of change to a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// The rule was added; holds its description.
    Added(String),
    /// The rule was removed.
    Removed,
    /// Some of the rule's options changed, or an attribute or a flag that it reads.
    Changed {
        /// Each changed option's name, old value and new value.
        parts: Vec<Difference>,
        /// Whether its counts are kept.
        kept: bool,
    },
}

impl Change {
    fn new(rule: &Rule, what: What) -> Self {
        Change {
            domain: rule.domain.clone(),
            rule: rule.name.clone(),
            what,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {} of domain {}: ", self.rule, self.domain)?;
        match &self.what {
            What::Added(text) => write!(f, "added: {}", masked_description(text)),
            What::Removed => f.write_str("removed"),
            What::Changed { parts, kept } => {
                for (i, Difference { setting, old, new }) in parts.iter().enumerate() {
                    let comma = if i == 0 { "" } else { ", " };
                    let values = masked_description(&format!("{old} -> {new}"));
                    write!(f, "{comma}{setting} {values}")?;
                }
                f.write_str(if *kept {
                    "; its counts are kept"
                } else {
                    "; its bans and exemptions end, and its counts are reset"
                })
            }
        }
    }
}

/// Lists added and changed rules in the order of `after`, followed by removed ones.
pub fn changes(before: &RuleTable, after: &RuleTable) -> Vec<Change> {
    // Reversed, so that `pop` pairs rules of the same name in their order. Those left over have
    // been removed.
    let mut old: BTreeMap<(&str, &str), Vec<&Rule>> = BTreeMap::new();
    for rule in before.rules().iter().rev() {
        old.entry((&rule.domain, &rule.name))
            .or_default()
            .push(rule);
    }
    let mut found = Vec::new();
    // A rule also changes if a derived attribute or a flag that it reads has changed.
    let mut dependencies = Comparison::new(
        before.attributes().attributes(),
        after.attributes().attributes(),
    );
    let lineages = (0..=u16::MAX).take(before.rules().len());
    let lineages: BTreeSet<u64> = lineages.filter_map(|index| before.lineage(index)).collect();
    for (index, rule) in (0..=u16::MAX).zip(after.rules()) {
        let was = old.get_mut(&(rule.domain.as_str(), rule.name.as_str()));
        match was.and_then(Vec::pop) {
            None => {
                let description = rule.describe();
                found.push(Change::new(rule, What::Added(description)));
            }
            Some(was) => {
                let mut parts = differences(was, rule);
                parts.extend(dependencies.differences(was, rule));
                if !parts.is_empty() {
                    let kept = was.identity() == rule.identity()
                        || after
                            .lineage(index)
                            .is_some_and(|name| lineages.contains(&name));
                    found.push(Change::new(rule, What::Changed { parts, kept }));
                }
            }
        }
    }
    // The rules are taken from `before`, and not from `old`, so that they are listed in their
    // order.
    let gone = before.rules().iter().filter(|rule| {
        let left = old.get(&(rule.domain.as_str(), rule.name.as_str()));
        left.is_some_and(|left| left.iter().any(|other| std::ptr::eq(*other, *rule)))
    });
    found.extend(gone.map(|rule| Change::new(rule, What::Removed)));
    found
}

/// The end of a reload's summary, which names the rules whose counts are reset. It is empty if
/// there are none.
pub fn losses(changes: &[Change]) -> String {
    let restarted = changes
        .iter()
        .filter(|change| matches!(change.what, What::Changed { kept: false, .. }));
    match listed(restarted.map(|change| &change.rule)) {
        Some(rules) => format!("; counts, bans and exemptions start over under {rules}"),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_rule::policy::parse_limits;

    fn rules(limits: &str) -> RuleTable {
        let text = format!("limits: [{limits}]");
        RuleTable::build(parse_limits("test", &text).expect("good").rules).expect("rules")
    }

    fn described(before: &str, after: &str) -> Vec<String> {
        let changes = changes(&rules(before), &rules(after));
        changes.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_kind_of_change_is_named_once() {
        let before = "{name: a, domain: d, rate: 10r/h, descriptors: [{key: k}]}, \
            {name: b, domain: d, rate: 5r/m, descriptors: [{key: k}]}, \
            {name: c, domain: d, rate: 9r/s, burst: 20, descriptors: [{key: k}]}, \
            {name: d, domain: d, rate: 1r/s, descriptors: [{key: k}]}, \
            {name: same, domain: d, rate: 1r/d, descriptors: [{key: k}]}";
        let after = "{name: same, domain: d, rate: 1r/d, descriptors: [{key: k}]}, \
            {name: a, domain: d, rate: 20r/h, descriptors: [{key: k}]}, \
            {name: b, domain: d, rate: 5r/m, window: 1h, descriptors: [{key: k}]}, \
            {name: c, domain: d, rate: 9r/s, burst: 20, mode: dry_run, descriptors: [{key: k}]}, \
            {name: a, domain: other, rate: 7r/s, descriptors: [{key: k}]}";
        assert_eq!(
            described(before, after),
            [
                "rule a of domain d: rate 10r/h -> 20r/h; its counts are kept",
                "rule b of domain d: window 1m -> 1h, bucket 1m -> 1h, pace exact -> fast; its \
                 bans and exemptions end, and its counts are reset",
                "rule c of domain d: mode enforce -> dry_run; its counts are kept",
                "rule a of domain other: added: a domain=other [k=*] rate=7r/s window=1s \
                 (limit 7) mode=enforce pace=fast",
                "rule d of domain d: removed",
            ]
        );
        assert_eq!(described(before, before), Vec::<String>::new());
    }

    // spec: rule-13
    #[test]
    fn whatever_changes_a_verdict_is_named_and_changes_the_digest() {
        const POLICY: &str = "
flags: {launch: {default: 'on'}}
attributes:
  user: {capture: {from: path, pattern: '/u/{}'}}
  plan: {lookup: {from: user, values: {acme: pro, bolt: pro}}}
  ip: {client_address: {trusted_proxies: [10.0.0.0/8, 192.0.2.1]}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: token}], rate: 1r/d,
   tiers: {by: plan, rates: {pro: 2r/d, max: 9r/d}}}
- {name: per_ip, domain: d, match: request, descriptors: [{key: ip}], rate: 1r/s, if_flag: launch}
- {name: login, domain: d, descriptors: [{key: k}], rate: 1r/s, ban: 1m}";
        let table = |text: &str| {
            let policy = gabion_rule::policy::parse_file("test", text).expect("a policy");
            RuleTable::with_attributes(policy.rules, &policy.attributes).expect("rules")
        };
        let before = table(POLICY);
        for (from, to, index, expected) in [
            (
                "acme: pro",
                "acme: max",
                0,
                "lookup plan of 1 key: pro -> max",
            ),
            (
                "acme: pro",
                "acme: pro, x: max, y: max",
                0,
                "lookup plan of 2 keys: none -> max",
            ),
            (
                "/u/",
                "/v/",
                0,
                "user (capture /u/{} of path) -> user (capture /v/{} of path)",
            ),
            (
                "10.0.0.0/8",
                "0.0.0.0/0",
                1,
                "of ip [10.0.0.0/8, ...] -> [0.0.0.0/0, ...]",
            ),
            (
                "'on'",
                "25%",
                1,
                "flag launch (default on) -> launch (default 25%)",
            ),
            ("if_flag", "unless_flag", 1, "unless_flag none -> launch"),
            ("ban: 1m", "ban: 1h", 2, "ban 1m -> 1h"),
        ] {
            let after = table(&POLICY.replace(from, to));
            let found = changes(&before, &after);
            assert_eq!(found.len(), 1, "{to}: {found:?}");
            assert!(found[0].to_string().contains(expected), "{}", found[0]);
            let differs = |rule: &usize| before.digests()[*rule] != after.digests()[*rule];
            assert_eq!(Vec::from_iter((0..3).filter(differs)), [index], "{to}");
        }
        let reordered = table(&POLICY.replace("10.0.0.0/8, 192.0.2.1", "192.0.2.1, 10.0.0.0/8"));
        assert_eq!(changes(&before, &reordered), []);
        assert_eq!(before.digests(), reordered.digests());
    }

    #[test]
    fn other_descriptors_start_new_counters() {
        let was = "{name: a, domain: d, rate: 10r/h, descriptors: [{key: k}]}";
        let is = "{name: a, domain: d, rate: 10r/h, descriptors: [{key: k, value: v}]}";
        let described = described(was, is);
        assert_eq!(described.len(), 1);
        assert!(
            described[0].ends_with("its counts are reset"),
            "{described:?}"
        );
    }
}

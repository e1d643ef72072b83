//! Finds the lookups whose keys are customers, and the rules that bill them. spec: use-7

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use gabion_admit::period::{DAY_NS, Periods};
use gabion_rule::attributes::Attribute;
use gabion_rule::lists::{Snapshot, entries_of, is_lookup, list_of};
use gabion_rule::{ClusterTime, Rule, RuleIdx, RuleTable, flag_name};
use gabion_table::SubSpec;

use crate::history::{SECOND_NS, rule_id};

const HOUR_NS: u64 = DAY_NS / 24;
/// Times that differ by no more than this count as the same. Members notice one thing at slightly
/// different times, and one report of it is enough.
const SAME_TIME_S: u64 = 5;

/// A lookup under whose keys some rule counts what may be billed.
pub struct Tracked {
    /// The lookup's name.
    pub name: String,
    /// The attribute whose values are its keys.
    pub(crate) from: String,
    /// See [`lookup_id`].
    pub(super) id: u64,
    /// The ids that the policy's other derived attributes have as lookups. See `owns`.
    others: Vec<u64>,
    attribute: Attribute,
    /// The entries that are written in the policy, which take time to index.
    written: OnceLock<Option<Arc<Snapshot>>>,
    /// For how long an export can need a name.
    pub(super) kept_s: u64,
    /// The periods that an export of it can be about.
    periods: Vec<Periods>,
    /// See [`round_of`].
    rounds: Vec<Periods>,
    /// The [`rule_id`] of each rule that its export lists.
    pub(super) rules: Vec<u64>,
    /// The rules whose requests record a name in this lookup: those in `rules`, and the rules that
    /// another lookup's export lists with this lookup's values.
    pub(super) naming_rules: Vec<RuleIdx>,
    /// Whether any of the naming rules counts by this lookup's values. A key whose value changes
    /// then leaves a counter behind, so the old entry counts as having left.
    pub(super) counts_by_value: bool,
}

/// 32 bits of the hash of the attribute that has a lookup's keys, above 32 of the hash of the
/// lookup's name. So the upper half survives a renaming of the lookup.
fn lookup_id(attribute: &Attribute) -> u64 {
    let from = attribute.derivation.inputs().next().unwrap_or_default();
    flag_name(from) << 32 | flag_name(&attribute.name) >> 32
}

/// The *rounds* in each of which a customer is named again. They are the rule's periods, but no
/// shorter than an hour, since names would otherwise take more gossip than counts. A rule without
/// such periods gets rounds of an eighth of its length, or an hour if that is longer.
fn round_of(rule: &Rule) -> Option<Periods> {
    let length_ns = rule.algorithm.period_ns();
    let periods = periods_of(rule).filter(|_| length_ns >= HOUR_NS);
    periods.or_else(|| Periods::of_epochs((length_ns / 8).max(HOUR_NS), 1))
}

/// The first second after `time_s` with which any of these periods starts.
fn next_start_s(all: &[Periods], time_s: u64) -> u64 {
    let time = ClusterTime::from_nanos(time_s.saturating_mul(SECOND_NS));
    let spans = all.iter().map(|periods| periods.span(periods.at(time)));
    let ends = spans.map(|span| span.end.as_nanos().div_ceil(SECOND_NS));
    ends.min().unwrap_or(u64::MAX)
}

/// The periods of a fixed window; `None` for any other kind of rule.
pub(super) fn periods_of(rule: &Rule) -> Option<Periods> {
    Periods::of(&SubSpec::of(rule).plan)
}

fn has_periods(rule: &Rule) -> bool {
    rule.calendar.is_some() || periods_of(rule).is_some()
}

/// Whether a rule's key depends on an attribute.
pub fn counts_by(rules: &RuleTable, rule: &Rule, name: &str) -> bool {
    let mut parts = rule.descriptors.iter();
    parts.any(|part| rules.scope(rule).follows(&part.key, name.as_bytes()))
}

/// Whether a rule is billed by the values of the attribute `from`: all that it counts by is that
/// attribute or is derived from it, and it has periods or tiers, or lasts an hour or more.
fn is_billed_by(rules: &RuleTable, rule: &Rule, from: &str) -> bool {
    let mut keys = rule.descriptors.iter().map(|descriptor| &descriptor.key);
    // `descriptors` are the parts of the rule's key, and `tiers` are its limits by key. A rule
    // without parts has one counter for all, and a concurrency limit has no usage to invoice.
    !rule.descriptors.is_empty()
        && !rule.is_concurrency()
        && (has_periods(rule) || rule.tiers.is_some() || rule.algorithm.period_ns() >= HOUR_NS)
        && keys.all(|key| rules.scope(rule).follows(key, from.as_bytes()))
}

/// Whether a rule is billed by a lookup that is earlier in a chain, and from whose values `name`
/// follows. With `api_key` to `account` to `plan`, the lookup `account` is above `plan`.
fn is_billed_above(rules: &RuleTable, rule: &Rule, name: &str) -> bool {
    let scope = rules.scope(rule);
    scope
        .iter()
        .filter(|above| is_lookup(above) && scope.follows(name.as_bytes(), above.name.as_bytes()))
        .flat_map(|above| above.derivation.inputs())
        .any(|from| is_billed_by(rules, rule, from))
}

impl Tracked {
    pub(crate) fn all(rules: &RuleTable) -> impl Iterator<Item = Tracked> + '_ {
        let attributes = rules.attributes().attributes().iter();
        attributes.filter_map(|attribute| Tracked::of(rules, attribute))
    }

    /// Returns `None` unless the attribute is a lookup of keys, not networks, by which some rule is
    /// billed.
    pub fn of(rules: &RuleTable, attribute: &Attribute) -> Option<Tracked> {
        if !is_lookup(attribute) || list_of(attribute).is_some_and(|list| list.has_networks) {
            return None;
        }
        let from = attribute.derivation.inputs().next()?;
        let mut billed = Vec::new();
        let mut naming = Vec::new();
        let mut counts_by_value = false;
        for (rule, index) in rules.rules().iter().zip(0..=RuleIdx::MAX) {
            // Whether the rule's key depends on this lookup's value, such as the plan.
            let has_value = counts_by(rules, rule, &attribute.name);
            if is_billed_by(rules, rule, from) {
                billed.push(rule_id(rules, index));
                // The value matters if the rule counts by it alone, or by it within periods.
                // Without periods, a new value is meant to start a new count, as when the value is
                // a billing cycle.
                counts_by_value |=
                    is_billed_by(rules, rule, &attribute.name) || has_value && has_periods(rule);
            } else if has_value && is_billed_above(rules, rule, from) {
                // The rule is billed by another lookup, whose values are this lookup's keys.
                counts_by_value = true;
            } else {
                continue;
            }
            naming.push((index, rule));
        }
        let each_rule = || naming.iter().map(|(_, rule)| *rule);
        let period_s = each_rule().map(|rule| rule.algorithm.period_ns()).max()? / SECOND_NS;
        let id = lookup_id(attribute);
        let all = rules.attributes().attributes().iter().map(lookup_id);
        let mut tracked = Tracked {
            name: attribute.name.clone(),
            from: from.to_owned(),
            id,
            others: all.filter(|other| *other != id).collect(),
            attribute: attribute.clone(),
            written: OnceLock::new(),
            // An export covers the current and the previous period. The extra eighth allows for
            // months that are longer than their mean length.
            kept_s: 2 * period_s + period_s / 8 + 60,
            periods: each_rule().filter_map(periods_of).collect(),
            rounds: each_rule().filter_map(round_of).collect(),
            rules: billed,
            naming_rules: naming.iter().map(|(index, _)| *index).collect(),
            counts_by_value,
        };
        tracked.periods.dedup();
        tracked.rounds.dedup();
        Some(tracked)
    }

    /// Whether its entries are written in the policy.
    pub(super) fn is_written(&self) -> bool {
        list_of(&self.attribute).is_none()
    }

    /// Its present entries; `None` until its source has given any.
    pub fn entries(&self) -> Option<Arc<Snapshot>> {
        match list_of(&self.attribute) {
            Some(list) => list.snapshot(),
            None => self
                .written
                .get_or_init(|| entries_of(&self.attribute))
                .clone(),
        }
    }

    /// Its present entries, unless they are only the good rows of a faulty list.
    pub(super) fn whole_entries(&self) -> Option<Arc<Snapshot>> {
        self.entries().filter(|entries| !entries.is_partial())
    }

    /// Whether this member has had the version of the list with this digest (hash of its entries),
    /// and has since replaced it. Only recent versions are remembered.
    pub(super) fn has_replaced(&self, digest: u64) -> bool {
        list_of(&self.attribute).is_some_and(|list| list.status().earlier.contains(&digest))
    }

    /// Whether the names under an id are this lookup's. That includes those of a lookup of the same
    /// keys that the policy no longer has, since it may have been renamed.
    pub(super) fn owns(&self, id: u64) -> bool {
        self.has_keys_of(id) && !self.others.contains(&id)
    }

    /// Whether the lookup with this id takes its keys from the same attribute.
    pub(super) fn has_keys_of(&self, id: u64) -> bool {
        id >> 32 == self.id >> 32
    }

    /// Whether `entries` no longer lead to the counters of a key with a value.
    pub(super) fn lacks(&self, entries: &Snapshot, key: &[u8], value: &[u8]) -> bool {
        let present = entries.get(key);
        present.is_none_or(|present| self.counts_by_value && present != value)
    }

    /// When the next period of any rule starts; `u64::MAX` if no rule has periods.
    pub(super) fn next_period_s(&self, time_s: u64) -> u64 {
        next_start_s(&self.periods, time_s)
    }

    /// When a customer who is named at `time_s` must be named again. See `round_of`.
    pub(super) fn round_end_s(&self, time_s: u64) -> u64 {
        next_start_s(&self.rounds, time_s)
    }

    /// Whether `time_s` is so much later than `known_s` that it can change an export: by more than
    /// a few seconds, or in a later period.
    pub(super) fn is_later(&self, time_s: u64, known_s: u64) -> bool {
        time_s > known_s
            && (time_s - known_s > SAME_TIME_S || time_s >= self.next_period_s(known_s))
    }
}

/// The [`rule_id`] of each rule that an export of some lookup lists.
pub fn billed_rules(rules: &RuleTable) -> BTreeSet<u64> {
    Tracked::all(rules)
        .flat_map(|tracked| tracked.rules)
        .collect()
}

/// For how long the export of any of these lookups can need a name.
pub(super) fn longest_kept_s(lookups: &[Tracked]) -> u64 {
    lookups.iter().map(|lookup| lookup.kept_s).fold(0, u64::max)
}

/// Whether any request under this policy names a customer.
pub fn is_billed(rules: &RuleTable) -> bool {
    Tracked::all(rules).next().is_some()
}

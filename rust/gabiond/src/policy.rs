//! One configuration: the rules, and everything that gabiond derives from them.
//!
//! A [`Policy`] is built at the start and at each reload, and decisions only read it. It wraps the
//! runtime's rule set, and adds precomputed response fields, statistics, and flags that let a
//! decision skip features which no rule uses. Its arrays have an element for each rule, followed by
//! one for each time unit of *limit overrides*, the limits that a request can state for itself.
//!
//! The engine decides each request under one policy. This module also implements the traits through
//! which the shared pipeline and runtime read it. The *reference service* is envoyproxy/ratelimit,
//! whose rules and responses gabiond can imitate. Under an *exact* rule, one member owns each key,
//! and a request needs a *grant* of quota from that owner.

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion::runtime::{self, Resources, Ruleset};
use gabion_admin::control::Registry;
use gabion_pipeline::Rules;
use gabion_pipeline::stats::RuleStats;
use gabion_rule::policy::FlagSpec;
use gabion_rule::{CounterIdentity, KeyHasher, Overdraft, OverrideUnit, RuleIdx, RuleTable};

use crate::config::{Answers, ForwardAuth, Storage};
use crate::observe::{Before, Counted, Values};
use crate::reference::{Active, Process, Reference};
use crate::shown::Shown;
use crate::tally::RuleTally;
use crate::{Counters, overrides};
use gabion_pipeline::stats::RuleCounts;

/// What a [`Policy`] is made from.
#[derive(Debug)]
pub struct PolicyParts {
    /// The rules.
    pub rules: Arc<RuleTable>,
    /// Hashes values into counter keys.
    pub hasher: KeyHasher,
    /// The counters, in the order of the rules; `None` if there are no rules.
    pub counters: Option<Arc<Counters>>,
    /// Whether the counters of [`crate::overrides`] follow those of the rules.
    pub overrides: bool,
    /// The size limits of a request.
    pub bounds: Storage,
    /// What responses carry besides the verdict.
    pub answers: Answers,
    /// The declared flags.
    pub flags: Vec<FlagSpec>,
    /// What operators' commands have changed: each rule's reset generation, which a reset raises,
    /// and the overrides of flags.
    pub orders: Arc<Registry>,
    /// The most sets of values that get metric series of their own.
    pub value_series: usize,
}

/// The settings of a policy, apart from its rules. Fields that `PolicyParts` also has mean the
/// same.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// Set if the process runs on the reference service's environment.
    pub(crate) process: Option<&'static Process>,
    pub(crate) overrides: bool,
    pub(crate) bounds: Storage,
    pub(crate) answers: Answers,
    pub(crate) value_series: usize,
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
}

/// One configuration, as decisions need it. It never changes.
#[derive(Debug)]
pub struct Policy {
    pub(crate) ruleset: Ruleset,
    pub(crate) settings: Settings,
    /// The response fields of each rule, and then of each unit of limit overrides.
    pub(crate) shown: Box<[Shown]>,
    /// The statistics, in the order of `shown`.
    pub(crate) tallies: Box<[Arc<RuleTally>]>,
    /// For rules whose metrics have a series for each value.
    pub(crate) values: Option<Values>,
    /// Whether any rule is in the reference service's `quota_mode`, which response metadata
    /// reports.
    pub(crate) any_quota: bool,
    /// Whether any rule records the hits of denied requests.
    pub(crate) any_overdraft: bool,
    /// Whether limit overrides record the hits of denied requests. They do so as the reference
    /// service does, if any rule comes from its configuration.
    pub(crate) override_overdraft: Overdraft,
    /// Set if responses must look like those of envoyproxy/ratelimit.
    pub(crate) reference: Option<Reference>,
    /// Whether a request may have to wait (*park*) for other members, or may hold slots, as under a
    /// concurrency limit.
    pub(crate) may_park: bool,
    /// Whether any exact rule is charged after the response. A request then keeps its grant until
    /// the response is reported.
    pub(crate) holds_grants: bool,
    /// Whether limit overrides ask the owners of their keys, as exact rules do.
    exact_overrides: bool,
}

impl Rules for Policy {
    fn table(&self) -> &RuleTable {
        self.ruleset.table()
    }

    fn hasher(&self) -> &KeyHasher {
        self.ruleset.hasher()
    }

    fn generation(&self, rule: RuleIdx) -> u32 {
        Rules::generation(&self.ruleset, rule)
    }

    fn flag(&self, flag: gabion_rule::FlagIdx) -> Option<gabion_rule::Share> {
        self.ruleset.flag(flag)
    }
}

impl runtime::Policy for Policy {
    /// gabiond does not see a request end, so its slots are kept under leases that expire.
    const HAS_LEASES: bool = true;

    fn ruleset(&self) -> &Ruleset {
        &self.ruleset
    }

    fn stats(&self, rule: usize) -> Option<&RuleStats> {
        Some(&self.tallies.get(rule)?.stats)
    }

    fn overrides(&self) -> &[OverrideUnit] {
        if self.settings.overrides {
            &OverrideUnit::ALL
        } else {
            &[]
        }
    }

    fn exact_names(&self) -> BTreeSet<u64> {
        let all = (0..=RuleIdx::MAX).take(self.shown.len());
        all.filter_map(|index| self.exact_name(index)).collect()
    }

    fn moved_to(&self, resources: Resources) -> Self {
        Self::of(
            self.ruleset.moved_to(resources),
            self.settings.clone(),
            Some(self),
        )
    }
}

impl Policy {
    /// Builds a policy from its parts. Rules that `before` has under the same domain and name keep
    /// their statistics.
    pub fn new(parts: PolicyParts, before: Option<&Policy>) -> Self {
        let resources = Resources {
            hasher: parts.hasher,
            counters: parts.counters,
            registry: parts.orders,
            slot_memory: before.map_or_else(Arc::default, |p| Arc::clone(&p.ruleset.slot_memory)),
            denied_keys: before.and_then(|before| before.ruleset.denied_keys.clone()),
        };
        let settings = Settings {
            process: None,
            overrides: parts.overrides,
            bounds: parts.bounds,
            answers: parts.answers,
            value_series: parts.value_series,
            forward_auth: None,
        };
        Self::of(
            Ruleset::new(parts.rules, parts.flags, resources),
            settings,
            before,
        )
    }

    /// Derives a policy from its rules. Statistics carry over from the policy `before`.
    pub(crate) fn of(ruleset: Ruleset, settings: Settings, before: Option<&Policy>) -> Self {
        let table = &*ruleset.rules;
        let rules = table.rules();
        let mut tallies = ruleset.inherit(before.map(|before| (&before.ruleset, &*before.tallies)));
        // The statistics of limit overrides follow those of the rules, and always carry over.
        match before {
            Some(old) => tallies.extend_from_slice(&old.tallies[old.rules().rules().len()..]),
            None => tallies.extend(OverrideUnit::ALL.map(|_| Arc::default())),
        }
        let units = OverrideUnit::ALL.into_iter().map(Shown::of_unit);
        let values_before = before.and_then(|before| {
            Some(Before {
                values: before.values.as_ref()?,
                rules: before.rules().rules(),
                tallies: &before.tallies,
            })
        });
        let mut overdrafts = rules.iter().map(|rule| rule.overdraft);
        let exact_overrides = settings.overrides && overrides::are_exact(table);
        Self {
            may_park: table.may_park() || exact_overrides,
            holds_grants: gabion::exact::holds_grants(table),
            exact_overrides,
            values: Values::new(settings.value_series, rules, &tallies, values_before),
            reference: Reference::new(table, settings.process),
            any_quota: rules.iter().any(|rule| rule.quota),
            any_overdraft: overdrafts.clone().any(|mode| mode != Overdraft::Off),
            override_overdraft: overdrafts
                .find(|mode| *mode == Overdraft::Reference)
                .unwrap_or_default(),
            tallies: tallies.into(),
            shown: rules.iter().map(Shown::new).chain(units).collect(),
            settings,
            ruleset,
        }
    }

    /// The rules.
    pub fn rules(&self) -> &RuleTable {
        &self.ruleset.rules
    }

    /// The number by which members name the counters of a rule or a limit override; `None` unless
    /// those counters are exact.
    pub(crate) fn exact_name(&self, index: RuleIdx) -> Option<u64> {
        // An index beyond the rules is that of a unit of limit overrides.
        let Some(unit) = usize::from(index).checked_sub(self.rules().rules().len()) else {
            return self.rules().exact_name(index);
        };
        if !self.exact_overrides {
            return None;
        }
        Some(OverrideUnit::ALL.get(unit)?.identity().short())
    }

    /// The parts of this policy that the reference service's responses need.
    pub(crate) fn active(&self) -> Active<'_> {
        Active {
            rules: self.rules(),
            shown: &self.shown,
            process: self.settings.process,
        }
    }

    /// The flags that rules may name.
    pub fn flags(&self) -> &[FlagSpec] {
        &self.ruleset.flags
    }

    /// The counter table; `None` if there are no rules.
    pub fn counters(&self) -> Option<&Arc<Counters>> {
        self.ruleset.counters.as_ref()
    }

    /// The name, domain and counter identity of a rule, or of a limit override in `domain`.
    pub(crate) fn identify<'p>(
        &'p self,
        index: RuleIdx,
        domain: &'p [u8],
    ) -> Option<(&'p str, &'p str, CounterIdentity)> {
        let at = usize::from(index);
        if let Some(rule) = self.rules().rule(index) {
            let identity = *self.rules().identities().get(at)?;
            return Some((&rule.name, &rule.domain, identity));
        }
        let unit = OverrideUnit::ALL.get(at - self.rules().rules().len())?;
        let domain = std::str::from_utf8(domain).unwrap_or_default();
        Some((&self.shown.get(at)?.text.name, domain, unit.identity()))
    }

    /// The statistics of this unit's limit overrides.
    pub fn override_counts(&self, unit: OverrideUnit) -> RuleCounts {
        self.counts(usize::from(overrides::index(
            self.rules().rules().len(),
            unit,
        )))
    }

    /// The per-value statistics of rules with `metric_values`, each with its rule's index.
    pub fn counts_by_value(&self) -> Vec<(usize, Counted)> {
        let values = self.values.as_ref();
        values.map_or_else(Vec::new, |values| values.counts(&self.tallies))
    }

    /// The statistics of the rule at this index; zero if the index is out of range.
    pub fn counts(&self, rule: usize) -> RuleCounts {
        runtime::Policy::counts(self, rule)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gabion_pipeline::stats::Said;
    use gabion_rule::policy::parse_limits;

    fn policy(limits: &str, before: Option<&Policy>) -> Policy {
        let rules = parse_limits("test", &format!("limits: [{limits}]")).expect("good limits");
        let parts = PolicyParts {
            rules: Arc::new(RuleTable::build(rules.rules).expect("rules")),
            hasher: KeyHasher::new([7; 16]),
            counters: None,
            overrides: false,
            bounds: Storage {
                table_bytes: 1 << 20,
                override_cardinality: None,
                max_descriptor_count: 8,
                max_descriptor_bytes: 4_096,
                max_key_bytes: 4_096,
            },
            answers: Answers::default(),
            flags: Vec::new(),
            orders: Arc::default(),
            value_series: 0,
        };
        Policy::new(parts, before)
    }

    #[test]
    fn statistics_follow_rule_names_across_a_reload() {
        let a = "{name: a, domain: d, rate: 5r/s, descriptors: [{key: k}]}";
        let b = "{name: b, domain: d, rate: 9r/s, descriptors: [{key: k}]}";
        let wider = "{name: b, domain: d, rate: 90r/m, descriptors: [{key: k}]}";
        let before = policy(&format!("{a}, {b}"), None);
        before.tallies[0].add(Said::Allowed, false, 1);
        before.tallies[1].add(Said::Denied, false, 1);
        let after = policy(&format!("{wider}, {a}"), Some(&before));
        assert_eq!((after.counts(0).denied, after.counts(1).allowed), (1, 1));
        after.tallies[0].add(Said::Denied, false, 1);
        let gone = policy(a, Some(&after));
        assert_eq!(gone.counts(0).allowed, 1);
        assert_eq!(gone.counts(1), RuleCounts::default());
        let back = policy(&format!("{a}, {b}"), Some(&gone));
        assert_eq!(back.counts(1).denied, 0, "a re-added rule starts at 0");
    }
}

//! One configuration of a limiter, with what is precomputed from it so that requests need not.
//!
//! A [`Policy`] never changes, and a reload builds another. Each rule's [`RuleState`] outlives the
//! policy, so that metrics never fall, and so do the [`Labels`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use gabion_admit::Plan;
use gabion_admit::headers::RuleText;
use gabion_observe::overrides::override_unit_at;
use gabion_pipeline::run::Sole;
use gabion_pipeline::{Check, Location, Summary};
use gabion_rule::policy::FlagSpec;
use gabion_rule::{Denial, Mode, Overdraft, OverrideUnit, Pace, Rule, RuleIdx, RuleTable};

use super::budget::Checked;
use super::domain::Domain;
use crate::http_request::{Field, Needs};
use crate::runtime::{self, Resources, Ruleset};
use gabion_pipeline::stats::{Counter, RuleCounts, RuleStats};
use gabion_support::throttle::Gate;

/// How many workers a limiter has. It is a power of two, so a thread finds its worker with a mask.
pub(super) const WORKERS: usize = 64;
/// The most rules in a policy whose workers have statistics of their own. It bounds their memory.
const OWN_STATS_RULES_MAX: usize = 64;

/// A policy that has been compiled, but is not yet bound to counters.
pub(super) struct Rules {
    pub(super) table: Arc<RuleTable>,
    /// The declared switches, which operators set at run time.
    pub(super) flags: Vec<FlagSpec>,
    /// The group of rules that a program's checks use. It is empty for a proxy, whose requests each
    /// name their domain.
    pub(super) domain: String,
    /// For each domain of a proxy, the attributes (named values) to read from a request.
    pub(super) needs: Arc<BTreeMap<String, Needs>>,
    /// The arithmetic of each rule's window or token bucket. Any further plans are those of
    /// limit overrides, one for each unit.
    pub(super) plans: Vec<Plan>,
}

/// The active configuration. `plans`, `states` and `labels` are in the order of the rules. In
/// `plans` and `states`, the units of limit overrides follow the rules.
pub(crate) struct Policy {
    pub(super) ruleset: Ruleset,
    pub(super) domain: String,
    /// Set if `domain` has only one rule, which `decide_one` can then run without selection. The
    /// bytes are the name of the attribute that the rule counts by.
    pub(super) sole: Option<(Box<[u8]>, Sole)>,
    /// The domains of a proxy, sorted by name.
    pub(super) domains: Arc<[Domain]>,
    /// The standard fields of an HTTP request, such as its path, that any rule or derived attribute
    /// reads. The tower layer usually reads only these.
    #[cfg_attr(not(feature = "tower"), allow(dead_code))]
    pub(crate) fields: Vec<Field>,
    pub(super) plans: Vec<Plan>,
    pub(super) states: Vec<Arc<RuleState>>,
    /// Indices into [`Labels`].
    pub(super) labels: Vec<usize>,
    /// Whether a rule that is charged after the response may have a condition on the status. Such a
    /// request must be matched again once its status is known.
    #[cfg_attr(not(feature = "exact"), allow(dead_code))]
    pub(super) tests_status: bool,
    /// Whether a request may have to wait for a queue or an owner, or may hold a slot.
    pub(super) may_park: bool,
    /// Whether any exact rule is charged after the response. A request then keeps its grant until
    /// the response is reported.
    #[cfg_attr(not(feature = "exact"), allow(dead_code))]
    pub(super) holds_grants: bool,
    /// Whether any rule comes from envoyproxy/ratelimit's files, which cannot state `overdraft`.
    #[cfg_attr(not(feature = "exact"), allow(dead_code))]
    pub(super) infers_overdraft: bool,
    /// Whether any rule has been checked with 0 hits. It outlives the policy.
    pub(super) budgets: Arc<Checked>,
    /// Whether limit overrides ask the owners of their keys, as exact rules do.
    has_exact_overrides: bool,
}

/// The longest time for which a rule with `delay` holds an admitted request back.
#[derive(Clone, Copy)]
pub(super) struct LongestDelay<'d> {
    pub(super) check: &'d Check,
    pub(super) ns: u64,
}

/// What a rule keeps over reloads.
#[derive(Default)]
pub(super) struct RuleState {
    /// The statistics that any thread may add to.
    stats: RuleStats,
    /// The counts that each worker keeps apart from `stats`, so that threads do not contend. They
    /// are allocated on first use.
    of_workers: OnceLock<Box<[OnceLock<Arc<RuleStats>>]>>,
    /// Throttles the rule's denial log.
    pub(super) denials: Gate,
    pub(super) checked: Checked,
    /// Throttles the warning that the rule needs `overdraft`.
    #[cfg(feature = "exact")]
    pub(super) overdraft_warning: gabion_support::throttle::Throttle,
}

impl RuleState {
    fn of_worker(&self, worker: usize) -> Arc<RuleStats> {
        let all = self
            .of_workers
            .get_or_init(|| (0..WORKERS).map(|_| OnceLock::new()).collect());
        Arc::clone(all[worker].get_or_init(Arc::default))
    }

    fn counts(&self) -> RuleCounts {
        let mut counts = self.stats.counts();
        let workers = self.of_workers.get().into_iter().flatten();
        for stats in workers.filter_map(OnceLock::get) {
            counts.add(stats.counts());
        }
        counts
    }
}

impl Policy {
    /// Binds rules to the counters in `resources`. A rule takes over the state of the rule with its
    /// domain and name in `before`, the policy that this one replaces.
    pub(super) fn new(rules: Rules, resources: Resources, before: Option<&Policy>) -> Self {
        let ruleset = Ruleset::new(rules.table, rules.flags, resources);
        let table = &*ruleset.rules;
        let needs = rules.needs.iter();
        let sources = table.sources().iter();
        let mut states = ruleset.inherit(before.map(|before| (&before.ruleset, &*before.states)));
        let has_overrides = rules.plans.len() > table.rules().len();
        if has_overrides {
            let kept = before.map(|before| &before.states[before.ruleset.rules.rules().len()..]);
            states.extend_from_slice(kept.unwrap_or_default());
            states.resize_with(rules.plans.len(), Arc::default);
        }
        let has_exact_overrides = has_overrides && are_overrides_exact(table);
        let mut overdrafts = table.rules().iter().map(|rule| rule.overdraft);
        Self {
            may_park: table.may_park() || has_exact_overrides,
            holds_grants: crate::exact::holds_grants(table),
            infers_overdraft: overdrafts.any(|overdraft| overdraft == Overdraft::Reference),
            budgets: before.map_or_else(Arc::default, |before| Arc::clone(&before.budgets)),
            has_exact_overrides,
            tests_status: tests_status(table),
            sole: sole_rule(table, &rules.domain),
            domain: rules.domain,
            domains: needs
                .map(|(name, needs)| Domain::new(name, needs, table))
                .collect(),
            fields: sources
                .filter_map(|name| Field::named(str::from_utf8(name).ok()?))
                .collect(),
            plans: rules.plans,
            states,
            labels: Vec::new(),
            ruleset,
        }
    }

    /// Adds the rules to `labels`, so that a [`crate::Decision`] can name them.
    pub(super) fn labelled_in(mut self, labels: &Labels) -> Self {
        self.labels = labels.intern(self.ruleset.rules.rules());
        self
    }

    /// The index of the counters for the limit overrides of a unit, if the table has such counters.
    #[cfg(feature = "exact")]
    pub(super) fn override_index(&self, unit: OverrideUnit) -> Option<RuleIdx> {
        let index = self.ruleset.rules.rules().len() + unit.index();
        self.plans.get(index)?;
        index.try_into().ok()
    }

    /// The number by which members name the counters of a rule or a limit override; `None` unless
    /// those counters are exact.
    pub(super) fn exact_name(&self, index: RuleIdx) -> Option<u64> {
        let table = &self.ruleset.rules;
        match override_unit_at(table, index) {
            Some(unit) if self.has_exact_overrides => Some(unit.identity().short()),
            Some(_) => None,
            None => table.exact_name(index),
        }
    }

    /// `None` if no enforced rule delays the request. A refund or the charge for a response is no
    /// request, and is never delayed.
    pub(super) fn longest_delay<'s>(&self, summary: &Summary<'s>) -> Option<LongestDelay<'s>> {
        let delays = summary.findings().filter_map(|finding| {
            let check = finding.check;
            if check.mode != Mode::Enforce || check.is_passive() {
                return None;
            }
            let undelayed = self.ruleset.rules.delay(check.rule)?;
            let ns = finding.delay_ns(&self.plans[usize::from(check.rule)], undelayed);
            (ns > 0).then_some(LongestDelay { check, ns })
        });
        delays.max_by_key(|delay| delay.ns)
    }

    #[inline]
    pub(super) fn state(&self, rule: RuleIdx) -> &RuleState {
        &self.states[usize::from(rule)]
    }

    /// Whether any network is banned or exempt.
    #[cfg(feature = "tower")]
    #[inline]
    pub(crate) fn holds_clients(&self) -> bool {
        let keys = self.ruleset.denied_keys.as_deref();
        keys.is_some_and(|keys| keys.has_clients())
    }

    #[inline(always)]
    pub(super) fn shared_stats(&self, rule: RuleIdx) -> &RuleStats {
        &self.states[usize::from(rule)].stats
    }

    /// The statistics that only the worker with this index adds to; none for a large policy.
    pub(super) fn stats_of_worker(&self, worker: usize) -> Box<[Arc<RuleStats>]> {
        if self.states.len() > OWN_STATS_RULES_MAX {
            return Box::default();
        }
        let states = self.states.iter();
        states.map(|state| state.of_worker(worker)).collect()
    }

    /// Counts the requests that have skipped a rule without evaluating it.
    fn count_exclusions(&self, rule: RuleIdx) {
        let requests = self.ruleset.rules.take_exclusions(rule);
        if requests > 0 {
            self.shared_stats(rule).add(Counter::OnlyIf, requests);
        }
    }

    /// The index of a rule's [`Label`].
    #[inline]
    pub(super) fn label(&self, rule: RuleIdx) -> usize {
        self.labels[usize::from(rule)]
    }
}

/// The rules' statistics outlive the policy, but its tallies do not.
impl Drop for Policy {
    fn drop(&mut self) {
        if self.ruleset.rules.tallies_exclusions() {
            for rule in (0..=RuleIdx::MAX).take(self.states.len()) {
                self.count_exclusions(rule);
            }
        }
    }
}

/// The only rule of a domain, with the name of its key. `None` if there are several rules, or the
/// rule needs more than a count for each value of one attribute.
fn sole_rule(table: &RuleTable, domain: &str) -> Option<(Box<[u8]>, Sole)> {
    let all = table.rules().iter().zip(0..=RuleIdx::MAX);
    let mut rules = all.filter(|(rule, _)| rule.domain == domain);
    let (Some((rule, index)), None) = (rules.next(), rules.next()) else {
        return None;
    };
    // `None` keeps the rule's own limit.
    let sole = Sole::of(table, index, Location::in_first_zone(index), None)?;
    Some((rule.descriptors.first()?.key.as_slice().into(), sole))
}

/// Whether the response's status can decide if a rule applies: a rule with `charge` has a condition
/// on it, or an attribute is derived from it.
fn tests_status(table: &RuleTable) -> bool {
    let late = table.rules().iter().filter(|rule| rule.charge.is_some());
    let conditions = late.flat_map(|rule| rule.only_if.iter().chain(&rule.except_if));
    let mut clauses = conditions.flat_map(|alternative| &alternative.clauses);
    let mut derived = table.attributes().attributes().iter();
    clauses.any(|clause| clause.key == b"status")
        || derived.any(|attribute| attribute.derivation.inputs().any(|name| name == "status"))
}

/// Whether limit overrides are exact. An override has no setting of its own, so it follows the
/// rules. Overrides are exact if there are rules from envoyproxy/ratelimit's files and all of those
/// are exact, unless that service's global shadow or quota mode is on, under which exceeding one
/// limit does not by itself deny a request.
fn are_overrides_exact(rules: &RuleTable) -> bool {
    let exactness = rules.rules().iter().filter_map(|rule| {
        let entry = rule.reference?;
        Some(rule.pace == Pace::Exact && !entry.global_shadow && !entry.global_quota)
    });
    exactness.reduce(|all, one| all && one).unwrap_or(false)
}

impl AsRef<Policy> for Policy {
    #[inline(always)]
    fn as_ref(&self) -> &Policy {
        self
    }
}

impl runtime::Policy for Policy {
    fn ruleset(&self) -> &Ruleset {
        &self.ruleset
    }

    fn stats(&self, rule: usize) -> Option<&RuleStats> {
        Some(&self.states.get(rule)?.stats)
    }

    fn counts(&self, rule: usize) -> RuleCounts {
        if let Ok(rule) = RuleIdx::try_from(rule) {
            self.count_exclusions(rule);
        }
        let state = self.states.get(rule);
        state.map(|state| state.counts()).unwrap_or_default()
    }

    fn overrides(&self) -> &[OverrideUnit] {
        &OverrideUnit::ALL[..self.plans.len() - self.ruleset.rules.rules().len()]
    }

    fn exact_names(&self) -> BTreeSet<u64> {
        let indices = (0..=RuleIdx::MAX).take(self.plans.len());
        indices.filter_map(|index| self.exact_name(index)).collect()
    }

    /// The same configuration and statistics, on another counter table.
    fn moved_to(&self, resources: Resources) -> Self {
        Self {
            ruleset: self.ruleset.moved_to(resources),
            domain: self.domain.clone(),
            sole: self.sole.clone(),
            domains: Arc::clone(&self.domains),
            fields: self.fields.clone(),
            plans: self.plans.clone(),
            states: self.states.clone(),
            labels: self.labels.clone(),
            budgets: Arc::clone(&self.budgets),
            ..*self
        }
    }
}

/// The parts of a rule that a [`crate::Decision`] borrows.
#[derive(PartialEq)]
pub(super) struct Label {
    pub(super) name: String,
    /// What the rate-limit headers say about the rule.
    pub(super) text: RuleText,
    /// The rule's own response to a denied request.
    pub(super) denial: Option<Denial>,
}

/// Every distinct label that a limiter has had. They stay until the limiter is dropped, because a
/// decision may be held across a reload. The list grows without a lock, and never moves its items.
#[derive(Default)]
pub(super) struct Labels(boxcar::Vec<Label>);

impl Labels {
    pub(super) fn get(&self, index: usize) -> &Label {
        &self.0[index]
    }

    /// The index of each rule's label. Only new labels are added, so reloads of the same rules take
    /// no memory.
    fn intern(&self, rules: &[Rule]) -> Vec<usize> {
        let mut by_name = HashMap::<&str, Vec<usize>>::new();
        for (index, label) in &self.0 {
            by_name.entry(&label.name).or_default().push(index);
        }
        let mut indices = Vec::with_capacity(rules.len());
        for rule in rules {
            let label = Label {
                name: rule.name.clone(),
                text: RuleText::new(rule),
                denial: rule.denial.clone(),
            };
            let mut known = by_name.get(&*rule.name).into_iter().flatten().copied();
            let known = known.find(|index| self.0[*index] == label);
            indices.push(match known {
                Some(index) => index,
                None => self.0.push(label),
            });
        }
        indices
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::policy::parse_limits;

    use super::*;

    #[test]
    fn only_a_changed_label_takes_more_memory() {
        let labels = Labels::default();
        for (rule, index) in [("1r/s", 0), ("2r/s", 0), ("1r/m", 1), ("9r/s", 0)] {
            let rule = format!("{{name: a, domain: d, descriptors: [{{key: k}}], rate: {rule}}}");
            let policy = parse_limits("test", &format!("limits: [{rule}]")).expect("a policy");
            assert_eq!(labels.intern(&policy.rules), [index]);
        }
    }
}

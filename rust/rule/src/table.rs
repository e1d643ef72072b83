//! The immutable table of all rules, and descriptor matching over its indexes.
//!
//! The table is built when a configuration is loaded, and requests then only read it. A rule is
//! known by its index in the configuration, and most fields are arrays or indexes over those
//! numbers. Adapters use the table to find the rules that match a descriptor, and to compute their
//! counter keys. Flags, conditions and `match: request` rules are evaluated in `evaluate`.
//!
//! The `any_*` answers let a request skip the features that no rule uses.

use crate::address_keys::AddressForm;
use crate::attributes::value::Values;
use crate::attributes::{AttributeRef, Attributes, BoundAttributes, SourceNames};
use crate::bindings::UNBOUND;
use crate::canonical::Sorted;
use crate::conflicts::check_conflicts;
use crate::control::Flag;
use crate::error::RuleError;
use crate::identity::{
    CounterIdentity, LimitDigest, digests_of, fingerprint_of, stable_identities,
};
use crate::index::Index;
use crate::key::{Key, KeyHasher};
use crate::limits::MAX_MATCHED_RULES;
use crate::log_line::LogValues;
use crate::matches::{MatchReport, Matches, merge};
use crate::meter::{Holds, Meter};
use crate::own_limits::check_lookups;
use crate::precedence::{Replacing, covers};
use crate::program::Programs;
use crate::receiver::Receiver;
use crate::reference::{self, Forest};
use crate::rule::{Matching, Mode, Rule, ValuePattern};
use crate::step::{Step, Steps};

mod options;

pub use crate::matches::RuleIdx;

/// All rules of a configuration with the index over them. Immutable; share it by `Arc`.
#[derive(Debug)]
pub struct RuleTable {
    rules: Vec<Rule>,
    identities: Vec<CounterIdentity>,
    /// The identities hashed into keys. Equal to `identities`, except that the identity of a token
    /// bucket does not depend on its rate or burst, so that its counters survive a change of
    /// either. spec: bkt-1
    pub(crate) key_identities: Vec<CounterIdentity>,
    digests: Vec<LimitDigest>,
    /// All rules, sorted by domain and name.
    names: Vec<RuleIdx>,
    /// Rules with `match: all`.
    groups: Index,
    /// Rules with `match: path`.
    paths: Index,
    /// Rules that match as in the reference service, `envoyproxy/ratelimit`.
    forest: Option<Forest>,
    /// For each domain, the rules that its requests evaluate.
    pub(crate) programs: Programs,
    /// The compiled form of each rule, with the names of its attributes resolved.
    pub(crate) steps: Steps,
    /// Which rules each rule's `replaces` removes from a request.
    pub(crate) replacing: Replacing,
    any_aside: bool,
    any_unlimited: bool,
    any_exact: bool,
    /// For each rule, what its requests hold and the unit that it counts in. Empty if every rule
    /// only counts single hits.
    meters: Vec<Meter>,
    any_holds: bool,
    any_queues: bool,
    any_delays: bool,
    receiver: Option<Receiver>,
}

impl RuleTable {
    /// Like [`RuleTable::with_attributes`], with no derived attributes .
    ///
    /// # Errors
    /// See [`RuleTable::with_attributes`].
    pub fn build(rules: Vec<Rule>) -> Result<RuleTable, Vec<RuleError>> {
        Self::with_attributes(rules, &Attributes::default())
    }

    /// Builds the table. Disabled rules stay in [`RuleTable::rules`] but match nothing.
    ///
    /// # Errors
    /// Two rules have the same counter identity or the same domain and name, `replaces` names an
    /// unknown limiter, or there are too many rules, attributes, or signatures for one set of keys.
    pub fn with_attributes(
        rules: Vec<Rule>,
        attributes: &Attributes,
    ) -> Result<RuleTable, Vec<RuleError>> {
        let mut errors = check_conflicts(&rules);
        errors.extend(check_lookups(&rules, attributes));
        if !errors.is_empty() {
            return Err(errors);
        }
        let groups = Index::new(&rules, |rule| rule.matching == Matching::All);
        // A rule with the `reference` option is found through `forest` instead.
        let paths = Index::new(&rules, |rule| {
            rule.matching == Matching::Path && rule.reference.is_none()
        });
        let errors: Vec<RuleError> = groups.errors().chain(paths.errors()).collect();
        if !errors.is_empty() {
            return Err(errors);
        }
        let mut sources = SourceNames::default();
        let bound = BoundAttributes::bind(attributes, &mut sources).map_err(|error| vec![error])?;
        let identities: Vec<CounterIdentity> = rules.iter().map(Rule::identity).collect();
        let steps = Steps::of(&rules, bound, sources)?;
        let digests = digests_of(&rules, attributes);
        let mut names: Vec<RuleIdx> = (0..=RuleIdx::MAX).take(rules.len()).collect();
        names.sort_by_key(|index| full_name(&rules, *index));
        let replacing = Replacing::of(&rules);
        let table = RuleTable {
            any_aside: (rules.iter().zip(0..=RuleIdx::MAX))
                .any(|(rule, index)| rule.last || replacing.replaces_any(index)),
            meters: Vec::new(),
            any_holds: false,
            any_queues: rules.iter().any(|rule| rule.queue.is_some()),
            any_delays: rules.iter().any(|rule| rule.delay.is_some()),
            receiver: None,
            names,
            key_identities: stable_identities(&rules),
            identities,
            digests,
            groups,
            paths,
            programs: Programs::new(&rules, &steps),
            steps,
            any_exact: rules.iter().any(Rule::asks_owner),
            replacing,
            forest: Forest::new(&rules),
            any_unlimited: rules.iter().any(|rule| rule.mode == Mode::Unlimited),
            rules,
        };
        Ok(table.with_meters())
    }

    /// Computes each rule's [`Meter`].
    fn with_meters(mut self) -> RuleTable {
        self.meters = self
            .rules
            .iter()
            .zip(&self.key_identities)
            .map(|(rule, identity)| Meter::of(rule, identity.short()))
            .collect();
        self.any_holds = self.meters.iter().any(|m| m.holds != Holds::Nothing);
        if self.meters.iter().all(Meter::is_plain) {
            self.meters = Vec::new();
        }
        self
    }

    /// A rule's meter: the unit that it counts in, and whether its requests hold a slot or a
    /// reservation. `None` if the rule only counts single hits.
    #[inline]
    pub fn meter(&self, rule: RuleIdx) -> Option<&Meter> {
        self.meters.get(usize::from(rule)).filter(|m| !m.is_plain())
    }

    /// The rule whose [`Meter::name`] this is. Takes time linear in the rules.
    pub fn metered(&self, name: u64) -> Option<RuleIdx> {
        let index = self
            .meters
            .iter()
            .position(|meter| meter.name == name && !meter.is_plain())?;
        index.try_into().ok()
    }

    /// Whether a rule has `concurrency` or `reserve`.
    pub fn holds(&self, rule: RuleIdx) -> bool {
        self.meter(rule)
            .is_some_and(|meter| meter.holds != Holds::Nothing)
    }

    /// Whether any rule has `concurrency` or `reserve`.
    #[inline]
    pub fn any_holds(&self) -> bool {
        self.any_holds
    }

    /// Whether any rule has `queue`.
    #[inline]
    pub fn any_queues(&self) -> bool {
        self.any_queues
    }

    /// Whether any rule has `delay`.
    #[inline]
    pub fn any_delays(&self) -> bool {
        self.any_delays
    }

    /// Whether any rule can make a request wait for another member or in a queue, or hold a
    /// concurrency slot or a reservation.
    #[inline]
    pub fn may_park(&self) -> bool {
        self.any_exact | self.any_holds | self.any_queues
    }

    /// The rate-independent id of a token bucket's counters. `None` for any other rule.
    pub fn lineage(&self, rule: RuleIdx) -> Option<u64> {
        let stable = self.key_identities.get(usize::from(rule))?;
        // The two identities differ only for a token bucket.
        if *stable == self.identities[usize::from(rule)] {
            return None;
        }
        Some(stable.short())
    }

    /// The wire name of a rule's counters, if its requests ask the one member that owns a key for
    /// quota. See [`Rule::asks_owner`].
    pub fn exact_name(&self, rule: RuleIdx) -> Option<u64> {
        if !self.rule(rule)?.asks_owner() {
            return None;
        }
        self.counter_name(rule)
    }

    /// Whether any rule has `ban`. Takes time linear in the rules.
    pub fn any_bans(&self) -> bool {
        self.rules.iter().any(|rule| rule.ban_seconds.is_some())
    }

    /// The name of a rule's counters on the wire.
    #[inline]
    pub fn counter_name(&self, rule: RuleIdx) -> Option<u64> {
        Some(self.key_identities.get(usize::from(rule))?.short())
    }

    /// The counter key of a descriptor that matched `rule`, in a reset `generation`. `None` if
    /// there is no such rule. Does not allocate.
    // spec: rule-14, rule-22
    pub fn key(
        &self,
        hasher: &KeyHasher,
        rule: RuleIdx,
        entries: &[(&[u8], &[u8])],
        generation: u32,
    ) -> Option<Key> {
        self.with_counted(rule, entries, |entries| {
            self.key_with_identities(&self.key_identities, hasher, rule, entries, generation)
        })
    }

    /// The hash by which a flag's percentage selects keys. Unlike [`RuleTable::key`], it depends on
    /// a token bucket's rate. It must not change, or a stored percentage would select other keys.
    pub(crate) fn rollout_key(
        &self,
        hasher: &KeyHasher,
        rule: RuleIdx,
        entries: &[(&[u8], &[u8])],
    ) -> Option<Key> {
        // A reset must not change the selection, so the generation is always 0.
        self.with_counted(rule, entries, |entries| {
            self.key_with_identities(&self.identities, hasher, rule, entries, 0)
        })
    }

    /// How an address is counted, if a rule only counts each value of a single raw entry, and has
    /// no flag, condition, tier, `replaces`, `last` or `reference`. `None` for any other rule.
    pub fn sole_entry(&self, index: RuleIdx) -> Option<AddressForm> {
        let rule = self.rule(index)?;
        let step = self.step(index)?;
        let [only] = &*rule.descriptors else {
            return None;
        };
        let is_raw = match &step.sole_key {
            _ if rule.matching != Matching::Request => true,
            Some(key) => matches!(key.at, AttributeRef::Source(_)) && key.at != step.status,
            None => false,
        };
        let counts_each = only.value == ValuePattern::Any && step.hashes_values;
        (is_raw && counts_each && rule.is_plain() && !self.can_lift(index))
            .then_some(step.first_address)
    }

    #[inline]
    pub(crate) fn key_with_identities(
        &self,
        identities: &[CounterIdentity],
        hasher: &KeyHasher,
        rule: RuleIdx,
        entries: &[(&[u8], &[u8])],
        generation: u32,
    ) -> Option<Key> {
        let identity = identities.get(usize::from(rule))?;
        // A bit for each entry whose values all share one counter, and so are not hashed.
        let shared = self.step(rule).map_or(0, |step| step.shared);
        // The reference search can match entries whose keys differ from the rule's.
        if self.forest.is_some() && self.reference(rule).is_some() {
            let key =
                reference::counter_key(self.rule(rule)?, identity, entries, |identity, entries| {
                    hasher.key_sharing(identity, entries, generation, shared)
                });
            return Some(key);
        }
        let key = hasher.key_sharing(identity, entries, generation, shared);
        // A calendar needs a part of the key for the period.
        let has_calendar = self.rule(rule)?.calendar.is_some();
        Some(if has_calendar { key.customer() } else { key })
    }

    /// Whether a request that matches `rule` is exempt from `other`. Does not allocate.
    // spec: rule-21
    pub fn replaces(&self, rule: RuleIdx, other: RuleIdx) -> bool {
        self.replacing.replaces(rule, other) && self.may_displace(rule, other)
    }

    /// Whether `rule`'s `replaces` or `last` may affect `other`. A dry run displaces only dry runs,
    /// so adding one changes no verdict. The reference service lets its shadow limits replace any
    /// other.
    // spec: pol-4
    pub(crate) fn may_displace(&self, rule: RuleIdx, other: RuleIdx) -> bool {
        !self.is_dry_run(rule) || self.is_dry_run(other) || self.reference(rule).is_some()
    }

    fn is_dry_run(&self, index: RuleIdx) -> bool {
        self.rule(index)
            .is_some_and(|rule| rule.mode == Mode::DryRun)
    }

    /// Whether any enabled rule has `match: request`. If not, [`RuleTable::gather`] can be skipped.
    #[inline]
    pub fn any_requests(&self) -> bool {
        self.programs.any_requests
    }

    /// A domain's enabled `match: request` rules, in configuration order.
    pub fn request_rules(&self, domain: &[u8]) -> &[RuleIdx] {
        self.program(domain)
            .map_or(&[], |program| &program.requests.rules)
    }

    /// Whether any rule has `replaces` or `last`. If not, [`RuleTable::stands_aside`] can be
    /// skipped.
    #[inline]
    pub fn any_aside(&self) -> bool {
        self.any_aside
    }

    /// Whether a rule can displace any other.
    pub fn can_lift(&self, index: RuleIdx) -> bool {
        self.rule(index).is_some_and(|rule| rule.last) || self.replacing.replaces_any(index)
    }

    #[inline]
    pub(crate) fn any_prices(&self) -> bool {
        self.steps.any_prices
    }

    /// Whether a rule depends only on its descriptor: it has no flag, condition or tier, and is not
    /// an enabled `match: request` rule.
    #[inline]
    pub fn is_plain(&self, index: RuleIdx) -> bool {
        self.step(index).is_none_or(|step| step.bindings.is_none())
    }

    /// The distinct flags that rules use.
    pub fn flags(&self) -> &[Flag] {
        &self.steps.flags
    }

    /// The raw attributes that `match: request` rules need from the adapter.
    pub fn sources(&self) -> &SourceNames {
        &self.steps.sources
    }

    /// The derived attributes.
    pub fn attributes(&self) -> &BoundAttributes {
        &self.steps.attributes
    }

    #[inline]
    pub(crate) fn step(&self, index: RuleIdx) -> Option<&Step> {
        self.steps.all.get(usize::from(index))
    }

    /// The attributes to log for a request that this rule denied, in the rule's order. Absent
    /// attributes are omitted. Does not allocate.
    // spec: pol-21
    pub fn log_values<'v>(&'v self, index: RuleIdx, values: &'v impl Values) -> LogValues<'v> {
        let mut shown = LogValues::new();
        let line = self.rule(index).and_then(|rule| rule.log.as_ref());
        let bindings = self.step(index).and_then(|step| step.bindings.as_ref());
        for (at, name) in line.iter().flat_map(|line| &line.fields).enumerate() {
            // A field without a resolved reference is looked up by name, as in a plain rule that
            // matches whole descriptors.
            let found = bindings.and_then(|bindings| bindings.log.get(at));
            let attribute = found.copied().unwrap_or(UNBOUND);
            if let Some(value) = values.value(name.as_bytes(), attribute).value() {
                let pushed = shown.try_push((name, value));
                debug_assert!(pushed.is_ok(), "the fields of a rule are bounded");
            }
        }
        shown
    }

    /// The rules in configuration order.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// The rule at an index.
    pub fn rule(&self, index: RuleIdx) -> Option<&Rule> {
        self.rules.get(usize::from(index))
    }

    /// The server that events are posted to.
    pub fn receiver(&self) -> Option<&Receiver> {
        self.receiver.as_ref()
    }

    /// Sets the server that events are posted to, which is the policy's `receiver`.
    pub fn with_receiver(self, receiver: Option<Receiver>) -> RuleTable {
        RuleTable { receiver, ..self }
    }

    /// The counter identities, in the order of the rules.
    pub fn identities(&self) -> &[CounterIdentity] {
        &self.identities
    }

    /// The limit digests, in the order of the rules.
    pub fn digests(&self) -> &[LimitDigest] {
        &self.digests
    }

    /// Finds a rule by domain and name.
    pub fn by_name(&self, domain: &str, name: &str) -> Option<RuleIdx> {
        let found = self
            .names
            .binary_search_by_key(&(domain, name), |index| full_name(&self.rules, *index));
        found.ok().map(|at| self.names[at])
    }

    /// A hash of the rules' digests, for comparing members' configurations. It ignores the order of
    /// the rules, and settings that are in no digest.
    pub fn fingerprint(&self) -> u64 {
        fingerprint_of(&self.digests)
    }

    /// Overwrites `out` with the first [`MAX_MATCHED_RULES`] rules that match a descriptor and
    /// reports the rest as skipped. Decisions should use [`RuleTable::for_each_match`].
    pub fn match_descriptor<'e>(
        &self,
        domain: &[u8],
        entries: &[(&'e [u8], &'e [u8])],
        out: &mut Matches,
    ) -> MatchReport {
        *out = Matches::new();
        let mut skipped = 0;
        let report = self.for_each_match(domain, entries, |rule| {
            if out.len() == MAX_MATCHED_RULES {
                skipped += 1;
            }
            out.insert(rule);
        });
        MatchReport { skipped, ..report }
    }

    /// Visits the `match: all` and `match: path` rules that match a descriptor, in configuration
    /// order, without testing flags or conditions. Skips path rules after the first, and rules from
    /// which an unlimited rule exempts the descriptor. Never allocates.
    // spec: rule-8, rule-10, rule-19, rule-20
    pub fn for_each_match<'e>(
        &self,
        domain: &[u8],
        entries: &[(&'e [u8], &'e [u8])],
        visit: impl FnMut(RuleIdx),
    ) -> MatchReport {
        self.for_each_match_if(domain, entries, |_| true, visit)
    }

    /// As [`RuleTable::for_each_match`], but an unlimited rule with a flag exempts the descriptor
    /// only if `is_on` says so.
    pub fn for_each_match_if<'e>(
        &self,
        domain: &[u8],
        entries: &[(&'e [u8], &'e [u8])],
        is_on: impl Fn(RuleIdx) -> bool,
        mut visit: impl FnMut(RuleIdx),
    ) -> MatchReport {
        let mut report = MatchReport::default();
        // `match: all` ignores the order of the entries, so its index takes them sorted by key.
        let Some(sorted) = Sorted::new(entries) else {
            report.too_many_entries = true;
            return report;
        };
        let signatures = self.groups.signatures(domain, || sorted.keys());
        report.lookups = lookups(signatures.len());
        let path = self.match_path(domain, entries, &mut report);
        // The matches are not stored, since that could allocate, so each pass over them searches
        // again.
        let lists = || {
            signatures
                .iter()
                .map(|signature| signature.matching(|at| sorted.value(at)))
                .chain([path.as_slice()])
        };
        let any_exempts = self.any_unlimited && self.exempting(lists(), &is_on).next().is_some();
        // `merge` visits the rules of all lists in ascending order, which is configuration order.
        report.matched = merge(lists, |index| {
            if any_exempts && self.is_exempt_from(index, self.exempting(lists(), &is_on)) {
                report.shielded += 1;
            } else {
                visit(index);
            }
        });
        report
    }

    /// The unlimited rules in `lists` that have no flag, or whose flag `is_on`.
    fn exempting<'a>(
        &'a self,
        lists: impl Iterator<Item = &'a [RuleIdx]>,
        is_on: &'a impl Fn(RuleIdx) -> bool,
    ) -> impl Iterator<Item = &'a Rule> {
        lists.flatten().filter_map(move |&index| {
            let rule = &self.rules[usize::from(index)];
            let exempts = rule.mode == Mode::Unlimited && (rule.switch.is_none() || is_on(index));
            exempts.then_some(rule)
        })
    }

    /// Whether one of the `unlimited` rules exempts what it matches from the rule at `index`.
    fn is_exempt_from<'a>(
        &self,
        index: RuleIdx,
        mut unlimited: impl Iterator<Item = &'a Rule>,
    ) -> bool {
        // An unlimited `user=admin` exempts from `user=*`, which *covers* it by matching all that
        // it does. Unlimited rules do not remove each other.
        let wide = &self.rules[usize::from(index)];
        wide.mode != Mode::Unlimited && unlimited.any(|narrow| covers(wide, narrow))
    }

    /// The first `match: path` or reference rule that matches the descriptor.
    // spec: rule-19
    #[inline]
    fn match_path(
        &self,
        domain: &[u8],
        entries: &[(&[u8], &[u8])],
        report: &mut MatchReport,
    ) -> Option<RuleIdx> {
        let in_tree = self.forest.as_ref().and_then(|f| f.find(domain, entries));
        if self.paths.is_empty() {
            return in_tree;
        }
        let signatures = self
            .paths
            .signatures(domain, || entries.iter().map(|(key, _)| *key));
        report.lookups += lookups(signatures.len());
        signatures
            .iter()
            .filter_map(|signature| signature.matching(|at| entries[at].1).first())
            .copied()
            .chain(in_tree)
            .min()
    }
}

/// One lookup finds the group, and one more searches each of its signatures.
#[inline]
fn lookups(signatures: usize) -> u32 {
    u32::try_from(1 + signatures).unwrap_or(u32::MAX)
}

fn full_name(rules: &[Rule], index: RuleIdx) -> (&str, &str) {
    let rule = &rules[usize::from(index)];
    (&rule.domain, &rule.name)
}

#[cfg(test)]
mod tests;

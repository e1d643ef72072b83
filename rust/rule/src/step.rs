//! Compiles each rule into a [`Step`] when the table is built.
//!
//! A [`Rule`] keeps what the operator wrote, spread over many allocations. A proxy empties the
//! CPU's first-level caches between two requests, so each allocation that a request reads costs a
//! cache miss. A step holds only what an ordinary request needs, with every name resolved.
//!
//! A step is immutable, apart from `billed`. To *bind* an attribute is to resolve its name to an
//! index, so that a request needs no search by name.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use crate::address_keys::{self, AddressForm};
use crate::attributes::{AttributeRef, Attributes, BoundAttributes, SourceNames};
use crate::billed::Billed;
use crate::bindings::{Bindings, Bound, Operand, UNBOUND};
use crate::condition::Condition;
use crate::control::{Flag, Switch};
use crate::dependencies;
use crate::error::RuleError;
use crate::lists::{List, followed, list_of};
use crate::meter::Meter;
use crate::own_limits::is_scaled;
use crate::rule::{Matching, Mode, Rule, ValuePattern};
use crate::tier::BoundTiers;

/// An index into [`crate::RuleTable::flags`].
pub type FlagIdx = u16;

/// What a rule needs of a request that it applies to, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Demand {
    /// A charge of its counter, and nothing else.
    Count,
    /// Steps that the decision itself can take, as for a price, a ban or a slot.
    Options,
    /// A grant from the key's owner or a turn in a queue, unless the member needs neither.
    Turn,
    /// Steps before or after the decision, such as a delay or a charge for the response.
    LifeCycle,
}

/// One rule, in the form in which requests evaluate it.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) demand: Demand,
    /// Whether it has `if_flag` or `unless_flag`.
    pub(crate) has_flag: bool,
    /// Whether it has `charge`, which defers the counting of a request until its response.
    pub(crate) has_charge: bool,
    /// Whether its key is a hash of its values as they are, with none shared or rewritten.
    pub(crate) hashes_values: bool,
    /// How an address is counted in each entry of its descriptor.
    pub(crate) addresses: Box<[AddressForm]>,
    /// The first of `addresses`, which a key of one value reads without a cache miss.
    pub(crate) first_address: AddressForm,
    /// Whether a request's limit cannot be given as one plain number, as with `limit_from`, a token
    /// bucket with tiers, or a tier of 0 or `unlimited`. The pipeline then finds the limit later.
    /// See [`crate::own_limits::is_deferred`].
    pub(crate) defers_limit: bool,
    /// The attribute whose presence marks an evaluation after the response.
    pub(crate) status: AttributeRef,
    /// The attribute of its key, if there is only one and it has no pattern or fallback. Its value
    /// can then be hashed directly.
    pub(crate) sole_key: Option<Operand>,
    /// The rule applies only if `only_if` holds and `except_if` does not. Either may be empty.
    pub(crate) only_if: Condition,
    pub(crate) except_if: Condition,
    pub(crate) tiers: Option<Box<BoundTiers>>,
    /// The other attributes that it reads; `None` if it depends only on its descriptor.
    pub(crate) bindings: Option<Box<Bindings>>,
    /// Bit `i` is set when the values at position `i` of the descriptor, sorted by key, share a
    /// counter.
    pub(crate) shared: u32,
    /// The index of its flag; unused if it has none.
    pub(crate) flag: FlagIdx,
    /// The index of the flag in its `charge`; unused if it has none.
    pub(crate) charge_flag: FlagIdx,
    /// The lookups that it depends on and that load from a file or a URL, and so may have no
    /// entries yet.
    pub(crate) lists: Box<[Arc<List>]>,
    /// Records the customers of the rule's requests. It is set after the table is built, and only
    /// if a usage export lists the rule's usage.
    pub(crate) billed: OnceLock<Box<Billed>>,
}

impl Step {
    /// The step of a rule that depends only on its descriptor.
    fn new(rule: &Rule, attributes: &Attributes) -> Step {
        let shared = shared_positions(rule);
        let addresses = address_keys::forms_of(rule, attributes.scope(&rule.domain));
        Step {
            first_address: addresses.first().copied().unwrap_or(AddressForm::Whole),
            addresses,
            demand: Demand::of(rule),
            has_flag: rule.switch.is_some(),
            has_charge: rule.charge.is_some(),
            // A rule from an envoyproxy/ratelimit file (`reference`) can rewrite its entries.
            hashes_values: shared == 0 && rule.reference.is_none() && rule.calendar.is_none(),
            defers_limit: defers_limit(rule),
            status: UNBOUND,
            sole_key: None,
            only_if: Condition::default(),
            except_if: Condition::default(),
            tiers: None,
            bindings: None,
            shared,
            flag: 0,
            charge_flag: 0,
            lists: lists_of(rule, attributes),
            billed: OnceLock::new(),
        }
    }

    /// Adds the attributes that the rule reads.
    fn bind(&mut self, rule: &Rule, bound: Bound) {
        if let [part] = &*rule.descriptors
            && let [attribute] = &*bound.rest.keys
            && part.value == ValuePattern::Any
            && part.fallback.is_none()
            && (self.hashes_values || rule.calendar.is_some())
        {
            self.sole_key = Some(Operand::new(&part.key, *attribute));
        }
        if let Some(tiers) = &rule.tiers {
            let tiers = BoundTiers::new(tiers, bound.rest.tier, rule.algorithm.limit());
            self.tiers = Some(Box::new(tiers));
        }
        self.status = bound.status;
        self.only_if = bound.only_if;
        self.except_if = bound.except_if;
        self.bindings = Some(Box::new(bound.rest));
    }
}

/// The steps of all rules, with the flags and attributes that they refer to.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    /// In the order of the rules.
    pub(crate) all: Vec<Step>,
    /// The distinct flags that rules use, in order of first use.
    pub(crate) flags: Vec<Flag>,
    /// The derived attributes, which the policy computes from others.
    pub(crate) attributes: BoundAttributes,
    /// The names of the raw attributes, which the caller has to supply.
    pub(crate) sources: SourceNames,
    /// Whether any rule has `cost` or `estimate`.
    pub(crate) any_prices: bool,
}

impl Steps {
    /// # Errors
    /// The rules refer to too many attributes.
    pub(crate) fn of(
        rules: &[Rule],
        attributes: BoundAttributes,
        sources: SourceNames,
    ) -> Result<Self, Vec<RuleError>> {
        let mut steps = Steps {
            all: Vec::with_capacity(rules.len()),
            flags: Vec::new(),
            attributes,
            sources,
            any_prices: rules.iter().any(Rule::has_price),
        };
        let mut known = BTreeMap::new();
        for rule in rules {
            let mut step = Step::new(rule, steps.attributes.attributes());
            step.flag = steps.flag_index(rule.switch.as_ref(), &mut known);
            step.charge_flag = steps.flag_index(rule.charge_switch(), &mut known);
            let is_request = rule.matching == Matching::Request && rule.mode != Mode::Disabled;
            // A *plain* rule has no condition, flag or tier. If it matches whole descriptors, it
            // reads no other attribute, and so needs no bindings.
            if is_request || !rule.is_plain() {
                let scope = steps.attributes.attributes().scope(&rule.domain);
                let bound = Bound::of(rule, scope, &mut steps.sources);
                step.bind(rule, bound.map_err(|error| vec![error])?);
            }
            steps.all.push(step);
        }
        Ok(steps)
    }

    /// The index of a switch's flag, which is added on first use; 0 without a switch. `known` has
    /// the indexes so far, by name.
    fn flag_index(
        &mut self,
        switch: Option<&Switch>,
        known: &mut BTreeMap<String, FlagIdx>,
    ) -> FlagIdx {
        let Some(Switch { flag, .. }) = switch else {
            return 0;
        };
        if let Some(&index) = known.get(&flag.name) {
            return index;
        }
        let index = FlagIdx::try_from(self.flags.len()).unwrap_or(FlagIdx::MAX);
        self.flags.push(flag.clone());
        known.insert(flag.name.clone(), index);
        index
    }
}

impl Demand {
    fn of(rule: &Rule) -> Demand {
        // The name of the rule's counters does not matter here, so it is 0.
        let is_metered = !Meter::of(rule, 0).is_plain();
        let is_enforced = rule.mode == Mode::Enforce;
        let outlasts_decision =
            rule.charge.is_some() || rule.delay.is_some() || rule.overdraft.is_stated();
        // A dry run reports what its queue would have done.
        let is_rehearsed = !is_enforced && rule.queue.is_some();
        let has_options = !is_enforced
            || is_metered
            || defers_limit(rule)
            || rule.calendar.is_some()
            || rule.ban_seconds.is_some()
            || rule.notify.is_some()
            || rule.has_price()
            || !rule.metric_values.is_empty();
        if outlasts_decision || is_rehearsed {
            Demand::LifeCycle
        } else if rule.asks_owner() || rule.queue.is_some() {
            Demand::Turn
        } else if has_options {
            Demand::Options
        } else {
            Demand::Count
        }
    }
}

/// See `Step::defers_limit`. A *scaled* rule is a token bucket with tiers.
fn defers_limit(rule: &Rule) -> bool {
    let mut tiers = rule.all_tiers();
    is_scaled(rule) || rule.limit_from().is_some() || tiers.any(|tier| !tier.is_finite())
}

/// See `Step::lists`. The search is skipped if no lookup of the policy has a file or a URL.
fn lists_of(rule: &Rule, attributes: &Attributes) -> Box<[Arc<List>]> {
    if followed(attributes).next().is_none() {
        return Box::default();
    }
    let derived = dependencies::derived(rule, attributes);
    let lists = derived.into_values().filter_map(list_of);
    lists
        .filter(|list| list.source.is_some())
        .cloned()
        .collect()
}

/// See [`Step::shared`]. If only `user` is shared among `user` and `path`, it is `0b10`.
// spec: rule-22
fn shared_positions(rule: &Rule) -> u32 {
    let mut bits = 0;
    for (at, descriptor) in (0u32..).zip(rule.sorted_descriptors()) {
        if descriptor.shared {
            bits |= 1u32.checked_shl(at).unwrap_or(0);
        }
    }
    bits
}

//! Per-rule data that is computed once, when the table is built: flag indexes, attribute references
//! and the entries whose values share a counter.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::attributes::{Attributes, BoundAttributes, SourceNames};
use crate::bindings::Bindings;
use crate::control::{Flag, Switch};
use crate::error::RuleError;
use crate::extensions::Extensions;
use crate::internal::dependencies;
use crate::internal::lists::{followed, list_of, List};
use crate::internal::own_limits::is_scaled;
use crate::internal::price;
use crate::rule::{Matching, Mode, Rule};

/// An index into [`crate::RuleTable::flags`].
pub type FlagIdx = u16;

/// The precomputed data of one rule.
#[derive(Debug)]
pub(crate) struct CompiledRule {
    /// Bit `i` is set when the values at position `i` of the canonical order share a counter.
    pub(crate) shared: u32,
    /// The index of its flag; unused if it has none.
    pub(crate) flag: FlagIdx,
    /// The index of the flag in its `charge`; unused if it has none.
    pub(crate) charge_flag: FlagIdx,
    /// The attributes that it reads; `None` if it depends only on its descriptor.
    pub(crate) bindings: Option<Box<Bindings>>,
    /// The lookups that it depends on, if they follow a source.
    pub(crate) lists: Box<[Arc<List>]>,
    /// See [`crate::internal::own_limits::is_deferred`].
    pub(crate) defers_limit: bool,
}

/// The precomputed data of all rules, with the flags and attributes that it refers to.
#[derive(Debug, Default)]
pub(crate) struct CompiledRules {
    pub(crate) rules: Vec<CompiledRule>,
    /// The distinct flags that rules use, in order of first use.
    pub(crate) flags: Vec<Flag>,
    pub(crate) attributes: BoundAttributes,
    pub(crate) sources: SourceNames,
    /// Whether any rule has `replaces` or `last`.
    pub(crate) any_displaces: bool,
    pub(crate) any_deferred_limits: bool,
    pub(crate) any_prices: bool,
}

impl CompiledRules {
    /// # Errors
    /// The rules refer to too many attributes.
    pub(crate) fn of(
        rules: &[Rule],
        extensions: &[Extensions],
        attributes: BoundAttributes,
        sources: SourceNames,
    ) -> Result<Self, Vec<RuleError>> {
        let mut compiled = CompiledRules {
            attributes,
            sources,
            any_displaces: rules
                .iter()
                .any(|rule| rule.last || !rule.replaces.is_empty()),
            any_prices: extensions.iter().any(price::is_set),
            ..CompiledRules::default()
        };
        let mut known = BTreeMap::new();
        for (rule, extensions) in rules.iter().zip(extensions) {
            let charge = rule
                .charge
                .as_ref()
                .and_then(|charge| charge.switch.as_ref());
            let flag = compiled.flag_index(rule.switch.as_ref(), &mut known);
            let charge_flag = compiled.flag_index(charge, &mut known);
            let is_request = rule.matching == Matching::Request && rule.mode != Mode::Disabled;
            let mut bindings = None;
            if is_request || !rule.is_plain() {
                let scope = compiled.attributes.attributes().scope(&rule.domain);
                let found = Bindings::of(rule, extensions, scope, &mut compiled.sources);
                bindings = Some(Box::new(found.map_err(|error| vec![error])?));
            }
            let defers_limit = defers_limit(rule);
            compiled.any_deferred_limits |= defers_limit;
            compiled.rules.push(CompiledRule {
                lists: lists_of(rule, compiled.attributes.attributes()),
                defers_limit,
                shared: shared_positions(rule),
                flag,
                charge_flag,
                bindings,
            });
        }
        Ok(compiled)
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

fn defers_limit(rule: &Rule) -> bool {
    let mut tiers = rule.tiers.iter().flat_map(|tiers| tiers.all());
    is_scaled(rule) || rule.limit_from().is_some() || tiers.any(|tier| !tier.is_finite())
}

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

/// See [`CompiledRule::shared`]. If only `user` is shared among `user` and `path`, it is `0b10`.
// spec: rule-22
fn shared_positions(rule: &Rule) -> u32 {
    let mut sorted: Vec<_> = rule.descriptors.iter().collect();
    sorted.sort_by(|a, b| a.key.cmp(&b.key));
    let mut bits = 0;
    for (at, descriptor) in (0u32..).zip(sorted) {
        if descriptor.shared {
            bits |= 1u32.checked_shl(at).unwrap_or(0);
        }
    }
    bits
}

//! Warns about a block list that covers a trusted proxy.
//!
//! A *block list* is a lookup of networks whose addresses a rule denies, with `mode: deny` or a
//! tier of 0. If the list covers a trusted proxy, that proxy's own requests, such as health checks,
//! are denied.
//!
//! The check evaluates each such rule for an imagined request of which only the address is known.
//! It tries the first address of each range in the list and among the proxies, since two ranges
//! overlap only if one contains the start of the other.
// spec: lkp-9

use std::net::IpAddr;
use std::sync::Arc;

use super::dependencies;
use super::lists::{List, list_of};
use super::network::Network;
use crate::attributes::scope::Scope;
use crate::attributes::{Attribute, Attributes, Derivation, Networks};
use crate::condition::{Alternative, Clause};
use crate::rule::{Mode, Rule};
use crate::table::RuleTable;

/// Tells a policy's lists about the proxies that the adapter trusts, such as those of nginx's
/// realip module. Only the first call for a list has an effect.
pub fn trust(table: &RuleTable, proxies: &[Network]) {
    let entries = Vec::from_iter(proxies.iter().map(Network::to_string));
    if let Ok(networks) = Networks::parse("trusted_proxies", &entries) {
        for list in table.attributes().attributes().iter().filter_map(list_of) {
            list.adapter_proxies.get_or_init(|| networks.clone());
        }
    }
}

/// A list of networks, and the rules that may deny every request of an address in it.
pub struct BlockList {
    /// The lookup's name.
    name: String,
    list: Arc<List>,
    /// All derived attributes of the policy, which the rules' conditions may read.
    attributes: Attributes,
    /// Copies of the rules that may deny. The `except_if` of each copy also has the `only_if` of
    /// every rule that overrides it.
    rules: Vec<Rule>,
}

impl BlockList {
    /// Prepares the check of one lookup. Returns `None` unless its keys are networks, and it is
    /// read by a rule with `mode: deny` or a tier of 0.
    pub fn of(table: &RuleTable, lookup: &Attribute) -> Option<BlockList> {
        let list = list_of(lookup).filter(|list| list.has_networks)?;
        let attributes = table.attributes().attributes();
        let mut rules = Vec::new();
        for (index, rule) in table.rules().iter().enumerate() {
            let has_zero_tier = rule.all_tiers().any(|tier| tier.rate.hits == 0);
            let may_block =
                rule.mode == Mode::DenyAll || rule.mode == Mode::Enforce && has_zero_tier;
            if may_block
                && table.scope(rule).has(lookup)
                && dependencies::derived(rule, attributes).contains_key(&*lookup.name)
            {
                rules.push(with_overrides(table.rules(), index));
            }
        }
        (!rules.is_empty()).then(|| BlockList {
            name: lookup.name.clone(),
            list: Arc::clone(list),
            attributes: attributes.clone(),
            rules,
        })
    }

    /// A number that changes with the entries on which [`BlockList::warning`] depends.
    ///
    /// Those are the entries of every list of networks, which may hold proxies or an allow list,
    /// and of every lookup whose input comes from the block list.
    pub fn revision(&self) -> u64 {
        let mut revision = 0_u64;
        for attribute in self.attributes.iter() {
            let Some(list) = list_of(attribute) else {
                continue;
            };
            let scope = self.attributes.unscoped();
            let follows = scope.follows(attribute.name.as_bytes(), self.name.as_bytes());
            if (list.has_networks || follows)
                && let Some(entries) = list.snapshot()
            {
                revision = revision.rotate_left(1) ^ entries.digest();
            }
        }
        revision
    }

    /// The warning about the first trusted address that is denied. It reads the whole list.
    pub fn warning(&self) -> Option<String> {
        let entries = self.list.snapshot()?;
        for rule in &self.rules {
            let scope = self.attributes.scope(&rule.domain);
            let proxies = Proxies::of(scope, self.list.adapter_proxies.get());
            // Where two ranges overlap, one has the start of the other.
            let mut starts = proxies.starts().into_iter().chain(entries.range_starts());
            let denied = starts.find(|&address| {
                let request = Request {
                    scope,
                    lookup: self.name.as_bytes(),
                    address,
                };
                proxies.contain(address) && request.is_denied_by(rule)
            });
            if let Some(address) = denied {
                let place = rule.place.as_ref();
                let place = place.map_or(String::new(), |place| format!(" at {place}"));
                return Some(format!(
                    "it covers the trusted proxy {address}, so rule {}{place} denies that proxy's \
                     own requests, such as health checks; remove your proxies from the list, or \
                     name them in the rule's except_if",
                    rule.name
                ));
            }
        }
        None
    }
}

/// A copy of the rule at `index`, with an exception for each rule that overrides it through
/// `replaces` or `last`, as an allow list does.
///
/// Only the other rule's `only_if` is carried over. A rule that is disabled, is a dry run or itself
/// denies everything adds no exception.
fn with_overrides(rules: &[Rule], index: usize) -> Rule {
    let mut rule = rules[index].clone();
    for (position, other) in rules.iter().enumerate() {
        let overrides = other.replaces.contains(&rule.limiter) || other.last && position < index;
        let admits = matches!(other.mode, Mode::Enforce | Mode::Unlimited);
        if overrides && admits && other.domain == rule.domain {
            rule.except_if.extend_from_slice(&other.only_if);
        }
    }
    rule
}

/// The trusted proxies of the adapter and of each `client_address`.
struct Proxies<'a> {
    /// The networks that are written in the configuration.
    networks: Vec<&'a Networks>,
    /// The lookups that a `trusted_proxies` names.
    lists: Vec<&'a Arc<List>>,
}

impl<'a> Proxies<'a> {
    fn of(scope: Scope<'a>, of_adapter: Option<&'a Networks>) -> Self {
        let mut networks = Vec::from_iter(of_adapter);
        let mut lists = Vec::new();
        for attribute in scope.iter() {
            if let Derivation::ClientAddress {
                trusted_proxies, ..
            } = &attribute.derivation
            {
                networks.push(trusted_proxies);
                let names = trusted_proxies.lookups();
                lists.extend(names.filter_map(|name| list_of(scope.named(name)?)));
            }
        }
        // Trusting every address does not say which are proxies.
        networks.retain(|set| !set.contains_text(b"0.0.0.0/0") && !set.contains_text(b"::/0"));
        Proxies { networks, lists }
    }

    fn contain(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|set| set.contains(address))
            || self.lists.iter().any(|list| list.contains(address))
    }

    /// The first address of each range of proxies.
    fn starts(&self) -> Vec<IpAddr> {
        let mut starts = Vec::from_iter(self.networks.iter().flat_map(|set| set.range_starts()));
        for entries in self.lists.iter().filter_map(|list| list.snapshot()) {
            starts.extend(entries.range_starts());
        }
        starts
    }
}

/// A proxy's own request, of which only the address is known.
struct Request<'a> {
    scope: Scope<'a>,
    /// The name of the block list.
    lookup: &'a [u8],
    address: IpAddr,
}

impl Request<'_> {
    /// An attribute's value, which is empty if it is absent. `None` if the address alone does not
    /// determine the value.
    fn value(&self, name: &[u8]) -> Option<Vec<u8>> {
        let attribute = self.scope.named(name);
        let is_address = match attribute.map(|attribute| &attribute.derivation) {
            Some(Derivation::Lookup { from, values }) => {
                if self.scope.follows(from.as_bytes(), name) {
                    return None; // the names of several policies can form a cycle
                }
                let key = self.value(from.as_bytes())?;
                return Some(match values.list() {
                    Some(list) => list.snapshot()?.get(&key).unwrap_or_default().into(),
                    None => values.get(&key).unwrap_or_default().into(),
                });
            }
            // A capture extracts a part of a text, and the check does not try to compute that.
            Some(Derivation::Capture { .. }) => false,
            Some(Derivation::ClientAddress { .. }) => true,
            None => {
                // A raw attribute, which the adapter supplies, holds the address if it has one of
                // the usual names, or if the block list is looked up by it.
                matches!(name, b"peer" | b"remote_address") || self.scope.follows(self.lookup, name)
            }
        };
        is_address.then(|| self.address.to_string().into())
    }

    /// The value that an attribute has because the address is in the block list. `None` unless the
    /// attribute is that lookup, or is derived from it, and has a value.
    fn listed_value(&self, name: &[u8]) -> Option<Vec<u8>> {
        let value = self.value(name)?;
        (self.scope.follows(name, self.lookup) && !value.is_empty()).then_some(value)
    }

    /// Whether a clause holds; `None` if the address alone does not decide that.
    fn passes(&self, clause: &Clause) -> Option<bool> {
        Some(clause.test.passes(&self.value(&clause.key)?))
    }

    /// Whether an alternative of `only_if` can hold. A clause on an unknown attribute may pass.
    fn may_meet(&self, alternative: &Alternative) -> bool {
        let mut clauses = alternative.clauses.iter();
        clauses.all(|clause| self.passes(clause) != Some(false))
    }

    /// Whether an alternative of `except_if` is sure to spare the request. An allow list that has
    /// not loaded yet also does, since the rule is then skipped.
    fn is_excepted(&self, alternative: &Alternative) -> bool {
        alternative.clauses.iter().all(|clause| {
            let list = self.scope.named(&clause.key).and_then(list_of);
            self.passes(clause) == Some(true) || list.is_some_and(|list| list.is_missing())
        })
    }

    /// Whether the rule denies the request because its address is in the block list.
    fn is_denied_by(&self, rule: &Rule) -> bool {
        let met = Vec::from_iter(
            rule.only_if
                .iter()
                .filter(|condition| self.may_meet(condition)),
        );
        if met.is_empty() && !rule.only_if.is_empty()
            || rule
                .except_if
                .iter()
                .any(|exception| self.is_excepted(exception))
        {
            return false;
        }
        // The conditions let the request through to the rule. The list is the cause of a denial
        // only if it selects a tier of 0 or, without tiers, if a condition or the key reads a value
        // that comes from the list.
        if let Some(tiers) = &rule.tiers {
            let value = self.listed_value(tiers.by());
            let tier = value.and_then(|value| tiers.find(&value));
            return tier.is_some_and(|tier| tier.rate.hits == 0);
        }
        let mut clauses = met.iter().flat_map(|condition| &condition.clauses);
        clauses.any(|clause| self.listed_value(&clause.key).is_some())
            || rule.descriptors.iter().any(|part| {
                let value = self.listed_value(&part.key);
                value.is_some_and(|value| part.value.matches(&value))
            })
    }
}

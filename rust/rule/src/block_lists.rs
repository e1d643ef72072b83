//! Spares trusted proxies from block lists.
//!
//! A *block list* is a lookup of networks whose addresses a rule denies, with `mode: deny` or a
//! limit of 0. Published lists often have the private networks, and so would deny a balancer's own
//! requests, such as its health checks. Nothing is lost by sparing a trusted proxy, which could
//! name any address as its client anyway.
// defines: lkp-10

use crate::attributes::scope::Scope;
use crate::attributes::{AttributeRef, Found, Networks, SentPath};
use crate::condition::Forms;
use crate::lists::list_of;
use crate::network::Network;
use crate::request::Values;
use crate::table::{RuleIdx, RuleTable};

/// Tells a policy's lists about the proxies that the adapter trusts, for example through nginx's
/// realip module. Only the first call for a list has an effect.
pub fn trust(table: &RuleTable, proxies: &[Network]) {
    let entries = Vec::from_iter(proxies.iter().map(Network::to_string));
    if let Ok(networks) = Networks::parse("trusted_proxies", &entries) {
        for list in table.attributes().attributes().iter().filter_map(list_of) {
            list.adapter_proxies.get_or_init(|| networks.clone());
        }
    }
}

/// Whether a rule that denies every request with these values does so only because a list of
/// networks has a trusted proxy.
#[cold]
pub fn spares(table: &RuleTable, index: RuleIdx, values: &(impl Values + ?Sized)) -> bool {
    let (Some(rule), Some(step)) = (table.rule(index), table.step(index)) else {
        return false;
    };
    let mut lookups = table.attributes().attributes().iter().zip(0..);
    lookups.any(|(lookup, position)| {
        let at = AttributeRef::Derived(position);
        let name = lookup.name.as_bytes();
        let scope = table.scope(rule);
        // Only a lookup that the rule has read may be read here, since nginx caches variables.
        let mut keys = rule.descriptors.iter().map(|part| &*part.key);
        let mut limits = rule
            .tiers
            .iter()
            .map(|tiers| tiers.by())
            .chain(rule.limit_from());
        let is_listed = |name_of_value: &[u8]| scope.follows(name_of_value, name);
        let selects = keys.any(is_listed) || limits.any(is_listed);
        let mut clauses = rule
            .only_if
            .iter()
            .flat_map(|alternative| &alternative.clauses);
        if !scope.has(lookup) || !(selects || clauses.any(|clause| is_listed(&clause.key))) {
            return false;
        }
        if !values.looks_up_proxy(at) || values.value(name, at).value().is_none() {
            return false;
        }
        let unlisted = Unlisted {
            values,
            scope,
            lookup: name,
        };
        selects || step.only_if.holds(&unlisted, Forms::Any) == Some(false)
    })
}

/// A request's attributes as they would be if one lookup had no entry for it.
struct Unlisted<'u, V: ?Sized> {
    values: &'u V,
    scope: Scope<'u>,
    lookup: &'u [u8],
}

impl<V: Values + ?Sized> Values for Unlisted<'_, V> {
    fn value(&self, name: &[u8], at: AttributeRef) -> Found<'_> {
        if self.scope.follows(name, self.lookup) {
            return Found::Absent;
        }
        self.values.value(name, at)
    }

    fn sent_path(&self, at: AttributeRef) -> SentPath<'_> {
        self.values.sent_path(at)
    }

    fn whole_address(&self, at: AttributeRef) -> Option<std::net::IpAddr> {
        self.values.whole_address(at)
    }
}

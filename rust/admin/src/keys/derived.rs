//! Follows derived attributes from a value that an operator has typed.
//!
//! A rule can count by a derived attribute, such as the organisation of an API key, while the
//! operator often knows only the input.

use gabion_rule::attributes::Derivation;
use gabion_rule::lists::list_of;
use gabion_rule::network::Network;
use gabion_rule::{Matching, Rule, RuleIdx, RuleTable};

use super::target::{Target, counted_by};
use crate::service::query::Descriptor;

/// The keys of a rule that lookups and captures give for `text`, which is `name=value` or a bare
/// value. A bare value is tried as the input of each of them. spec: his-4
pub(crate) fn keys_from(rules: &RuleTable, rule: usize, text: &[u8]) -> Vec<Target<'static>> {
    let mut all = Vec::<Target<'_>>::new();
    let (Ok(index), Some(rule)) = (RuleIdx::try_from(rule), rules.rules().get(rule)) else {
        return all;
    };
    // The name is empty for a bare value.
    let Some((name, value)) = Target::of_text(text).entries.pop() else {
        return all;
    };
    // The key of a request without any attributes. A result that equals it says nothing about
    // `text`, and is left out.
    let fallback = counted_by(rules, index, &Descriptor::new());
    for attribute in rules.scope(rule).iter() {
        let (Derivation::Lookup { from, .. }
        | Derivation::Capture { from, .. }
        | Derivation::Normalize { from }) = &attribute.derivation
        else {
            continue;
        };
        let is_named = name.is_empty() || name == from.as_bytes();
        if !is_named || !key_follows(rules, rule, &attribute.name) {
            continue;
        }
        let given = vec![(from.as_bytes().to_vec(), value.clone())];
        let Some(entries) = counted_by(rules, index, &given) else {
            continue;
        };
        if Some(&entries) != fallback.as_ref() && all.iter().all(|target| target.entries != entries)
        {
            // This makes a target for any rule, whose placeholder entry is then replaced.
            let mut target = Target::of_value(b"");
            target.entries = entries;
            all.push(target);
        }
    }
    all
}

/// Whether a part of the rule's key is `attribute`, or is derived from it. Only a rule with `match:
/// request` reads derived attributes; other rules read a descriptor's entries as they are.
fn key_follows(rules: &RuleTable, rule: &Rule, attribute: &str) -> bool {
    let mut parts = rule.descriptors.iter();
    rule.matching == Matching::Request
        && parts.any(|part| rules.scope(rule).follows(&part.key, attribute.as_bytes()))
}

/// Whether a rule is only for the clients that a lookup of networks lists. spec: srv-7
pub(crate) fn is_for_listed_networks(rules: &RuleTable, rule: &Rule) -> bool {
    rules.scope(rule).iter().any(|attribute| {
        list_of(attribute).is_some_and(|list| list.has_networks)
            && key_follows(rules, rule, &attribute.name)
    })
}

/// Finds the entry that `/explain` must add when an operator names a client by its derived address.
///
/// A `client_address` attribute is derived from the address of the connection's peer. This returns
/// the name and value of that peer for a client that connects directly. It returns `None` if
/// `entries` already have the peer, or if a rule matches the client's entry in a descriptor, since
/// a further entry could keep that rule from matching.
pub(crate) fn peer_of_client<'r>(
    rules: &'r RuleTable,
    domain: &str,
    entries: &Descriptor,
) -> Option<(&'r str, String)> {
    rules
        .attributes()
        .attributes()
        .scope(domain)
        .iter()
        .find_map(|attribute| {
            let Derivation::ClientAddress { peer, .. } = &attribute.derivation else {
                return None;
            };
            let name = attribute.name.as_bytes();
            let (_, value) = entries.iter().find(|(given, _)| given == name)?;
            let network = str::from_utf8(value).ok()?.parse::<Network>().ok()?;
            let has_peer = entries.iter().any(|(given, _)| given == peer.as_bytes());
            let is_plain_entry = rules.rules().iter().any(|rule| {
                rule.domain == domain
                    && rule.matching != Matching::Request
                    && rule.descriptors.iter().any(|part| part.key == name)
            });
            (!has_peer && !is_plain_entry).then(|| (peer.as_str(), network.first().to_string()))
        })
}

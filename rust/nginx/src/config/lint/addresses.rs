//! Fills [`Addresses`] from a configuration's text and its rules.
//!
//! A ban of a network must recognise a client behind a proxy. nginx knows that client's address
//! only if realip is set up, but a rule's key may hold it anyway:
//!
//! ```text
//! map $http_x_forwarded_for $client { ~^([^,]+) $1; }
//! gabion_limit_rule api $client rate=10r/s;
//! ```
//!
//! This file follows such chains of `map` and `set` back to a header in which proxies name their
//! client.

use gabion_pipeline::clients;
use gabion_rule::network::Network;

use super::flatten;
use super::outline::Directive;
use crate::admin::key_text::template_of;
use crate::config::addresses::{Addresses, sole_variable};
use crate::config::catalog::Catalog;
use crate::config::words::variables;

/// Whether proxies name their client in this variable, as in `$http_cf_connecting_ip`.
fn is_forwarded(variable: &str) -> bool {
    let is_header = variable.starts_with("http_") && clients::is_forwarded(variable.as_bytes());
    is_header || ["proxy_add_x_forwarded_for", "proxy_protocol_addr"].contains(&variable)
}

impl Addresses {
    /// Collects which variables pass on which others, and the proxies that realip trusts.
    ///
    /// `values` gets the variables that can be another's whole value. `captures` gets the variables
    /// that a `map` matches, if its value has a `$` and so may be a part of them.
    pub(crate) fn of(outline: &[Directive]) -> Addresses {
        let mut found = Addresses::default();
        for directive in flatten(outline) {
            match (&*directive.words[0], &directive.words[1..]) {
                ("set", [target, value]) => found.note(target, value),
                ("map", [matched, target]) => {
                    for (_, value) in directive.values() {
                        found.note(target, value);
                        if let Some(name) = sole_variable(target)
                            && value.contains('$')
                        {
                            let captured = found.captures.entry(name).or_default();
                            captured.extend(variables(matched));
                        }
                    }
                }
                ("set_real_ip_from", [network]) => found.trusted.extend(network.parse::<Network>()),
                _ => {}
            }
        }
        found
    }

    /// Finds the rules that count by a forwarded address, of which nginx itself knows nothing.
    ///
    /// `forwarded` gets, for each rule, the entries of its key (its descriptors) that may hold such
    /// an address. `blind_rule` gets a rule that sees only the proxy, which the admin API names
    /// when it explains why clients are missed.
    pub(crate) fn find_forwarded_keys(&mut self, catalog: &Catalog) {
        let mut is_proxied = self
            .values
            .keys()
            .chain(self.captures.keys())
            .any(|name| self.may_be_forwarded(name));
        for (at, bound) in catalog.rules.iter().enumerate() {
            for part in &bound.rule.descriptors {
                let template = template_of(catalog, at, &part.key);
                let mut names = template.into_iter().flat_map(variables);
                is_proxied |= names.any(|name| is_forwarded(&name));
                let name = template.and_then(sole_variable);
                if name.is_some_and(|name| self.may_be_forwarded(&name)) {
                    self.forwarded.resize(at + 1, Vec::new());
                    self.forwarded[at].push(part.key.clone());
                }
            }
        }
        // The site reads forwarded addresses, so it is behind a proxy, but nothing tells nginx or
        // the policy who the client is. A rule without a forwarded key then sees only the proxy.
        if is_proxied
            && self.trusted.is_empty()
            && catalog.table.attributes().client_name().is_none()
        {
            let blind = (0..catalog.rules.len()).find(|at| self.forwarded_entries(*at).is_empty());
            self.blind_rule = blind.map(|at| catalog.rules[at].rule.name.clone());
        }
    }

    /// Whether a variable can hold a forwarded address, whole or as a capture of a `map`.
    ///
    /// `sources_of` gives a variable, and all whose value can reach it through `map` and `set`.
    fn may_be_forwarded(&self, name: &str) -> bool {
        self.sources_of(name).into_iter().any(|source| {
            let matched = self.captures.get(source).into_iter().flatten();
            is_forwarded(source)
                || matched
                    .flat_map(|variable| self.sources_of(variable))
                    .any(is_forwarded)
        })
    }

    /// Records that `target` can have the value of another variable, if `value` is only that.
    fn note(&mut self, target: &str, value: &str) {
        if let (Some(target), Some(value)) = (sole_variable(target), sole_variable(value)) {
            self.values.entry(target).or_default().insert(value);
        }
    }
}

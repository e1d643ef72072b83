//! What the configuration's text says about clients' addresses: which variables pass one on, and
//! which proxies realip trusts. spec: ban-18, ban-20, ban-21

use std::collections::{BTreeMap, BTreeSet};

use gabion::pipeline::internal::clients;
use gabion::rule::internal::network::Network;

use crate::catalog::Catalog;
use crate::key_text::template_of;
use crate::words::variables;

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// For each variable of a `map` or `set`, the variables that can be its whole value.
    pub(crate) values: BTreeMap<String, BTreeSet<String>>,
    /// The arguments of `set_real_ip_from`.
    pub(crate) trusted: Vec<Network>,
    /// For each variable of a `map` whose value may be a capture, the variables that it matches.
    pub(crate) captures: BTreeMap<String, BTreeSet<String>>,
    /// By rule, the entries of its key that may hold an address that a proxy has forwarded.
    forwarded: Vec<Vec<Vec<u8>>>,
    /// A rule that takes a proxy for its client, in a configuration that reads forwarded addresses.
    pub(crate) blind_rule: Option<String>,
}

/// The name of the variable that is the whole of a template.
pub(crate) fn sole_variable(template: &str) -> Option<String> {
    let name = variables(template).pop()?;
    let bare = template
        .trim_start_matches(['$', '{'])
        .trim_end_matches('}');
    bare.eq_ignore_ascii_case(&name).then_some(name)
}

/// Whether proxies name their client in this variable, as in `$http_cf_connecting_ip`.
fn is_forwarded(variable: &str) -> bool {
    let is_header = variable.starts_with("http_") && clients::is_forwarded(variable.as_bytes());
    is_header || ["proxy_add_x_forwarded_for", "proxy_protocol_addr"].contains(&variable)
}

impl Addresses {
    /// Finds the rules that count by a forwarded address, of which nginx itself knows nothing.
    pub(crate) fn find_forwarded_keys(&mut self, catalog: &Catalog) {
        let mut is_proxied = self
            .values
            .keys()
            .chain(self.captures.keys())
            .any(|name| self.may_be_forwarded(name));
        for (at, bound) in catalog.rules.iter().enumerate() {
            for part in &bound.rule.descriptors {
                let template = template_of(catalog, at, &part.key);
                is_proxied |= template
                    .into_iter()
                    .flat_map(variables)
                    .any(|name| is_forwarded(&name));
                let name = template.and_then(sole_variable);
                if name.is_some_and(|name| self.may_be_forwarded(&name)) {
                    self.forwarded.resize(at + 1, Vec::new());
                    self.forwarded[at].push(part.key.clone());
                }
            }
        }
        if is_proxied
            && self.trusted.is_empty()
            && catalog.table.attributes().client_name().is_none()
        {
            let blind = (0..catalog.rules.len()).find(|at| self.forwarded_entries(*at).is_empty());
            self.blind_rule = blind.map(|at| catalog.rules[at].rule.name.clone());
        }
    }

    /// Whether any rule counts by a forwarded address.
    #[inline]
    pub(crate) fn has_forwarded_keys(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// The names of the entries in a rule's key that may hold a forwarded address.
    #[inline]
    pub(crate) fn forwarded_entries(&self, rule: usize) -> &[Vec<u8>] {
        self.forwarded.get(rule).map_or(&[], Vec::as_slice)
    }

    fn may_be_forwarded(&self, name: &str) -> bool {
        self.sources_of(name).into_iter().any(|source| {
            let matched = self.captures.get(source).into_iter().flatten();
            is_forwarded(source)
                || matched
                    .flat_map(|own| self.sources_of(own))
                    .any(is_forwarded)
        })
    }

    /// The variable `name`, and all whose value it can pass on.
    pub(crate) fn sources_of<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let mut all = BTreeSet::new();
        let mut open = vec![name];
        while let Some(name) = open.pop() {
            if all.insert(name) {
                open.extend(
                    self.values
                        .get(name)
                        .into_iter()
                        .flatten()
                        .map(String::as_str),
                );
            }
        }
        all
    }
}

//! What the configuration's text says about clients' addresses: which variables pass one on, and
//! which proxies realip trusts. spec: ban-18, ban-20, ban-21

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::network::Network;

use crate::config::words::variables;

pub(crate) const BINARY_ADDRESS: &str = "binary_remote_addr";

/// The flow of addresses through one configuration.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// For each variable of a `map` or `set`, the variables that can be its whole value.
    pub(crate) values: BTreeMap<String, BTreeSet<String>>,
    /// The arguments of `set_real_ip_from`.
    pub(crate) trusted: Vec<Network>,
    /// For each variable of a `map` whose value may be a capture, the variables that it matches.
    #[cfg(feature = "ngx-module")]
    pub(crate) captures: BTreeMap<String, BTreeSet<String>>,
    /// For each rule, by index, the names of its key's entries that may hold a forwarded address.
    pub(crate) forwarded: Vec<Vec<Vec<u8>>>,
    /// The name of a rule that sees only the proxy's address, although the configuration reads
    /// forwarded addresses elsewhere. The admin API names it when it explains why clients are
    /// missed.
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

impl Addresses {
    /// Whether any rule counts by a forwarded address.
    #[cfg(feature = "ngx-module")]
    #[inline]
    pub(crate) fn has_forwarded_keys(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// The names of the entries in a rule's key that may hold a forwarded address.
    #[inline]
    pub(crate) fn forwarded_entries(&self, rule: usize) -> &[Vec<u8>] {
        self.forwarded.get(rule).map_or(&[], Vec::as_slice)
    }

    /// Whether the whole value of a template can be `$binary_remote_addr`.
    pub(crate) fn may_be_binary(&self, template: &str) -> bool {
        sole_variable(template).is_some_and(|name| self.sources_of(&name).contains(BINARY_ADDRESS))
    }

    /// The variable `name`, and every variable whose value can reach it through `map` and `set`.
    pub(crate) fn sources_of<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let mut all = BTreeSet::new();
        let mut open = vec![name];
        while let Some(name) = open.pop() {
            if all.insert(name) {
                let passed_on = self.values.get(name).into_iter().flatten();
                open.extend(passed_on.map(String::as_str));
            }
        }
        all
    }
}

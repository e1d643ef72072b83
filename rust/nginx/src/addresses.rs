//! What the configuration's text says about clients' addresses: which variables pass one on, and
//! which proxies realip trusts. The admin API needs both. spec: ban-20, ban-21

use std::collections::{BTreeMap, BTreeSet};

use gabion::rule::internal::network::Network;

use crate::words::variables;

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    /// For each variable of a `map` or `set`, the variables that can be its whole value.
    pub(crate) values: BTreeMap<String, BTreeSet<String>>,
    /// The arguments of `set_real_ip_from`.
    pub(crate) trusted: Vec<Network>,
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

//! Warnings about keys that limit nobody over HTTP/3.
//!
//! Two variables that work as keys over HTTP/1.1 fail over HTTP/3. `$connection` is new for each
//! request, so every request gets a fresh counter. `$http_host` is empty, and an empty key skips
//! the rule. A client could thus avoid the limit by choosing its protocol.

use super::outline::Directive;
use super::{Definitions, flatten, key_variables};
use crate::config::catalog::Catalog;

/// Each variable, what it is over HTTP/3, and what to use instead.
const UNFIT: [[&str; 3]; 2] = [
    [
        "connection",
        "new for each request",
        "$binary_remote_addr$remote_port",
    ],
    ["http_host", "empty", "$host"],
];

fn is_quic_listener(directive: &Directive) -> bool {
    directive.is("listen") && directive.words.iter().any(|word| word == "quic")
}

/// Warns about each rule whose key depends on one of the [`UNFIT`] variables, if any server listens
/// for QUIC.
pub(crate) fn unfit_keys(outline: &[Directive], catalog: &Catalog) -> Vec<String> {
    let Some(listener) = flatten(outline)
        .into_iter()
        .find(|directive| is_quic_listener(directive))
    else {
        return Vec::new();
    };
    let definitions = Definitions::of_values(outline);
    let mut warnings = Vec::new();
    for (bound, index) in catalog.rules.iter().zip(0..) {
        let inputs = definitions.inputs(key_variables(catalog, index));
        for [variable, value, remedy] in UNFIT {
            if inputs.contains(variable) {
                warnings.push(format!(
                    "the key of \"{}\" depends on ${variable}, which is {value} over HTTP/3, as \
                     at {}; use {remedy}",
                    bound.rule.name, listener.place
                ));
            }
        }
    }
    warnings
}

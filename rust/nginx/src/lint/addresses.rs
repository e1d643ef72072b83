//! Finds the [`Addresses`] in an outline.

use gabion::rule::internal::network::Network;

use super::flatten;
use super::outline::Directive;
use crate::addresses::{sole_variable, Addresses};
use crate::words::variables;

impl Addresses {
    pub(crate) fn of(outline: &[Directive]) -> Addresses {
        let mut found = Addresses::default();
        for directive in flatten(outline) {
            match (&*directive.words[0], &directive.words[1..]) {
                ("set", [target, value]) => found.note(target, value),
                ("map", [matched, target]) => {
                    for value in directive.block.iter().filter_map(|own| own.words.get(1)) {
                        found.note(target, value);
                        if let (Some(name), true) = (sole_variable(target), value.contains('$')) {
                            found
                                .captures
                                .entry(name)
                                .or_default()
                                .extend(variables(matched));
                        }
                    }
                }
                ("set_real_ip_from", [network]) => found.trusted.extend(network.parse::<Network>()),
                _ => {}
            }
        }
        found
    }

    fn note(&mut self, target: &str, value: &str) {
        if let (Some(target), Some(value)) = (sole_variable(target), sole_variable(value)) {
            self.values.entry(target).or_default().insert(value);
        }
    }
}

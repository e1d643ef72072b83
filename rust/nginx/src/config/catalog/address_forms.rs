//! Says how nginx passes the client's address in each part of a rule's key. spec: rule-38

use gabion_rule::Rule;
use gabion_rule::address_keys::AddressForm;

use crate::config::settings::Settings;
use crate::config::words::{Binding, RuleWords};

/// The form of each of the rule's descriptors. `words` is its directive, if it has one.
pub(super) fn of(
    rule: &Rule,
    bindings: &[Binding],
    words: Option<&RuleWords>,
    settings: &Settings,
) -> Vec<AddressForm> {
    // A zone has the keys that nginx's own directives give it.
    if words.is_some_and(|words| words.is_prefixed_zone) {
        return vec![AddressForm::Whole; rule.descriptors.len()];
    }
    // A domain is how a rule shares its counters with other adapters, which have only text.
    let has_domain = words.is_none_or(|words| words.bare || words.config.domain.is_some());
    let mut forms = Vec::with_capacity(rule.descriptors.len());
    for (position, part) in rule.descriptors.iter().enumerate() {
        let bind = settings
            .binds
            .iter()
            .find(|bind| bind.key.as_bytes() == part.key);
        let template = match bindings.get(position) {
            Some(binding) => Some(&binding.template),
            None => bind.map(|bind| &bind.template),
        };
        let is_binary = template.is_some_and(|text| settings.addresses.may_be_binary(text));
        forms.push(match (is_binary, has_domain) {
            (false, _) => AddressForm::Text,
            (true, false) => AddressForm::Binary,
            (true, true) => AddressForm::BinaryAsText,
        });
    }
    forms
}

//! The warning of `gabiond explain` for a request that no rule applies to.
//!
//! Such a request is admitted, so "answer: OK" is true, but the cause is more often a wrong domain
//! or entry. The warning says which domains exist, and which entries their rules need.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use gabion_admin::reply::{Explained, ExplainedDescriptor, ExplainedRule};
use gabion_observe::sampling::text::is_unprintable;
use gabion_rule::policy::yaml::nearest;

use crate::cli::rule_list::{self, Listed, capped};

const COMMAS: &str = "A comma joins the entries of one descriptor. A space separates descriptors.";

/// Whether it is certain that no rule applies to a descriptor.
pub(super) fn is_unmatched(descriptor: &ExplainedDescriptor) -> bool {
    descriptor.rules.iter().all(|rule| match rule {
        ExplainedRule::Applied(_) => false,
        ExplainedRule::Skipped(rule) => rule.unknown != Some(true),
    })
}

/// The warning for a request with an unmatched descriptor. `rules` has those of all domains.
pub(super) fn warning(explained: &Explained, rules: &[Listed]) -> String {
    let domain = &explained.domain;
    let domains = BTreeSet::from_iter(rules.iter().map(|rule| rule.domain.as_str()));
    let mut lines = Vec::new();
    let meant = if domains.contains(domain.as_str()) {
        for descriptor in explained.descriptors.iter().filter(|one| is_unmatched(one)) {
            lines.push(format!(
                "warning: no rule of the domain {domain} applies to {}.",
                descriptor.descriptor
            ));
            if descriptor.descriptor.contains(',') {
                lines.push(COMMAS.to_owned());
            }
        }
        Some(domain.as_str())
    } else {
        let mut line = format!("warning: no rule has the domain {domain}.");
        let named = rules.iter().find(|rule| rule.name == *domain);
        let near = nearest(domain, domains.iter().copied());
        if let Some(Listed { domain: own, .. }) = named {
            let _ = write!(line, " {domain} is a rule; give its domain, {own}.");
        } else if let Some(near) = near {
            let _ = write!(line, " Did you mean {near}?");
        }
        lines.push(line);
        lines.push(match domains.len() {
            0 => "There are no rules at all.".to_owned(),
            _ => format!("The domains are: {}", capped(domains.iter()).join(", ")),
        });
        named.map(|rule| rule.domain.as_str()).or(near)
    };
    let shown = rules
        .iter()
        .filter(|rule| meant.is_none_or(|domain| rule.domain == domain));
    lines.extend(rule_list::lines(shown));
    Vec::from_iter(lines.iter().map(|line| line.replace(is_unprintable, "?"))).join("\n")
}

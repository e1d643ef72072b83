//! Joins the policies of a proxy's filters into the configuration of one member.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::attributes::Attributes;
use gabion_rule::internal::attributes::join;
use gabion_rule::policy::Policy;

use super::{Config, NO_RULES};
use crate::internal::http::Needs;

/// The domains that have been taken so far.
struct Joined {
    policy: Policy,
    needs: BTreeMap<String, Needs>,
    notices: Vec<String>,
}

impl Config {
    /// Adds each domain that it lacks, from the first of `older` that has it. A domain keeps the
    /// flags and derived attributes of its own policy.
    ///
    /// # Errors
    /// The rules or the attributes do not fit in one member.
    ///
    /// Unstable.
    #[doc(hidden)]
    pub fn with_domains_of(mut self, older: &[&Self]) -> Result<Self, String> {
        if older.is_empty() {
            return Ok(self);
        }
        let mut all = Joined {
            policy: Policy {
                attributes: attributes_of(std::iter::once(&self).chain(older.iter().copied()))?,
                ..Policy::default()
            },
            needs: BTreeMap::new(),
            notices: Vec::new(),
        };
        all.take_from(&self);
        for config in older {
            all.take_from(config);
            self.watched.extend_from_slice(&config.watched);
        }
        self.watched.sort();
        self.watched.dedup();
        self.notices.clear();
        let mut noticed = BTreeSet::new();
        for notice in all.notices {
            let is_outdated = notice == NO_RULES && !all.policy.rules.is_empty();
            if !is_outdated && noticed.insert(notice.clone()) {
                self.notices.push(notice);
            }
        }
        self.needs = all.needs.into();
        self.policy = all.policy;
        self.check().map_err(|why| why.to_string())?;
        Ok(self)
    }
}

fn attributes_of<'c>(all: impl Iterator<Item = &'c Config>) -> Result<Attributes, String> {
    let mut taken = BTreeSet::new();
    let mut parts = Vec::new();
    for config in all {
        let mut domains = Vec::new();
        for (domain, _) in config.domains() {
            if taken.insert(domain) {
                domains.push(domain);
            }
        }
        parts.push(config.footprint.part(domains));
    }
    join(&parts).map_err(|why| why.to_string())
}

impl Joined {
    /// Takes the notices of `config`, and the domains and flags that are new.
    fn take_from(&mut self, config: &Config) {
        let own = &config.policy;
        let all = &mut self.policy;
        for flag in &own.flags {
            if all.flags.iter().all(|known| known.name != flag.name) {
                all.flags.push(flag.clone());
            }
        }
        for rule in &own.rules {
            if !self.needs.contains_key(&rule.domain) {
                let options = own.attributes.extensions(rule).clone();
                all.attributes
                    .set_extensions(&rule.domain, &rule.name, options);
                all.rules.push(rule.clone());
            }
        }
        self.notices.extend_from_slice(&config.notices);
        for (domain, needs) in &*config.needs {
            if !self.needs.contains_key(domain) {
                self.add_needs(domain, needs, &own.attributes);
            }
        }
    }

    /// A domain also needs the inputs of what other policies derive for it.
    fn add_needs(&mut self, domain: &str, own: &Needs, declared: &Attributes) {
        let attributes = &self.policy.attributes;
        let mut needs = own.clone();
        for name in &own.attributes {
            let Some(derived) = attributes.scope(domain).named(name) else {
                continue;
            };
            if declared.is_derived(name) || !own.has_request_rules {
                continue;
            }
            for source in attributes.scope_of_inputs(derived).sources_of(name) {
                needs.add(&source);
            }
            self.notices.push(format!(
                "another policy of this member derives the attribute {name}, so the rules of \
                 {domain} with match: request get that; unless that is meant, bind it to a source \
                 in their filter, or rename one of the two"
            ));
        }
        self.needs.insert(domain.to_owned(), needs);
    }
}

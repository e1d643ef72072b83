//! Joins the policies of a proxy's filters, which share one counter table and one gossip socket.
//!
//! The policies come in order of precedence, and the first policy that has a domain or a flag
//! defines it. Derived attributes are joined per domain, so that each domain reads its own policy's
//! declarations. A domain can also use an attribute that only another policy derives, unless its
//! filter supplies that attribute itself.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::attributes::Attributes;
use gabion_rule::attributes::given::{Part, join};
use gabion_rule::policy::Policy;

use super::{Config, NO_RULES};
use crate::http_request::Needs;

/// The domains that have been taken so far.
struct Joined {
    policy: Policy,
    /// For each domain, the attributes to read from a request. Its keys are the domains that are
    /// taken.
    needs: BTreeMap<String, Needs>,
    notices: Vec<String>,
}

impl Config {
    /// Adds policies to the result of [`Config::read_settings`]. Each domain has the rules, flags
    /// and derived attributes of the first policy that has it. Each policy comes with the names of
    /// the attributes that its filter supplies, which no other policy may derive for it.
    ///
    /// # Errors
    /// The rules or the attributes do not fit in one member.
    pub fn with_policies(mut self, all: &[(&Self, BTreeSet<String>)]) -> Result<Self, String> {
        let mut joined = Joined {
            policy: Policy {
                attributes: attributes_of(all)?,
                ..Policy::default()
            },
            needs: BTreeMap::new(),
            notices: Vec::new(),
        };
        for (config, _) in all {
            joined.take_from(config);
            self.watched.extend_from_slice(&config.watched);
        }
        self.watched.sort();
        self.watched.dedup();
        joined.notices.append(&mut self.notices);
        let mut noticed = BTreeSet::new();
        for notice in joined.notices {
            // One policy may have warned that it has no rules, although the joined policy has some.
            let is_outdated = notice == NO_RULES && !joined.policy.rules.is_empty();
            if !is_outdated && noticed.insert(notice.clone()) {
                self.notices.push(notice);
            }
        }
        self.needs = joined.needs.into();
        self.policy = joined.policy;
        self.check().map_err(|why| why.to_string())?;
        Ok(self)
    }
}

/// Joins the derived attributes of all policies, and assigns each domain to its first policy.
fn attributes_of(all: &[(&Config, BTreeSet<String>)]) -> Result<Attributes, String> {
    let mut taken = BTreeSet::new();
    let mut parts = Vec::new();
    for (config, supplied) in all {
        let mut domains = Vec::new();
        for (domain, _) in config.domains() {
            if taken.insert(domain) {
                domains.push(domain);
            }
        }
        parts.push(Part {
            attributes: &config.policy.attributes,
            supplied,
            domains,
        });
    }
    join(&parts).map_err(|why| why.to_string())
}

impl Joined {
    /// Takes the notices of `config`, and the domains and flags that are new.
    fn take_from(&mut self, config: &Config) {
        let policy = &config.policy;
        let all = &mut self.policy;
        // The first policy that names a receiver of events decides.
        if all.receiver.is_none() {
            all.receiver.clone_from(&policy.receiver);
        }
        for flag in &policy.flags {
            if all.flags.iter().all(|known| known.name != flag.name) {
                all.flags.push(flag.clone());
            }
        }
        for rule in &policy.rules {
            if !self.needs.contains_key(&rule.domain) {
                all.rules.push(rule.clone());
            }
        }
        self.notices.extend_from_slice(&config.notices);
        // This marks the domains as taken, so it must come after the loop over the rules.
        for (domain, needs) in &*config.needs {
            if !self.needs.contains_key(domain) {
                self.add_needs(domain, needs, &policy.attributes);
            }
        }
    }

    /// Records the attributes that must be read from a request for a new domain. If another policy
    /// derives one of them, the inputs of that derivation must be read too, and the operator gets a
    /// notice. `declared` has the attributes that the domain's own policy derives.
    fn add_needs(&mut self, domain: &str, domain_needs: &Needs, declared: &Attributes) {
        let attributes = &self.policy.attributes;
        let mut needs = domain_needs.clone();
        for name in &domain_needs.attributes {
            // A domain's *scope* has the derived attributes that its rules can read.
            let Some(derived) = attributes.scope(domain).named(name) else {
                continue;
            };
            // The inputs of the policy's own attributes are listed already, and only rules with
            // `match: request` see derived attributes.
            if declared.is_derived(name) || !domain_needs.has_request_rules {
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

//! Combines the configurations of a member's filters. Each domain has the rules of the first filter
//! in order of precedence that brings it, and the first of all gives the member's settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion::proxy::{self, Source};

use super::Entry;
use crate::admin::Admin;
use crate::config::Config;

/// The configuration of one filter.
pub(super) struct Version {
    name: String,
    text: Vec<u8>,
    owners: BTreeSet<String>,
    domains: BTreeSet<String>,
    /// Equal for texts that configure the member alike.
    pub(super) fingerprint: u64,
    /// The same without the policy.
    of_settings: u64,
    pub(super) admin: Option<Admin>,
}

impl Version {
    pub(super) fn new(name: &str, text: &[u8], config: &Config) -> Self {
        let domains = config.member.domains().map(|(name, _)| name.to_owned());
        Version {
            name: name.to_owned(),
            text: text.to_vec(),
            owners: config.owners.clone(),
            domains: domains.collect(),
            fingerprint: config.fingerprint,
            of_settings: config.settings_fingerprint,
            admin: config.admin.clone(),
        }
    }

    fn shared_domain<'v>(&'v self, other: &'v Version) -> Option<&'v String> {
        self.domains.intersection(&other.domains).next()
    }

    fn owner(&self) -> String {
        match self.owners.first() {
            Some(name) => format!("the owner {name}"),
            None => "a filter without an owner".to_owned(),
        }
    }

    /// What keeps the two from being in one configuration.
    fn difference(&self, other: &Version) -> Option<String> {
        if self.of_settings != other.of_settings {
            return Some("member settings".to_owned());
        }
        if self.fingerprint == other.fingerprint {
            return None;
        }
        let domain = self.shared_domain(other)?;
        Some(format!("policies for the domain {domain}"))
    }

    fn read(&self) -> Result<proxy::Config, String> {
        Ok(Config::parse(&self.name, &self.text)?.member)
    }
}

/// Orders a member's accepted filters, which are newest first, by precedence. Also returns how many
/// have had a request.
///
/// A filter that has had no request may belong to a listener that is still warming, for example
/// while it waits for its routes. So it displaces no filter that has.
pub(super) fn by_precedence(accepted: &[Entry]) -> (Vec<Entry>, usize) {
    let all = accepted.iter().cloned();
    let (reached, others): (Vec<_>, Vec<_>) = all.partition(|entry| entry.gate.is_reached());
    let count = reached.len();
    ([reached, others].concat(), count)
}

/// Whether these versions could not be in one configuration, for their member settings.
pub(super) fn have_different_settings(versions: &[Arc<Version>]) -> bool {
    let mut pairs = versions.windows(2);
    pairs.any(|pair| pair[0].of_settings != pair[1].of_settings)
}

/// The first of these versions, and the later ones that bring another domain.
pub(super) fn active<'v>(all: impl Iterator<Item = &'v Arc<Version>>) -> Vec<Arc<Version>> {
    let mut domains = BTreeSet::new();
    let mut kept = Vec::new();
    for version in all {
        let known = domains.len();
        domains.extend(&version.domains);
        if kept.is_empty() || domains.len() > known {
            kept.push(Arc::clone(version));
        }
    }
    kept
}

/// Reads the versions, in order of precedence, as one configuration.
pub(super) fn source(versions: Vec<Arc<Version>>) -> Source {
    Arc::new(move || {
        let mut all = versions.iter().map(|version| version.read());
        let newest = all.next().ok_or("the member has no filter")?;
        all.try_fold(newest?, |config, older| config.with_domains_of(older?))
    })
}

/// Rejects a version that cannot share a member with the `others`, which are newest first.
pub(super) fn check(new: &Arc<Version>, others: &[Entry]) -> Result<(), String> {
    let name = &new.name;
    check_owner(new, others)?;
    // Filters of an earlier update may be those that this one replaces.
    for other in others.iter().filter(|other| !other.is_accepted) {
        if let Some(what) = new.difference(&other.version) {
            return Err(conflict(name, &what));
        }
    }
    let all = [new].into_iter().chain(others.iter().map(|o| &o.version));
    let together = active(all);
    if together.len() > 1 {
        if let Err(why) = source(together)() {
            return Err(format!(
                "the filters named {name} cannot share a member: {why}"
            ));
        }
    }
    Ok(())
}

fn conflict(name: &str, what: &str) -> String {
    format!(
        "two filters have the filter_name {name}, but different {what}; make those the same, or \
         use another filter_name, with its own ports and state file"
    )
}

/// Whether the filter of `entry` has another owner than `new`.
fn is_foreign(entry: &Entry, new: &Version) -> bool {
    if entry.version.owners.is_empty() {
        // An update may give a listener its first owner.
        !entry.is_accepted && !new.owners.is_empty()
    } else {
        entry.version.owners.is_disjoint(&new.owners)
    }
}

/// Filters of different owners never replace each other, so they conflict whenever they come.
fn check_owner(new: &Version, others: &[Entry]) -> Result<(), String> {
    for other in others.iter().filter(|other| is_foreign(other, new)) {
        if let Some(domain) = new.shared_domain(&other.version) {
            return Err(format!(
                "{} brings rules for the domain {domain} of the member {}, which {} has; one of \
                 them must use another domain. To rename an owner, write owner: [NEW, OLD]",
                new.owner(),
                new.name,
                other.version.owner()
            ));
        }
    }
    let is_newcomer = !new.owners.is_empty() && others.iter().all(|other| is_foreign(other, new));
    let differs = others
        .first()
        .is_some_and(|newest| newest.version.of_settings != new.of_settings);
    if is_newcomer && differs {
        return Err(conflict(&new.name, "member settings"));
    }
    Ok(())
}

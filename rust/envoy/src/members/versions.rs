//! Combines the configurations of a member's filters into the configuration that the member runs.
//!
//! Filters are ordered [by precedence](by_precedence). Each domain has the rules of the first
//! filter that defines it, and the first filter of all gives the member's settings. For example, if
//! the first filter defines `api`, and the second `api` and `login`, the member takes only `login`
//! from the second.

mod conflicts;
mod edits;
mod joint;
mod transition;
mod unchanged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion::config::RuleFiles;
use gabion::proxy;
use gabion::proxy::Footprint;
use gabion_rule::limits::MAX_DOCUMENT_BYTES;

use super::Entry;
use crate::config::Config;
pub(super) use conflicts::{Arrival, check};
pub(super) use edits::source;
pub(super) use transition::Transition;

/// The parsed configuration of a filter, which never changes. Filters with the same text share a
/// version, and an edit of a `rules_file` makes a new one.
pub(super) struct Version {
    /// The `filter_name`, which is also the member's name.
    pub(super) name: String,
    pub(super) text: Arc<[u8]>,
    pub(super) config: Config,
    domains: BTreeSet<String>,
}

impl Version {
    pub(super) fn new(name: &str, text: Arc<[u8]>, config: Config) -> Arc<Self> {
        let domains = config.member.domains().map(|(name, _)| name.to_owned());
        Arc::new(Version {
            name: name.to_owned(),
            text,
            domains: domains.collect(),
            config,
        })
    }

    /// The version for its rule files as they are now.
    pub(super) fn with_present_files(self: &Arc<Self>) -> Result<Arc<Self>, String> {
        let mut files = RuleFiles::new();
        for path in self.config.files.keys() {
            // The parser opens a file that is left out here, and reports why it is unreadable.
            if let Ok(text) = gabion_support::files::read(path, MAX_DOCUMENT_BYTES as u64) {
                files.insert(path.clone(), text);
            }
        }
        self.with_files(files)
    }

    /// The version for other texts of its rule files. It is parsed only if they differ.
    fn with_files(self: &Arc<Self>, files: RuleFiles) -> Result<Arc<Self>, String> {
        if files == self.config.files {
            return Ok(Arc::clone(self));
        }
        let config = Config::reread(&self.name, &self.text, files)?;
        Ok(Version::new(&self.name, Arc::clone(&self.text), config))
    }

    /// What it uses of the things that a member's domains share: table space, flags and attributes.
    fn footprint(&self) -> &Footprint {
        self.config.member.footprint()
    }

    /// Identifies the whole text, which the two fingerprints cover between them. It is equal for
    /// texts that differ only in their layout.
    fn text_id(&self) -> (u64, u64) {
        (self.config.fingerprint, self.config.non_policy_fingerprint)
    }

    fn has_settings_of(&self, other: &Version) -> bool {
        self.config.settings_fingerprint == other.config.settings_fingerprint
    }

    /// Its owner, in words for an error message.
    fn owner(&self) -> String {
        match self.config.owners.first() {
            Some(name) => format!("the owner {name}"),
            None => "a filter without an owner".to_owned(),
        }
    }

    /// Names what keeps the two versions from running together, for an error message; `None` if
    /// nothing does.
    fn difference(&self, other: &Version) -> Option<String> {
        if !self.has_settings_of(other) {
            return Some("member settings".to_owned());
        }
        // Equal texts name the same rule files, so the files' contents need no comparison.
        if self.config.fingerprint == other.config.fingerprint {
            return None;
        }
        let mut shared = Vec::from_iter(self.domains.intersection(&other.domains));
        if self.config.has_file && other.config.has_file {
            // Different texts may still take a domain's rules from the same file, and differ only
            // in their other rules. Such a domain is no conflict.
            let policy = &self.config.member;
            shared.retain(|domain| !policy.has_rules_like(&other.config.member, domain));
        }
        let domain = shared.first()?;
        Some(format!("policies for the domain {domain}"))
    }
}

/// Orders a member's accepted filters, which are newest first, by precedence: the active filters
/// come first, and within each group the newest. Also returns how many are active.
///
/// A filter that has had no request may belong to a listener that is still warming, for example
/// while it waits for its routes, and so must not displace an active filter. Two kinds of filter
/// count as active without a request: the [`unchanged`] successor of an active filter, and a
/// filter that shares a [`joint`] change with an active filter.
pub(super) fn by_precedence(accepted: &[Entry]) -> (Vec<Entry>, usize) {
    // A request can come at any moment, so each gate is read only once. With a second read, a
    // filter could count as active although the filters that share its change were not sought, and
    // would serve without their new attributes.
    let mut are_active = Vec::from_iter(accepted.iter().map(|entry| entry.gate.is_active()));
    let successors = unchanged::successors(accepted, &are_active);
    let together = joint::filters_to_activate_together(accepted, &are_active);
    for index in successors.into_iter().chain(together) {
        accepted[index].gate.activate();
        are_active[index] = true;
    }
    let mut active = Vec::new();
    let mut others = Vec::new();
    for (entry, is_active) in accepted.iter().zip(are_active) {
        if is_active {
            active.push(entry.clone());
        } else {
            others.push(entry.clone());
        }
    }
    let count = active.len();
    ([active, others].concat(), count)
}

/// The versions that make up a member's configuration.
#[derive(Clone, Default)]
pub(super) struct Selection {
    /// In order of precedence.
    versions: Vec<Arc<Version>>,
    /// The number of domains that take their rules from each version, by its fingerprint.
    shares: BTreeMap<u64, usize>,
    /// The versions with a `rules_file` that contribute no rules now. They are kept because they
    /// share that file with a selected version, or an edit may yet give them a domain.
    standbys: Vec<Arc<Version>>,
    /// The derived attributes that an outgoing filter still derives, but that a restart with only
    /// the newest filters would lack. They are listed by the fingerprint of each version of those
    /// newest filters that reads them. That version stops taking them from other policies at once,
    /// as after a restart. `Transition::choose` fills this field.
    retired: BTreeMap<u64, BTreeSet<String>>,
    /// A warning that the newest filters have different member settings or declarations.
    disagreement: Option<String>,
}

impl Selection {
    /// Selects from versions in order of precedence. It takes the first, each later one that adds a
    /// domain, and each one whose `rules_file` has no rules yet, since an edit may add some. Any
    /// other version with a `rules_file` becomes a standby, unless one with the same text is
    /// listed.
    pub(super) fn of<'v>(all: impl IntoIterator<Item = &'v Arc<Version>>) -> Self {
        let mut domains = BTreeSet::new();
        let mut selection = Selection::default();
        for version in all {
            let defined = &version.domains;
            let share = defined
                .iter()
                .filter(|domain| !domains.contains(domain))
                .count();
            let awaits_rules =
                version.config.has_file && defined.is_empty() && !selection.has_rules_of(version);
            if selection.versions.is_empty() || share > 0 || awaits_rules {
                domains.extend(defined);
                selection.versions.push(Arc::clone(version));
                selection.shares.insert(version.config.fingerprint, share);
            } else if version.config.has_file {
                let text_id = version.text_id();
                if selection.all().all(|known| known.text_id() != text_id) {
                    selection.standbys.push(Arc::clone(version));
                }
            }
        }
        selection
    }

    /// Its versions, and then its standbys.
    fn all(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.versions.iter().chain(&self.standbys)
    }

    /// Whether it would give the member the same configuration and warnings as `other`, so that no
    /// reload is needed. The order of the versions may differ.
    pub(super) fn is_like(&self, other: &Selection) -> bool {
        self.shares == other.shares
            && self.settings() == other.settings()
            && self.texts_with_files() == other.texts_with_files()
            && self.retired == other.retired
            && self.supplied() == other.supplied()
            && self.disagreement == other.disagreement
    }

    /// The text ids of the selected versions that have a `rules_file`, and those of the standbys.
    /// They matter because a selected version can refuse an edit of its file, and a standby can
    /// warn of one.
    fn texts_with_files(&self) -> [BTreeSet<(u64, u64)>; 2] {
        [&self.versions, &self.standbys].map(|all| {
            let watching = all.iter().filter(|version| version.config.has_file);
            watching.map(|version| version.text_id()).collect()
        })
    }

    /// The attributes that each version binds from the request, by its fingerprint.
    fn supplied(&self) -> BTreeMap<u64, &BTreeSet<String>> {
        self.versions
            .iter()
            .map(|version| (version.config.fingerprint, &version.footprint().supplied))
            .collect()
    }

    /// The fingerprint of the member's settings, which come from the first version.
    fn settings(&self) -> Option<u64> {
        Some(self.versions.first()?.config.settings_fingerprint)
    }

    /// Whether a selected version has the same policy text and member settings as `version`. Unlike
    /// `has`, it does not compare the contents of rule files.
    pub(super) fn has_rules_of(&self, version: &Version) -> bool {
        self.shares.contains_key(&version.config.fingerprint)
    }

    /// Whether a version with the same rules, settings, owners and rule files is selected, so that
    /// `version` would change nothing.
    pub(super) fn has(&self, version: &Version) -> bool {
        self.versions.iter().any(|selected| {
            selected.config.fingerprint == version.config.fingerprint
                && selected.config.owners == version.config.owners
                && selected.config.files == version.config.files
        })
    }

    /// Whether its versions disagree on the member's settings.
    fn has_different_settings(&self) -> bool {
        let mut pairs = self.versions.windows(2);
        pairs.any(|pair| !pair[0].has_settings_of(&pair[1]))
    }

    /// Whether the member has room for the counters and the attributes of all its versions.
    fn fits(&self) -> bool {
        let mut all = self.footprints().into_iter();
        all.next().is_none_or(|first| first.fits_with(all))
    }

    fn footprints(&self) -> Vec<&Footprint> {
        self.versions
            .iter()
            .map(|version| version.footprint())
            .collect()
    }

    /// A flag or derived attribute that its versions declare differently.
    fn find_disagreement(&self) -> Option<String> {
        Footprint::disagreement(&self.footprints())
    }

    /// Its [`Selection::disagreement`], unless `earlier` had that too, so that it is logged once.
    pub(super) fn disagreement_since(&self, earlier: &Selection) -> Option<&str> {
        if self.disagreement == earlier.disagreement {
            return None;
        }
        self.disagreement.as_deref()
    }

    /// Makes one configuration of the versions.
    pub(super) fn join(&self) -> Result<proxy::Config, String> {
        let first = self.versions.first().ok_or("the member has no filter")?;
        let mut policies = Vec::new();
        for version in &self.versions {
            // No other policy derives an attribute for a version that has it in `supplied`. So
            // listing a retired attribute there cuts the version off from the outgoing filter.
            let mut supplied = version.footprint().supplied.clone();
            if let Some(retired) = self.retired.get(&version.config.fingerprint) {
                supplied.extend(retired.iter().cloned());
            }
            policies.push((&version.config.member, supplied));
        }
        // The settings are parsed again, so that changed key files apply.
        let settings = Config::settings(&first.name, &first.text)?;
        let mut config = settings.with_policies(&policies)?;
        config.notices.extend(self.disagreement.clone());
        // An edit may give a standby a domain, so its files must cause a reload too.
        for version in &self.standbys {
            config.watched.extend(version.config.files.keys().cloned());
        }
        config.watched.sort();
        config.watched.dedup();
        Ok(config)
    }
}

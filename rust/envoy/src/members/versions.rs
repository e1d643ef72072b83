//! Combines the configurations of a member's filters. Each domain has the rules of the first filter
//! in order of precedence that brings it, and the first of all gives the member's settings.

mod conflicts;
mod joint;
mod transition;
mod unchanged;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use gabion::internal::{Footprint, RuleFiles};
use gabion::proxy;

use super::Entry;
use crate::admin::Admin;
use crate::config::{Config, Route};
use crate::lock;
pub(super) use conflicts::{check, Arrival};
pub(super) use transition::Transition;

/// The configuration of a filter. Those with the same text share one, unless it has a `rules_file`.
pub(super) struct Version {
    name: String,
    text: Vec<u8>,
    owners: BTreeSet<String>,
    /// Equal for texts that configure the member alike.
    fingerprint: u64,
    /// The same without the policy.
    of_settings: u64,
    /// Equal for texts that differ only in their policy.
    of_frame: u64,
    /// What the text says. `None` if a `rules_file` can change that without a new filter.
    fixed: Option<Arc<proxy::Config>>,
    /// The attributes that it binds to a source.
    supplied: BTreeSet<String>,
    /// See [`Version::refresh`].
    contents: Mutex<Arc<Contents>>,
    pub(super) admin: Option<Admin>,
    pub(super) route: Arc<Route>,
}

/// What a `rules_file` can change.
struct Contents {
    domains: BTreeSet<String>,
    footprint: Arc<Footprint>,
    /// The texts that it was read from.
    files: RuleFiles,
}

impl Contents {
    fn of(config: &proxy::Config, files: &RuleFiles) -> Arc<Self> {
        let own = config
            .watched
            .iter()
            .filter_map(|path| files.get_key_value(path));
        Arc::new(Contents {
            domains: config.domains().map(|(name, _)| name.to_owned()).collect(),
            footprint: config.footprint(),
            files: own
                .map(|(path, text)| (path.clone(), text.clone()))
                .collect(),
        })
    }
}

impl Version {
    pub(super) fn parse(name: &str, text: &[u8]) -> Result<Self, String> {
        let mut files = RuleFiles::new();
        let config = Config::parse(name, text, &mut files)?;
        Ok(Version {
            name: name.to_owned(),
            text: text.to_vec(),
            owners: config.owners,
            fingerprint: config.fingerprint,
            of_settings: config.settings_fingerprint,
            of_frame: config.frame_fingerprint,
            contents: Mutex::new(Contents::of(&config.member, &files)),
            fixed: (!config.has_file).then(|| Arc::new(config.member)),
            supplied: config.route.supplied(),
            admin: config.admin,
            route: Arc::new(config.route),
        })
    }

    pub(super) fn has_file(&self) -> bool {
        self.fixed.is_none()
    }

    /// The texts of its rule files when it was last read.
    pub(super) fn files(&self) -> RuleFiles {
        self.contents().files.clone()
    }

    fn contents(&self) -> Arc<Contents> {
        Arc::clone(&lock(&self.contents))
    }

    fn footprint(&self) -> Arc<Footprint> {
        Arc::clone(&lock(&self.contents).footprint)
    }

    /// Takes the domains and declarations that its `rules_file` has in `files`.
    pub(super) fn refresh(&self, files: &mut RuleFiles) {
        if !self.has_file() {
            return;
        }
        if let Ok(config) = self.read(files) {
            *lock(&self.contents) = Contents::of(&config, files);
        }
    }

    /// Equal for texts that differ only in their layout.
    fn text_id(&self) -> (u64, u64) {
        (self.fingerprint, self.of_frame)
    }

    fn shared_domains(&self, other: &Version) -> Vec<String> {
        let (own, other) = (self.contents(), other.contents());
        own.domains.intersection(&other.domains).cloned().collect()
    }

    fn has_domains_of(&self, other: &Version) -> bool {
        self.contents().domains == other.contents().domains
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
        let mut shared = self.shared_domains(other);
        if self.has_file() && other.has_file() && !shared.is_empty() {
            // They may have one file, and limits of their own beside it.
            let mut files = RuleFiles::new();
            if let (Ok(own), Ok(other)) = (self.read(&mut files), other.read(&mut files)) {
                shared.retain(|domain| !own.has_rules_like(&other, domain));
            }
        }
        let domain = shared.first()?;
        Some(format!("policies for the domain {domain}"))
    }

    pub(super) fn read(&self, files: &mut RuleFiles) -> Result<proxy::Config, String> {
        Ok(Config::reread(&self.name, &self.text, files)?.member)
    }

    /// As [`Version::read`], but with its own last good texts if it cannot run those in `files`. An
    /// old and a new filter can need different ones.
    fn read_or_keep(&self, files: &mut RuleFiles) -> Result<proxy::Config, String> {
        let kept = |_| self.read(&mut self.files());
        self.read(files).or_else(kept)
    }
}

/// Orders a member's accepted filters, which are newest first, by precedence. Also returns how many
/// have had a request.
///
/// A filter that has had no request may belong to a listener that is still warming, for example
/// while it waits for its routes. So it displaces no filter that has, except in a [`joint`]
/// change. An [`unchanged`] one counts as having had its predecessor's requests.
pub(super) fn by_precedence(accepted: &[Entry]) -> (Vec<Entry>, usize) {
    // Each gate is read once, so that none opens before the rest of its change applies.
    let mut are_reached = Vec::from_iter(accepted.iter().map(|entry| entry.gate.is_reached()));
    let successors = unchanged::successors(accepted, &are_reached);
    let followers = joint::followers(accepted, &are_reached);
    for at in successors.into_iter().chain(followers) {
        accepted[at].gate.mark_reached();
        are_reached[at] = true;
    }
    let mut reached = Vec::new();
    let mut others = Vec::new();
    for (entry, is_reached) in accepted.iter().zip(are_reached) {
        if is_reached {
            reached.push(entry.clone());
        } else {
            others.push(entry.clone());
        }
    }
    let count = reached.len();
    ([reached, others].concat(), count)
}

/// The versions that make up a member's configuration.
#[derive(Clone, Default)]
pub(super) struct Selection {
    /// In order of precedence.
    versions: Vec<Arc<Version>>,
    /// How many domains each gives its rules, by fingerprint.
    shares: BTreeMap<u64, usize>,
    /// The other versions with a `rules_file`. They share it with one of those, or may yet get a
    /// domain from it.
    reserves: Vec<Arc<Version>>,
    /// The attributes that only outgoing versions derive, by the fingerprint of each newest one
    /// that reads them. It no longer takes those from others.
    retired: BTreeMap<u64, BTreeSet<String>>,
    /// A warning that the newest filters have different member settings or declarations.
    disagreement: Option<String>,
}

impl Selection {
    /// The first of these versions, and the later ones that bring another domain, or may yet.
    pub(super) fn of<'v>(all: impl IntoIterator<Item = &'v Arc<Version>>) -> Self {
        let all = Vec::from_iter(all.into_iter().map(|own| (own, own.contents())));
        let mut domains = BTreeSet::new();
        let mut selection = Selection::default();
        for (version, contents) in &all {
            let brought = &contents.domains;
            let share = brought.iter().filter(|own| !domains.contains(own)).count();
            let awaits_rules =
                version.has_file() && brought.is_empty() && !selection.has_rules_of(version);
            if selection.versions.is_empty() || share > 0 || awaits_rules {
                domains.extend(brought);
                selection.versions.push(Arc::clone(version));
                selection.shares.insert(version.fingerprint, share);
            } else if version.has_file() {
                let mut known = selection.versions.iter().chain(&selection.reserves);
                if !known.any(|own| own.text_id() == version.text_id()) {
                    selection.reserves.push(Arc::clone(version));
                }
            }
        }
        selection
    }

    /// Whether it has the same rules and settings, in whatever order.
    pub(super) fn is_like(&self, other: &Selection) -> bool {
        self.shares == other.shares
            && self.settings() == other.settings()
            && self.frames_of_files() == other.frames_of_files()
            && self.retired == other.retired
            && self.supplied() == other.supplied()
            && self.disagreement == other.disagreement
    }

    /// The texts that can refuse a change of a `rules_file`, and those that warn of one.
    fn frames_of_files(&self) -> [BTreeSet<(u64, u64)>; 2] {
        [&self.versions, &self.reserves].map(|all| {
            let watching = all.iter().filter(|own| own.has_file());
            watching.map(|own| own.text_id()).collect()
        })
    }

    fn supplied(&self) -> BTreeMap<u64, &BTreeSet<String>> {
        self.versions
            .iter()
            .map(|own| (own.fingerprint, &own.supplied))
            .collect()
    }

    fn settings(&self) -> Option<u64> {
        Some(self.versions.first()?.of_settings)
    }

    pub(super) fn has_rules_of(&self, version: &Version) -> bool {
        self.shares.contains_key(&version.fingerprint)
    }

    /// Whether a version would change nothing.
    pub(super) fn has(&self, version: &Version) -> bool {
        self.versions.iter().any(|own| {
            own.fingerprint == version.fingerprint
                && own.owners == version.owners
                && own.has_domains_of(version)
                && (own.of_frame == version.of_frame
                    || own.contents().files == version.contents().files)
        })
    }

    /// Whether its versions could not be in one configuration, for their member settings.
    fn has_different_settings(&self) -> bool {
        let mut pairs = self.versions.windows(2);
        pairs.any(|pair| pair[0].of_settings != pair[1].of_settings)
    }

    /// Whether the member has room for all of it.
    fn fits(&self) -> bool {
        let all = self.footprints();
        let mut all = all.iter().map(|own| &**own);
        all.next().is_none_or(|first| first.fits_with(all))
    }

    fn footprints(&self) -> Vec<Arc<Footprint>> {
        self.versions.iter().map(|own| own.footprint()).collect()
    }

    /// A flag or derived attribute that its versions declared differently when last read.
    fn find_disagreement(&self) -> Option<String> {
        Footprint::disagreement(&self.footprints())
    }

    /// Its [`Selection::disagreement`], unless `earlier` had that too.
    pub(super) fn disagreement_since(&self, earlier: &Selection) -> Option<&str> {
        if self.disagreement == earlier.disagreement {
            return None;
        }
        self.disagreement.as_deref()
    }

    /// Reads the versions as one configuration. Only the rule files that `files` lacks are opened.
    pub(super) fn read(&self, files: &mut RuleFiles) -> Result<proxy::Config, String> {
        self.read_by(Version::read, files)
    }

    /// The same with [`Version::read_or_keep`].
    pub(super) fn read_or_keep(&self, files: &mut RuleFiles) -> Result<proxy::Config, String> {
        self.read_by(Version::read_or_keep, files)
    }

    fn read_by(
        &self,
        read: impl Fn(&Version, &mut RuleFiles) -> Result<proxy::Config, String>,
        files: &mut RuleFiles,
    ) -> Result<proxy::Config, String> {
        let (first, others) = self
            .versions
            .split_first()
            .ok_or("the member has no filter")?;
        // The member's settings name files too, such as its keys, so the first is always read.
        let config = self.retire_in(read(first, files)?, first);
        let mut rest = Vec::new();
        for version in others {
            rest.push(match self.reusable(version) {
                Some(fixed) => Arc::clone(fixed),
                None => Arc::new(self.retire_in(read(version, files)?, version)),
            });
        }
        let rest = Vec::from_iter(rest.iter().map(Arc::as_ref));
        conflicts::check_added_domains(&self.versions, &[&[&config], &rest[..]].concat())?;
        let mut config = config.with_domains_of(&rest)?;
        config.notices.extend(self.disagreement.clone());
        for version in &self.reserves {
            config.watched.extend(version.files().into_keys());
            match version.read(files) {
                Err(why) if self.has_rules_of(version) => config.notices.push(format!(
                    "another filter with this rules_file cannot run it. Unless that one drains, \
                     Envoy will reject it at its next start: {why}"
                )),
                _ => {}
            }
        }
        config.watched.sort();
        config.watched.dedup();
        Ok(config)
    }

    /// A version's configuration, if a reload need not read it again. Derived attributes hold the
    /// entries of their lookups, which two policies must not share.
    fn reusable<'v>(&self, version: &'v Version) -> Option<&'v Arc<proxy::Config>> {
        let derives = version.footprint().derived().next().is_some();
        if derives || self.retired.contains_key(&version.fingerprint) {
            return None;
        }
        version.fixed.as_ref()
    }

    /// Applies [`Selection::retired`] to the `config` of a version.
    fn retire_in(&self, mut config: proxy::Config, version: &Version) -> proxy::Config {
        if let Some(retired) = self.retired.get(&version.fingerprint) {
            config.set_supplied(&version.supplied | retired);
        }
        config
    }

    /// See [`Version::refresh`].
    pub(super) fn refresh(&self, files: &mut RuleFiles) {
        for version in &self.versions {
            version.refresh(files);
        }
    }

    /// The rule files of the versions that are valid by themselves.
    pub(super) fn valid_files(&self) -> RuleFiles {
        let mut all = RuleFiles::new();
        for version in self.versions.iter().filter(|own| own.has_file()) {
            let mut own = RuleFiles::new();
            if version.read(&mut own).is_ok() {
                all.extend(own);
            }
        }
        all
    }
}

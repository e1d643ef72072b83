//! Builds a member's configuration at each reload, taking in the edits of its filters' rule files.
//!
//! A filter's policy is parsed once, and again only if one of its rule files has another text. The
//! member's settings are read at each reload, so that rotated gossip keys apply.
//!
//! Like a new filter, an edit must not take a domain from a filter of another `owner`, and must fit
//! in the member. The edits that a reload finds are checked together, since two may be valid only
//! together, and if that fails, file by file. A filter whose edit is refused keeps its last good
//! rules, so a bad file holds back no other. That filter still gets the valid edits of files that
//! it shares.
// defines: rel-6

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use gabion::config::RuleFiles;
use gabion::proxy::{Config, Source};
use gabion_support::sync::lock;

use super::{Selection, conflicts};
use crate::members::{check_lists, reconciler, with_hosted};

/// Returns the closure that makes a member's configuration at each reload. `is_new` means that the
/// member runs another selection so far, so the first reload must apply even if an edit is refused.
pub(in crate::members) fn source(name: &str, selection: Selection, is_new: bool) -> Source {
    let name = name.to_owned();
    let reloader = Mutex::new(Reloader { selection, is_new });
    Arc::new(move || lock(&reloader).reload(&name))
}

struct Reloader {
    /// The selection that the reconciler thread has chosen from the filters. Each accepted edit has
    /// taken its old version's position.
    selection: Selection,
    /// Whether the member has yet to get this selection. The first reload clears it.
    is_new: bool,
}

impl Reloader {
    /// Reads the rule files again, and returns the configuration with every valid edit. A refused
    /// edit fails the reload only if there is nothing else to apply. Otherwise it is reported with
    /// the configuration.
    fn reload(&mut self, name: &str) -> Result<Config, String> {
        let old = &self.selection;
        let mut new = old.clone();
        let mut errors = Vec::new();
        let mut warnings = Vec::new();
        for version in &mut new.versions {
            match version.with_present_files() {
                Ok(edited) => *version = edited,
                Err(why) => errors.push(why),
            }
        }
        // No rules of a standby are in effect, so its errors refuse nothing. They earn a warning
        // only if a selected version has the same policy, and so reads the same file.
        for version in &mut new.standbys {
            match version.with_present_files() {
                Ok(edited) => *version = edited,
                Err(why) if old.has_rules_of(version) => warnings.push(format!(
                    "another filter with this rules_file cannot run it. Unless that one drains, \
                     Envoy will reject it at its next start: {why}"
                )),
                Err(_) => {}
            }
        }
        // A filter with a bad file of its own still gets the edits of the files that it shares.
        let edits = edited_files(old, &new);
        new = with_edits(new, &edits);
        // The edits are checked together first, since two may be valid only together.
        let mut config = match check(old, &new) {
            Ok(config) => config,
            Err(why) => {
                errors.push(why);
                new = with_each_valid_edit(old, edits);
                check(old, &new)?
            }
        };
        let mut pairs = old.versions.iter().zip(&new.versions);
        let is_edited = pairs.any(|(old, new)| !Arc::ptr_eq(old, new));
        let is_new = std::mem::take(&mut self.is_new);
        give_to_filters(name, &new);
        self.selection = new;
        if let Some(error) = errors.into_iter().next() {
            if !is_edited && !is_new {
                return Err(error);
            }
            config.refuse_part(format!(
                "{error}; that file keeps its last good rules, and the other changes apply"
            ));
        }
        config.notices.extend(warnings);
        Ok(config)
    }
}

/// The texts that the versions of `new` have in place of those in `old`.
fn edited_files(old: &Selection, new: &Selection) -> RuleFiles {
    let mut edits = RuleFiles::new();
    for (old, new) in old.all().zip(new.all()) {
        for (path, text) in &new.config.files {
            if old.config.files.get(path) != Some(text) {
                edits.insert(path.clone(), text.clone());
            }
        }
    }
    edits
}

/// Gives each version the edited texts of its files. A version that cannot be parsed with them
/// stays as it is.
fn with_edits(mut selection: Selection, edits: &RuleFiles) -> Selection {
    for version in selection.versions.iter_mut().chain(&mut selection.standbys) {
        let mut files = RuleFiles::new();
        for (path, text) in &version.config.files {
            files.insert(path.clone(), edits.get(path).unwrap_or(text).clone());
        }
        if let Ok(edited) = version.with_files(files) {
            *version = edited;
        }
    }
    selection
}

/// Takes the edits one by one, and leaves out each that fails the check.
fn with_each_valid_edit(old: &Selection, edits: RuleFiles) -> Selection {
    let mut new = old.clone();
    let mut taken = RuleFiles::new();
    for (path, text) in edits {
        taken.insert(path.clone(), text);
        let tried = with_edits(new.clone(), &taken);
        if check(&new, &tried).is_ok() {
            new = tried;
        } else {
            taken.remove(&path);
        }
    }
    new
}

/// Checks the edited versions in `new` against the others, and joins them into one configuration.
/// `old` has the same versions, in the same order, before the edits.
fn check(old: &Selection, new: &Selection) -> Result<Config, String> {
    for (before, edited) in old.all().zip(new.all()) {
        if Arc::ptr_eq(before, edited) {
            continue;
        }
        for (other_before, other) in old.all().zip(new.all()) {
            // A version with the same fingerprint has the same policy, so it cannot conflict. Nor
            // can a version that shared a domain before the edit, since the two versions were
            // accepted because one replaces the other.
            let may_conflict = before.config.fingerprint != other.config.fingerprint
                && before.domains.is_disjoint(&other_before.domains);
            if may_conflict {
                conflicts::check_domains(edited, other, false)?;
            }
        }
    }
    for (before, edited) in old.versions.iter().zip(&new.versions) {
        if !Arc::ptr_eq(before, edited) {
            check_lists(edited)?;
        }
    }
    // An edit can give a standby, which had no rules in effect, a domain of its own.
    let mut running = Selection::of(new.all());
    // The reconciler has worked these two out from all filters, so `Selection::of` leaves them
    // empty. They are the attributes that are no longer shared, and a warning for the operator.
    running.retired.clone_from(&new.retired);
    running.disagreement.clone_from(&new.disagreement);
    running.join()
}

/// Gives each filter the latest version of its text, and wakes the reconciler thread, since the
/// edit can call for another selection. That is done before the edit applies, since Envoy's next
/// update must be checked against the edit.
fn give_to_filters(name: &str, selection: &Selection) {
    let with_file = selection.all().filter(|version| version.config.has_file);
    let latest = BTreeMap::from_iter(with_file.map(|version| (version.text_id(), version)));
    if latest.is_empty() {
        return;
    }
    with_hosted(name, |hosted| {
        for version in latest.values() {
            hosted.remember(version);
        }
        for entry in hosted.filters.values_mut() {
            if let Some(version) = latest.get(&entry.version.text_id()) {
                entry.version = Arc::clone(version);
            }
        }
    });
    reconciler::wake();
}

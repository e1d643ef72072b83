//! Chooses which configurations a member runs while old and new filters exist side by side.

use std::collections::{BTreeMap, BTreeSet};

use gabion::config::RuleFiles;

use super::Selection;
use crate::members::Entry;

const WHILE_THEY_DIFFER: &str = "Each reads its own. Unless one of them only drains, make the \
    declarations the same or give one a new name, or Envoy will reject a listener at its \
    next start";
const SETTINGS_DIFFER: &str = "filters of this name have different member settings, and only \
    one's apply. Unless the other only drains, make them the same, or Envoy will reject a listener \
    at its next start";

/// The two candidates. They are alike once every new filter has had a request.
#[derive(Clone, Default)]
pub(in crate::members) struct Transition {
    /// Prefers the active filters, and normally runs.
    by_precedence: Selection,
    /// What Envoy would have after a restart. It runs if the member has no room for the other
    /// candidate. Its conflicts are reported now, so that they do not first appear at the restart.
    newest: Selection,
}

impl Transition {
    /// Both arguments list the same filters, in different orders.
    pub(in crate::members) fn new(by_precedence: &[Entry], newest_first: &[Entry]) -> Self {
        let of = |filters: &[Entry]| Selection::of(filters.iter().map(|entry| &entry.version));
        Transition {
            by_precedence: of(by_precedence),
            newest: of(newest_first),
        }
    }

    /// Whether both have the same candidates, parsed from the same texts, so that the reconciler
    /// has nothing to do.
    pub(in crate::members) fn is_like(&self, other: &Transition) -> bool {
        let is_same = |a: &Selection, b: &Selection| a.is_like(b) && texts(a) == texts(b);
        is_same(&self.by_precedence, &other.by_precedence) && is_same(&self.newest, &other.newest)
    }

    /// Works out [`Selection::retired`].
    fn retired(&self) -> BTreeMap<u64, BTreeSet<String>> {
        let names = &derived_by(&self.by_precedence) - &derived_by(&self.newest);
        let mut retired = BTreeMap::<_, BTreeSet<_>>::new();
        for name in names {
            for version in &self.newest.versions {
                if version.footprint().takes_from_others(&name) {
                    retired
                        .entry(version.config.fingerprint)
                        .or_default()
                        .insert(name.clone());
                }
            }
        }
        retired
    }

    /// What would keep Envoy from starting with the newest filters.
    fn disagreement(&self) -> Option<String> {
        if self.newest.has_different_settings() {
            return Some(SETTINGS_DIFFER.to_owned());
        }
        let what = self.newest.find_disagreement()?;
        Some(format!("{what}. {WHILE_THEY_DIFFER}"))
    }

    /// The selection to run. `fits` says whether the member's counter table and its number of
    /// attributes suffice for a selection.
    pub(in crate::members) fn choose(self) -> Selection {
        let disagreement = self.disagreement();
        let retired = self.retired();
        let mut chosen = if self.by_precedence.fits() {
            self.by_precedence
        } else {
            self.newest
        };
        chosen.retired = retired;
        chosen.disagreement = disagreement;
        chosen
    }
}

/// What the versions were parsed from: the hashes of each filter's text, and the contents of its
/// rule files.
fn texts(selection: &Selection) -> BTreeSet<((u64, u64), &RuleFiles)> {
    let all = selection.versions.iter();
    all.map(|version| (version.text_id(), &version.config.files))
        .collect()
}

/// The names of the attributes that the selection's policies compute, for example by a lookup.
fn derived_by(selection: &Selection) -> BTreeSet<String> {
    let all = selection.footprints();
    all.iter()
        .flat_map(|footprint| footprint.derived())
        .map(str::to_owned)
        .collect()
}

//! Chooses a member's versions while old and new filters run side by side.
//!
//! A member has one declaration of each flag and derived attribute. So the domains that share one
//! move on together, or stay behind together. One that has no rules to stay with borrows it.

use std::collections::BTreeSet;
use std::sync::Arc;

use gabion::internal::RuleFiles;

use super::{Selection, Version};
use crate::members::Entry;

/// What a member's filters call for. The two are alike once every new filter has had a request.
#[derive(Clone, Default)]
pub(in crate::members) struct Transition {
    by_precedence: Selection,
    newest: Selection,
}

impl Transition {
    pub(in crate::members) fn new(by_precedence: &[Entry], newest_first: &[Entry]) -> Self {
        let of = |filters: &[Entry]| Selection::of(filters.iter().map(|entry| &entry.version));
        Transition {
            by_precedence: of(by_precedence),
            newest: of(newest_first),
        }
    }

    pub(in crate::members) fn is_like(&self, other: &Transition) -> bool {
        let texts =
            |own: &Selection| BTreeSet::from_iter(own.versions.iter().map(|each| each.text_id()));
        let is_same = |a: &Selection, b: &Selection| a.is_like(b) && texts(a) == texts(b);
        is_same(&self.by_precedence, &other.by_precedence) && is_same(&self.newest, &other.newest)
    }

    /// The selection to run after `applied`, which has these rule `files`.
    pub(in crate::members) fn choose(
        self,
        name: &str,
        applied: &Selection,
        mut files: RuleFiles,
    ) -> Selection {
        if !self.by_precedence.fits() {
            return self.newest;
        }
        if self.by_precedence.agrees() {
            return self.by_precedence;
        }
        // A rules_file may have changed since.
        let Err(why) = self.by_precedence.read(&mut RuleFiles::new()) else {
            return self.by_precedence;
        };
        for selection in [&self.by_precedence, &self.newest, applied] {
            for version in &selection.versions {
                version.refresh(&mut files);
            }
        }
        let mut reconciled = self.reconcile(applied);
        reconciled.borrowers = self.left_out_of(&reconciled).into_iter().cloned().collect();
        if !self.newest.agrees() {
            let text = "The earlier declaration applies until the others agree or have drained, \
                        and a changed filter keeps its old rules if it can. If the difference \
                        stays, Envoy will reject a listener at its next start";
            tracing::warn!(event = "filters_disagree", name, "{why}. {text}");
        } else if !reconciled.borrowers.is_empty() {
            return self.newest;
        }
        reconciled
    }

    /// Gives some domains a newer or an older version than their filters have, so that all agree.
    fn reconcile(&self, applied: &Selection) -> Selection {
        let serving = &self.by_precedence.versions;
        let mut candidates = Vec::from_iter(serving);
        for others in [&self.newest, applied] {
            candidates.extend(serving.iter().filter_map(|own| others.substitute_for(own)));
        }
        // A domain that would lose its rules goes first, which can hold back others in turn.
        let mut pinned: Vec<&Arc<Version>> = Vec::new();
        loop {
            let selection = Selection::of_agreeing(pinned.iter().chain(&candidates).copied());
            let known = pinned.len();
            for own in self.left_out_of(&selection) {
                let kept = applied.substitute_for(own).unwrap_or(own);
                if !pinned.iter().any(|other| Arc::ptr_eq(other, kept)) {
                    pinned.push(kept);
                }
            }
            if pinned.len() == known {
                return selection;
            }
            // A newcomer never takes a declaration from a domain that runs with it.
            pinned.sort_by_key(|own| applied.substitute_for(own).is_none());
        }
    }

    /// The versions with a domain that `selection` lacks.
    fn left_out_of(&self, selection: &Selection) -> Vec<&Arc<Version>> {
        let contents = Vec::from_iter(selection.versions.iter().map(|own| own.contents()));
        let domains = BTreeSet::from_iter(contents.iter().flat_map(|own| &own.domains));
        let serving = self.by_precedence.versions.iter();
        serving
            .filter(|own| {
                own.contents()
                    .domains
                    .iter()
                    .any(|domain| !domains.contains(domain))
            })
            .collect()
    }
}

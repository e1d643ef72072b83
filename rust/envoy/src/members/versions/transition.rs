//! Chooses a member's versions while old and new filters run side by side.
//!
//! A member has one declaration of each flag and derived attribute, and a version runs only with
//! its own. So the domains that share one move on together, or stay behind together.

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
        self.by_precedence.is_like(&other.by_precedence) && self.newest.is_like(&other.newest)
    }

    /// The selection to run after `applied`.
    pub(in crate::members) fn choose(self, name: &str, applied: &Selection) -> Selection {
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
        if !self.newest.agrees() {
            let text = "The changed filter keeps its old rules until the others agree or have \
                        drained. If they stay, Envoy will reject a listener at its next start";
            tracing::warn!(event = "filters_disagree", name, "{why}. {text}");
        }
        self.reconcile(applied).unwrap_or(self.newest)
    }

    /// Gives some domains a newer or an older version than their filters have, so that all agree.
    fn reconcile(&self, applied: &Selection) -> Option<Selection> {
        let serving = &self.by_precedence.versions;
        let others = self.newest.versions.iter().chain(&applied.versions);
        let substitutes =
            others.filter(|other| serving.iter().any(|own| own.is_interchangeable(other)));
        let candidates = Vec::from_iter(serving.iter().chain(substitutes));
        // Those that would lose their rules have no substitute, and so go first.
        let stranded = self.left_out_of(&Selection::of_agreeing(candidates.iter().copied()));
        let selection = Selection::of_agreeing(stranded.into_iter().chain(candidates));
        self.left_out_of(&selection).is_empty().then_some(selection)
    }

    /// The versions with a domain that `selection` lacks.
    fn left_out_of(&self, selection: &Selection) -> Vec<&Arc<Version>> {
        let domains = BTreeSet::from_iter(selection.versions.iter().flat_map(|own| &own.domains));
        let serving = self.by_precedence.versions.iter();
        serving
            .filter(|own| own.domains.iter().any(|domain| !domains.contains(domain)))
            .collect()
    }
}

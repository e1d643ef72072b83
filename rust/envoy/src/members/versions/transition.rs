//! Chooses a member's versions while old and new filters run side by side.
//!
//! A member has one declaration of each flag and derived attribute. So the domains that share one
//! move on together, or stay behind together. One that has no rules to stay with borrows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion::internal::RuleFiles;

use super::{borrowers, Selection, Version};
use crate::members::Entry;

const WHILE_THEY_DIFFER: &str = "The earlier declaration applies until the others agree or have \
    drained, and a changed filter keeps its old rules if it can. If the difference stays, Envoy \
    will reject a listener at its next start";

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
        let is_behind = !reconciled.borrowers.is_empty() || self.holds_back_any(&reconciled);
        if self.newest.agrees() {
            if !is_behind {
                return reconciled;
            }
            if self.binds_for_newest() {
                return self.newest;
            }
        }
        let lender = reconciled.declarations();
        let fates = borrowers::sift(&mut reconciled.borrowers, lender, &mut files);
        let text = [vec![why], fates, vec![WHILE_THEY_DIFFER.into()]]
            .concat()
            .join(". ");
        tracing::warn!(event = "filters_disagree", name, "{text}");
        reconciled.disagreement = Some(text);
        reconciled
    }

    /// Whether `selection` has rules that no filter calls for any more.
    fn holds_back_any(&self, selection: &Selection) -> bool {
        let is_wanted =
            |own: &Version| self.by_precedence.has_rules_of(own) || self.newest.has_rules_of(own);
        !selection.versions.iter().all(|own| is_wanted(own))
    }

    /// Whether each filter that may still serve has the attributes for its domains' newest rules.
    fn binds_for_newest(&self) -> bool {
        let mut by_domain = BTreeMap::new();
        for contents in self.newest.versions.iter().rev().map(|own| own.contents()) {
            let domains = contents.domains.iter().cloned();
            by_domain.extend(domains.map(|domain| (domain, Arc::clone(&contents))));
        }
        self.by_precedence.versions.iter().all(|own| {
            let contents = own.contents();
            let mut newest = contents.domains.iter().filter_map(|own| by_domain.get(own));
            newest.all(|newest| own.lacks(&newest.reads).is_none())
        })
    }

    /// Gives some domains a newer or an older version than their filters have, so that all agree.
    fn reconcile(&self, applied: &Selection) -> Selection {
        let serving = &self.by_precedence.versions;
        let mut candidates = Vec::from_iter(serving);
        for others in [&self.newest, applied] {
            candidates.extend(serving.iter().filter_map(|own| others.substitute_for(own)));
        }
        let in_force = applied.declarations();
        // A domain that would lose its rules goes first, which can hold back others in turn.
        // Those that can stay with the declarations in force come before those that cannot.
        let mut staying: Vec<&Arc<Version>> = Vec::new();
        let mut changing = Vec::new();
        loop {
            let pinned = staying.iter().chain(&changing);
            let selection = Selection::of_agreeing(pinned.chain(&candidates).copied());
            let declared = selection.declarations();
            let known = staying.len() + changing.len();
            for own in self.left_out_of(&selection) {
                let footprint = own.footprint();
                let lost = footprint.differences(&declared);
                let changed = footprint.differences(&in_force);
                let is_incumbent = !lost.iter().any(|name| changed.contains(name));
                let (pinned, kept) = match applied.substitute_for(own) {
                    _ if is_incumbent => (&mut staying, own),
                    Some(earlier) => (&mut staying, earlier),
                    None => (&mut changing, own),
                };
                if !pinned.iter().any(|other| Arc::ptr_eq(other, kept)) {
                    pinned.push(kept);
                }
            }
            if staying.len() + changing.len() == known {
                return selection;
            }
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

//! `gabion_after_access`: which limits wait until a request is authenticated.
//!
//! Limits usually run before nginx's access checks. A limit that reads a variable of
//! `auth_request_set` runs after them even without the directive.

use std::collections::BTreeSet;

use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Place, RuleIdx, RuleTable};

use crate::config::catalog::Catalog;
use crate::config::error::{ConfError, did_you_mean};

pub(crate) const DIRECTIVE: &str = "gabion_after_access";

/// The names of the `late` rules, and of the `others` that must be decided together with them,
/// because one lifts the other.
pub(crate) fn with_related(
    table: &RuleTable,
    mut late: Vec<RuleIdx>,
    mut others: Vec<RuleIdx>,
) -> BTreeSet<String> {
    let rule = |at: RuleIdx| &table.rules()[usize::from(at)];
    let lifts = |by: RuleIdx, other: RuleIdx| {
        let ends_before = rule(by).last && by < other && rule(by).domain == rule(other).domain;
        ends_before || table.replaces(by, other)
    };
    let mut names = BTreeSet::new();
    while let Some(at) = late.pop() {
        names.insert(rule(at).name.clone());
        late.extend(others.extract_if(.., |other| lifts(at, *other) || lifts(*other, at)));
    }
    names
}

/// The directive's words at one level, and where each was written.
#[derive(Clone, Default)]
pub(crate) struct AfterAccess(Vec<(String, Place)>);

impl AfterAccess {
    /// Adds the arguments of one directive. Lists of names accumulate, but `on` and `off` must
    /// stand alone.
    pub(crate) fn apply(&mut self, args: &[&str], place: &Place) -> Result<(), ConfError> {
        for &word in args {
            self.0.push((word.to_owned(), place.clone()));
        }
        if self.0.len() > 1 && self.0.iter().any(|(word, _)| word == "on" || word == "off") {
            let why = "write on, off or a list of names at one level";
            return Err(ConfError::new(DIRECTIVE, args.join(" "), why));
        }
        Ok(())
    }

    /// Takes the enclosing level's words, unless this level has its own.
    pub(crate) fn inherit(&mut self, above: &AfterAccess) {
        if self.0.is_empty() {
            self.clone_from(above);
        }
    }

    /// Whether the rule, domain or zone called `name` waits for the access checks.
    pub(crate) fn defers(&self, name: &str) -> bool {
        self.0
            .iter()
            .any(|(word, _)| word == "on" || (word == name && word != "off"))
    }

    /// Refuses to defer only some rules of a `gabion_domain`, since they depend on each other.
    ///
    /// For example, one rule of a domain can replace another. Naming a rule is harmless if the
    /// whole domain is deferred anyway.
    pub(crate) fn check_domain(&self, catalog: &Catalog, domain: &str) -> Result<(), ConfError> {
        let rules = catalog.table.request_rules(domain.as_bytes());
        if self.defers(domain) {
            return Ok(());
        }
        for (word, place) in &self.0 {
            if rules
                .iter()
                .any(|at| catalog.rules[usize::from(*at)].rule.name == *word)
            {
                let why = format!("a domain is evaluated as a whole; write {domain} at {place}");
                return Err(ConfError::new(DIRECTIVE, word, why));
            }
        }
        Ok(())
    }

    /// Rejects a word that is not one of the `known` names.
    pub(crate) fn check<'n>(
        &self,
        known: impl Iterator<Item = &'n str> + Clone,
    ) -> Result<(), ConfError> {
        let known = ["on", "off"].into_iter().chain(known);
        let Some((word, place)) = self
            .0
            .iter()
            .find(|(word, _)| known.clone().all(|name| name != word))
        else {
            return Ok(());
        };
        let near = did_you_mean(nearest(word, known));
        let why = format!("at {place}, name a rule, a domain or a zone{near}");
        Err(ConfError::new(DIRECTIVE, word, why))
    }
}

//! Evaluates attributes for the admin API, where an operator gives the values instead of a request.
//!
//! For example, an operator asks for the quota of `plan=pro, user=alice`. A derived attribute, such
//! as a plan that is looked up by API key, is normally computed from raw attributes of a request.
//! An operator may give the value of a derived attribute directly, and need not know the raw
//! attributes behind it. The module also re-exports the scopes of attributes for other crates.

pub use crate::attributes::join::{Part, join};
pub use crate::attributes::scope::Scope;
use crate::attributes::{Derivation, Found, Resolver, Source};
use crate::condition::{Alternative, Forms};
use crate::request::Values;
use crate::table::{RuleIdx, RuleTable};

/// The entries that an operator has given.
pub struct Given<'g> {
    table: &'g RuleTable,
    /// Pairs of an attribute's name and its value.
    entries: &'g [(&'g [u8], &'g [u8])],
}

impl<'g> Given<'g> {
    fn find(&self, name: &[u8]) -> Option<&'g [u8]> {
        let (_, value) = self.entries.iter().find(|(key, _)| *key == name)?;
        Some(value)
    }
}

impl<'g> Source<'g> for Given<'g> {
    fn raw(&self, source_index: u16) -> Found<'g> {
        let name = self.table.sources().name(source_index);
        self.find(name).map_or(Found::Absent, Found::of)
    }

    /// Lookups record the keys that requests use, and an operator's query must not count as one.
    fn is_for_request(&self) -> bool {
        false
    }
}

/// Calls `f` with the attributes that follow from `entries`. An entry that names a derived
/// attribute takes the place of its derivation.
pub fn with_given<T>(
    table: &RuleTable,
    entries: &[(&[u8], &[u8])],
    f: impl for<'v> FnOnce(&Resolver<'v, Given<'v>>) -> T,
) -> T {
    let given = Given { table, entries };
    let values = Resolver::new(table.attributes(), &given);
    for (index, attribute) in table.attributes().attributes().iter().enumerate() {
        if let Some(value) = given.find(attribute.name.as_bytes()) {
            values.assume(index, value);
        }
    }
    f(&values)
}

/// The name of the first `client_address`, and of a later one whose inputs or proxies differ, so
/// that the two can disagree about a request's client. The admin API warns of that, because bans
/// and exemptions of networks go only by the first.
pub fn rival_client_addresses(table: &RuleTable) -> Option<(&str, &str)> {
    let mut all = table
        .attributes()
        .attributes()
        .iter()
        .filter_map(|attribute| {
            let Derivation::ClientAddress {
                peer,
                forwarded,
                trusted_proxies,
                ..
            } = &attribute.derivation
            else {
                return None;
            };
            // A prefix does not change which address is found, so it is left out of the comparison.
            Some((&*attribute.name, (peer, forwarded, trusted_proxies)))
        });
    let (first, inputs) = all.next()?;
    let (other, _) = all.find(|(name, rival)| *name != first && *rival != inputs)?;
    Some((first, other))
}

/// Whether the value of the attribute `known` is enough to show that a rule does not apply.
///
/// An operator gives only some attributes. A list of conditions therefore counts only if all its
/// clauses test `known`, or attributes that are derived from it.
///
/// The rule is excluded if its `only_if` fails or its `except_if` holds. A condition that cannot be
/// evaluated excludes nothing.
pub fn excludes(table: &RuleTable, index: RuleIdx, known: &[u8], values: &impl Values) -> bool {
    let (Some(rule), Some(step)) = (table.rule(index), table.step(index)) else {
        return false;
    };
    if depends_only_on(table.scope(rule), &rule.only_if, known)
        && step.only_if.holds(values, Forms::Any) == Some(false)
    {
        return true;
    }
    depends_only_on(table.scope(rule), &rule.except_if, known)
        && step.except_if.holds(values, Forms::Every) == Some(true)
}

/// Whether there are conditions, and each clause tests `known` or an attribute that derives from
/// it. `scope` has the derived attributes that the rule can see.
fn depends_only_on(scope: Scope<'_>, list: &[Alternative], known: &[u8]) -> bool {
    let mut clauses = list.iter().flat_map(|alternative| &alternative.clauses);
    !list.is_empty() && clauses.all(|clause| scope.follows(&clause.key, known))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::parse_limits;

    // spec: pol-23
    #[test]
    fn no_other_spelling_of_an_excepted_path_is_excluded() {
        let text = "limits: [{name: r, domain: d, match: request, rate: 1r/h, \
                    descriptors: [{key: path}], except_if: [{path: /health}]}]";
        let table = RuleTable::build(parse_limits("test", text).unwrap().rules).unwrap();
        for (path, is_excluded) in [("/health", true), ("//health", false), ("/a", false)] {
            let given = [(&b"path"[..], path.as_bytes())];
            let found = with_given(&table, &given, |values| {
                excludes(&table, 0, b"path", values)
            });
            assert_eq!(found, is_excluded, "{path}");
        }
    }
}

//! Evaluates attributes for the admin API, which may be given derived ones too.

use crate::attributes::{Found, Resolver, Source};
use crate::condition::{any_holds, Alternative, Forms};
use crate::request::Values;
use crate::table::{RuleIdx, RuleTable};

/// The entries that an operator has given.
pub struct Given<'g>(&'g RuleTable, &'g [(&'g [u8], &'g [u8])]);

impl<'g> Source<'g> for Given<'g> {
    fn raw(&self, slot: u16) -> Found<'g> {
        let name = self.0.sources().name(slot);
        let entry = self.1.iter().find(|(key, _)| *key == name);
        entry.map_or(Found::Absent, |(_, value)| Found::of(value))
    }
}

/// Calls `f` with the attributes that follow from `entries`.
pub fn with_given<T>(
    table: &RuleTable,
    entries: &[(&[u8], &[u8])],
    f: impl for<'v> FnOnce(&Resolver<'v, Given<'v>>) -> T,
) -> T {
    let given = Given(table, entries);
    let values = Resolver::new(table.attributes(), &given);
    for (index, attribute) in table.attributes().attributes().iter().enumerate() {
        let entry = entries
            .iter()
            .find(|(key, _)| *key == attribute.name.as_bytes());
        entry.inspect(|(_, value)| values.assume(index, value));
    }
    f(&values)
}

/// Whether the attribute `name` is `known`, or is derived from it.
pub fn follows(table: &RuleTable, name: &[u8], known: &[u8]) -> bool {
    let attributes = table.attributes().attributes();
    let mut chain = std::iter::successors(Some(name), |name| {
        let derived = attributes.iter().find(|own| own.name.as_bytes() == *name)?;
        derived.derivation.inputs().next().map(str::as_bytes)
    });
    chain.any(|name| name == known)
}

/// Whether a rule's conditions exclude every request whose attribute `known` has its value here.
pub fn excludes(table: &RuleTable, index: RuleIdx, known: &[u8], values: &impl Values) -> bool {
    let (Some(rule), Some(compiled)) = (table.rule(index), table.compiled(index)) else {
        return false;
    };
    let Some(bindings) = &compiled.bindings else {
        return false;
    };
    let is_decided = |list: &[Alternative]| {
        let mut clauses = list.iter().flat_map(|alternative| &alternative.clauses);
        !list.is_empty() && clauses.all(|clause| follows(table, &clause.key, known))
    };
    let holds = |list, refs| any_holds(list, refs, values, Forms::Any);
    is_decided(&rule.only_if) && holds(&rule.only_if, &bindings.only_if) == Some(false)
        || is_decided(&rule.except_if) && holds(&rule.except_if, &bindings.except_if) == Some(true)
}

//! The keys of a lookup, and the values that they have had. spec: use-7

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_rule::attributes::{Attribute, Derivation};
use gabion_rule::internal::attributes::Scope;
use gabion_rule::internal::lists::{
    entries_of, former_of, list_of, Departure, Departures, Snapshot,
};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Rule, RuleTable};

use crate::admin::commands::hint;
use crate::admin::error::ErrorCode;
use crate::admin::Response;

/// The present and former entries of a lookup at one moment.
pub(super) struct Column<'a> {
    pub(super) name: &'a str,
    /// The attribute whose values are its keys.
    pub(super) from: &'a str,
    entries: Option<Arc<Snapshot>>,
    pub(super) former: Arc<Departures>,
    /// Whether it has just the keys of the exported lookup.
    has_same_keys: OnceCell<bool>,
}

impl<'a> Column<'a> {
    fn of(attribute: &'a Attribute) -> Self {
        Column {
            name: &attribute.name,
            from: attribute.derivation.inputs().next().unwrap_or_default(),
            has_same_keys: OnceCell::new(),
            entries: entries_of(attribute),
            former: former_of(attribute)
                .map(|own| own.all())
                .unwrap_or_default(),
        }
    }

    fn is_since(&self, departure: &Departure, left_s: u64, since_s: u64) -> bool {
        left_s >= since_s && departure.witness(left_s, &self.former).is_none()
    }

    /// The values that a key has had since a time, the latest first.
    pub(super) fn values_of(&self, key: &[u8], since_s: u64) -> Vec<&[u8]> {
        let present = self.entries.as_ref().and_then(|entries| entries.get(key));
        let earlier = self.former.range(Departure::new(key, b"")..);
        let mut earlier = Vec::from_iter(earlier.take_while(|(own, _)| *own.key == *key));
        earlier.retain(|(own, left_s)| self.is_since(own, **left_s, since_s));
        earlier.sort_by_key(|(_, left_s)| Reverse(**left_s));
        let mut values = Vec::from_iter(present);
        for (own, _) in earlier {
            if !values.contains(&&*own.value) {
                values.push(&own.value);
            }
        }
        values
    }

    /// The keys that have left or changed since a time, and those that have one of these values.
    fn changed(&self, since_s: u64, values: &BTreeSet<&[u8]>) -> Vec<&[u8]> {
        let mut keys = Vec::new();
        for (departure, left_s) in &*self.former {
            let present = self
                .entries
                .as_ref()
                .and_then(|all| all.get(&departure.key));
            let has_returned = present == Some(&departure.value);
            let is_recent = self.is_since(departure, *left_s, since_s);
            if is_recent && !has_returned && *departure != Departure::unnamed() {
                keys.push(&*departure.key);
            }
        }
        if values.is_empty() {
            return keys;
        }
        if let Some(entries) = &self.entries {
            let all = entries.keys(0).map(|(key, _)| key);
            keys.extend(all.filter(|key| entries.get(key).is_some_and(|own| values.contains(own))));
        }
        keys
    }
}

/// A key of a lookup.
#[derive(Clone, Copy)]
pub(super) enum Customer<'k> {
    Present(&'k [u8]),
    /// One that has left the lookup, or has had another value in any.
    Changed(&'k [u8]),
}

/// The lookup that is exported.
pub(super) struct Customers<'a> {
    pub(super) attribute: &'a Attribute,
    /// The attribute whose values are its keys.
    pub(super) from: &'a str,
    pub(super) entries: Arc<Snapshot>,
    pub(super) own: Column<'a>,
    /// The other lookups by whose values a rule may count: those of the same keys, and those of
    /// an earlier one's values.
    others: Vec<Column<'a>>,
}

impl<'a> Customers<'a> {
    /// The lookup that `name` means to all these rules. spec: attr-15
    pub(super) fn of_rules(
        table: &'a RuleTable,
        rules: &[&Rule],
        name: &str,
    ) -> Result<Self, Response> {
        let mut scopes = rules.iter().map(|rule| table.scope(rule));
        let first = scopes.find(|scope| scope.named(name).is_some());
        let first = first.unwrap_or(table.attributes().attributes().unscoped());
        let customers = Customers::of(first, name)?;
        for scope in scopes {
            let mut columns = customers.columns().filter_map(|own| scope.named(own.name));
            if let Some(other) = columns.find(|own| !first.has(own)) {
                let error = format!(
                    "the domains have different declarations of {}, as during an update; try \
                     again after it, or select one domain",
                    other.name
                );
                return Err(Response::error(503, error));
            }
        }
        Ok(customers)
    }

    pub(super) fn of(scope: Scope<'a>, name: &str) -> Result<Self, Response> {
        let attribute = find_lookup(scope, name)?;
        if list_of(attribute).is_some_and(|list| list.has_networks) {
            let error = format!("the keys of lookup {name} are networks, which have no usage");
            return Err(Response::error(400, error));
        }
        let own = Column::of(attribute);
        let Some(entries) = own.entries.clone() else {
            let error = format!("lookup {name} has not been loaded");
            return Err(Response::error(503, error));
        };
        if entries.is_partial() {
            let error = format!("lookup {name} has only the good rows of a faulty list");
            return Err(Response::error(503, error));
        }
        let mut others = Vec::<Column<'_>>::new();
        let mut inputs = vec![own.from, own.name];
        while let Some(from) = inputs.pop() {
            for other in scope.iter() {
                let is_column = other.derivation.inputs().next() == Some(from)
                    && former_of(other).is_some()
                    && list_of(other).is_none_or(|list| !list.has_networks);
                let is_known = others.iter().any(|own| own.name == other.name);
                if is_column && other.name != name && !is_known {
                    inputs.push(&other.name);
                    others.push(Column::of(other));
                }
            }
        }
        Ok(Customers {
            attribute,
            from: own.from,
            entries,
            own,
            others,
        })
    }

    pub(super) fn columns(&self) -> impl DoubleEndedIterator<Item = &Column<'a>> {
        std::iter::once(&self.own).chain(&self.others)
    }

    pub(super) fn present(&self) -> impl Iterator<Item = Customer<'_>> {
        self.entries.keys(0).map(|(key, _)| Customer::Present(key))
    }

    /// Whether a key has been a customer since a time. A lookup that was added later has not seen
    /// it leave, but another one with the same keys has.
    pub(super) fn has_had(&self, key: &[u8], since_s: u64) -> bool {
        let mut witnesses = self
            .columns()
            .filter(|own| own.from == self.from && !own.values_of(key, since_s).is_empty());
        witnesses.any(|column| {
            column.name == self.own.name
                || *column
                    .has_same_keys
                    .get_or_init(|| self.has_keys_of(column))
        })
    }

    fn has_keys_of(&self, column: &Column<'_>) -> bool {
        column.entries.as_ref().is_some_and(|other| {
            other.count() == self.entries.count()
                && other
                    .keys(0)
                    .all(|(key, _)| self.entries.get(key).is_some())
        })
    }

    pub(super) fn changed(&self, since_s: u64) -> Vec<Customer<'_>> {
        let mut by_attribute = BTreeMap::<&str, BTreeSet<&[u8]>>::new();
        for column in self.columns().rev() {
            let values = by_attribute.remove(column.name).unwrap_or_default();
            let keys = by_attribute.entry(column.from).or_default();
            keys.extend(column.changed(since_s, &values));
        }
        let mut keys = by_attribute.remove(self.from).unwrap_or_default();
        keys.retain(|key| self.has_had(key, since_s));
        keys.into_iter().map(Customer::Changed).collect()
    }
}

fn find_lookup<'a>(scope: Scope<'a>, name: &str) -> Result<&'a Attribute, Response> {
    let all = scope.iter();
    let all = Vec::from_iter(all.filter(|a| matches!(a.derivation, Derivation::Lookup { .. })));
    if let Some(found) = all.iter().find(|attribute| attribute.name == name) {
        return Ok(found);
    }
    let near = nearest(name, all.iter().map(|attribute| &*attribute.name));
    let error = format!("there is no lookup {name}{}", hint(near));
    Err(Response::coded(404, ErrorCode::UnknownLookup, error))
}

//! The customers of a usage export: the keys of a lookup, and the values that they have had.
//!
//! A customer who has left the list, or changed plans, may still have usage in the period. Members
//! therefore record the entries that requests have used, which are called names (spec: use-7).

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_observe::billing::{Entry, FormerEntries, Names, Tracked};
use gabion_rule::attributes::Attribute;
use gabion_rule::attributes::given::Scope;
use gabion_rule::lists::{Snapshot, entries_of, is_lookup, list_of};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Rule, RuleTable};

use super::bookmark::Bookmark;
use crate::instance::Limit;
use crate::service::Response;
use crate::service::error::{ErrorCode, hint};

/// Where the entries of a member's lookups are.
#[derive(Clone, Copy)]
pub(super) struct Lookups<'a> {
    pub(super) rules: &'a RuleTable,
    /// The entries that requests have used; `None` if the member records none.
    pub(super) names: Option<&'a Names>,
    /// What an earlier page of the export has found.
    pub(super) bookmark: Option<&'a Bookmark>,
}

/// The present and former entries of a lookup at one moment.
pub(super) struct Column<'a> {
    pub(super) name: &'a str,
    /// The attribute whose values are its keys.
    pub(super) from: &'a str,
    /// The present entries; `None` until the list has loaded.
    entries: Option<Arc<Snapshot>>,
    /// The entries that requests have used, and that the list no longer has.
    pub(super) former: Arc<FormerEntries>,
    /// Whether it has just the keys of the exported lookup.
    has_same_keys: OnceCell<bool>,
}

impl<'a> Column<'a> {
    fn of(lookups: Lookups<'_>, attribute: &'a Attribute) -> Self {
        let entries = entries_of(attribute);
        // Only a lookup by which some rule is billed is `Tracked`, and has its entries recorded.
        let former = match (
            lookups.names,
            Tracked::of(lookups.rules, attribute),
            &entries,
        ) {
            (Some(names), Some(tracked), Some(entries)) => lookups
                .bookmark
                .and_then(|bookmark| bookmark.former_of(lookups.rules, &attribute.name, entries))
                .unwrap_or_else(|| names.former_entries(&tracked, entries).into()),
            _ => Arc::default(),
        };
        Column {
            name: &attribute.name,
            from: attribute.derivation.inputs().next().unwrap_or_default(),
            has_same_keys: OnceCell::new(),
            entries,
            former,
        }
    }

    pub(super) fn digest(&self) -> Option<u64> {
        self.entries.as_ref().map(|entries| entries.digest())
    }

    /// The values that a key has had since a time, the latest first.
    pub(super) fn values_of(&self, key: &[u8], since_s: u64) -> Vec<&[u8]> {
        let present = self.entries.as_ref().and_then(|entries| entries.get(key));
        // Entries are sorted by key and then by value. `last_s` is the last second in which an
        // entry may have been counted, and `time_s` is when it was recorded.
        let earlier = self.former.all.range(Entry::new(key, b"")..);
        let mut earlier = Vec::from_iter(earlier.take_while(|(entry, _)| *entry.key == *key));
        earlier.retain(|(_, former)| former.last_s >= since_s);
        earlier.sort_by_key(|(_, former)| Reverse(former.time_s));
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
        let recent = self
            .former
            .all
            .iter()
            .filter(|(_, former)| former.last_s >= since_s);
        let mut keys = Vec::from_iter(recent.map(|(entry, _)| &*entry.key));
        if values.is_empty() {
            return keys;
        }
        if let Some(entries) = &self.entries {
            // 0 is the position of the first key.
            let all = entries.keys(0).map(|(key, _)| key);
            keys.extend(
                all.filter(|key| entries.get(key).is_some_and(|value| values.contains(value))),
            );
        }
        keys
    }
}

/// A key of a lookup.
#[derive(Clone, Copy)]
pub(super) enum Customer<'k> {
    /// A key that the lookup has now.
    Present(&'k [u8]),
    /// A key that has left the lookup, or has had another value in any of the columns.
    Changed(&'k [u8]),
}

/// The lookup that is exported.
pub(super) struct Customers<'a> {
    pub(super) attribute: &'a Attribute,
    /// The attribute whose values are its keys.
    pub(super) from: &'a str,
    pub(super) entries: Arc<Snapshot>,
    /// The column of the exported lookup itself.
    pub(super) own: Column<'a>,
    /// The other lookups by whose values a rule may count. Each is keyed by the customer, or by the
    /// value of an earlier column, as a lookup of an organisation's plan is.
    others: Vec<Column<'a>>,
}

impl<'a> Customers<'a> {
    /// The customers of the lookup `name`. Each domain can have its own declaration of that name,
    /// so this fails unless all these rules see the same one. spec: attr-15
    pub(super) fn of_rules(
        table: &'a RuleTable,
        lookups: Lookups<'_>,
        rules: &[&Rule],
        name: &str,
    ) -> Result<Self, Response> {
        let mut scopes = rules.iter().map(|rule| table.scope(rule));
        let first = scopes.find(|scope| scope.named(name).is_some());
        // A scope is the attributes that one domain sees. If no rule sees the lookup, it is sought
        // among the attributes of all domains.
        let first = first.unwrap_or(table.attributes().attributes().unscoped());
        let customers = Customers::of(lookups, first, name)?;
        for scope in scopes {
            let mut columns = customers
                .columns()
                .filter_map(|column| scope.named(column.name));
            if let Some(other) = columns.find(|attribute| !first.has(attribute)) {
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

    /// The customers of the lookup `name` in one scope. It fails unless the whole list has loaded.
    pub(super) fn of(lookups: Lookups<'_>, scope: Scope<'a>, name: &str) -> Result<Self, Response> {
        let attribute = find_lookup(scope, name)?;
        if list_of(attribute).is_some_and(|list| list.has_networks) {
            let error = format!("the keys of lookup {name} are networks, which have no usage");
            return Err(Response::error(400, error));
        }
        let own = Column::of(lookups, attribute);
        let Some(entries) = own.entries.clone() else {
            let error = format!("lookup {name} has not been loaded");
            return Err(Response::error(503, error));
        };
        if entries.is_partial() {
            let error = format!("lookup {name} has only the good rows of a faulty list");
            return Err(Response::error(503, error));
        }
        // Finds every lookup that is reached from the customer's key, directly or through others.
        let mut others = Vec::<Column<'_>>::new();
        let mut inputs = vec![own.from, own.name];
        while let Some(from) = inputs.pop() {
            for other in scope.iter() {
                let is_column = other.derivation.inputs().next() == Some(from)
                    && is_lookup(other)
                    && list_of(other).is_none_or(|list| !list.has_networks);
                let is_known = others.iter().any(|column| column.name == other.name);
                if is_column && other.name != name && !is_known {
                    inputs.push(&other.name);
                    others.push(Column::of(lookups, other));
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

    /// The exported lookup, and then the others. Each comes after the column that gives its keys.
    pub(super) fn columns(&self) -> impl DoubleEndedIterator<Item = &Column<'a>> {
        std::iter::once(&self.own).chain(&self.others)
    }

    /// A customer's key, followed by the date and the zone that it had if it has left the list.
    pub(super) fn with_calendar<'c>(
        &'c self,
        limit: &Limit<'_>,
        customer: gabion_pipeline::Entry<'c>,
    ) -> Vec<gabion_pipeline::Entry<'c>> {
        let mut given = vec![customer];
        let (_, key) = customer;
        if !limit.has_calendar() || self.entries.get(key).is_some() {
            return given;
        }
        for column in self.columns().filter(|column| column.from == self.from) {
            let latest = column.values_of(key, 0).first().copied();
            given.extend(latest.map(|value| (column.name.as_bytes(), value)));
        }
        given
    }

    pub(super) fn present(&self) -> impl Iterator<Item = Customer<'_>> {
        self.entries.keys(0).map(|(key, _)| Customer::Present(key))
    }

    /// Whether a key has been a customer since a time. A lookup that was added after the key left
    /// has no record of it, so another lookup with the same present keys is also asked.
    pub(super) fn has_had(&self, key: &[u8], since_s: u64) -> bool {
        let mut witnesses = self.columns().filter(|column| {
            column.from == self.from && !column.values_of(key, since_s).is_empty()
        });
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

    /// The customers that have left, or whose value in any column has changed, since a time.
    pub(super) fn changed(&self, since_s: u64) -> BTreeSet<&[u8]> {
        let mut by_attribute = BTreeMap::<&str, BTreeSet<&[u8]>>::new();
        // Going backwards carries a change to the keys that lead to it. If an organisation's plan
        // has changed, then so has each API key of that organisation.
        for column in self.columns().rev() {
            let values = by_attribute.remove(column.name).unwrap_or_default();
            let keys = by_attribute.entry(column.from).or_default();
            keys.extend(column.changed(since_s, &values));
        }
        let mut keys = by_attribute.remove(self.from).unwrap_or_default();
        keys.retain(|key| self.has_had(key, since_s));
        keys
    }
}

fn find_lookup<'a>(scope: Scope<'a>, name: &str) -> Result<&'a Attribute, Response> {
    let all = scope.iter();
    let all = Vec::from_iter(all.filter(|attribute| is_lookup(attribute)));
    if let Some(found) = all.iter().find(|attribute| attribute.name == name) {
        return Ok(found);
    }
    let near = nearest(name, all.iter().map(|attribute| &*attribute.name));
    let error = format!("there is no lookup {name}{}", hint(near));
    Err(Response::coded(404, ErrorCode::UnknownLookup, error))
}

//! Finds the counters that one customer has used under a rule, for an export of usage.
//!
//! A rule's key can include what lookups give for the customer, such as a plan or an organisation.
//! When such a value changes, the customer moves to another counter, and the earlier counter still
//! has usage to invoice. The table holds only hashes, so each combination of the values that the
//! customer has had in the period is hashed, and the counters with usage are kept.
//! spec: use-2, use-7

use std::cell::Cell;

use gabion_observe::billing::counts_by;
use gabion_pipeline::Entry;
use gabion_rule::attributes::given::{excludes, with_given};
use gabion_rule::{Key, KeyHasher, Matching, RuleIdx};

use super::customers::{Column, Customer, Customers};
use crate::instance::Limit;
use crate::usage::Meters;

/// Bounds the search for a key that has changed often in several lookups.
const COMBINATIONS_MAX: usize = 4_096;
/// A key that no list has. It stands for any *stranger*: a caller who is not a customer.
pub(super) const STRANGER: &[u8] = b"\0";

/// A counter, with the attributes of a request that it counts.
pub(super) struct Counter<'c> {
    pub(super) key: Key,
    pub(super) given: Vec<Entry<'c>>,
    /// Whether the customer's latest values lead to it.
    pub(super) is_latest: bool,
}

/// A rule that may count by the keys of the lookup.
pub(super) struct Candidate<'a> {
    pub(super) limit: Limit<'a>,
    hasher: KeyHasher,
    /// The lookups on which its key depends.
    pub(super) columns: Vec<&'a Column<'a>>,
    /// The start of its period.
    pub(super) since_s: u64,
    /// Whether several keys can have one counter, as an organisation's API keys do.
    pub(super) is_shared: bool,
    /// Whether the rule is a fixed or calendar window.
    has_periods: bool,
    /// Whether a search has reached [`COMBINATIONS_MAX`].
    pub(super) is_cut_short: Cell<bool>,
}

impl<'a> Candidate<'a> {
    /// Each combination of the values that a key has had, the latest first. Lookups change
    /// independently, so any of them may have been counted.
    fn combinations(&self, key: Entry<'a>) -> Vec<Vec<Entry<'a>>> {
        let mut all = vec![vec![key]];
        for column in &self.columns {
            let mut longer = Vec::new();
            for earlier in &all {
                if longer.len() > COMBINATIONS_MAX {
                    self.is_cut_short.set(true);
                    break;
                }
                // A column is keyed by the customer, or by the value of an earlier column.
                let input = earlier
                    .iter()
                    .find(|(name, _)| *name == column.from.as_bytes());
                let text = input.map(|(_, text)| *text).unwrap_or_default();
                let mut values = column.values_of(text, self.since_s);
                // Before it had a value, a descriptor's fallback may have applied.
                values.push(b"");
                for value in values {
                    longer.push([&earlier[..], &[(column.name.as_bytes(), value)]].concat());
                }
            }
            all = longer;
        }
        if self.is_shared && !self.columns.is_empty() {
            // The last combination has no value at all, so its counter is that of all strangers.
            all.pop();
        } else if !self.has_periods {
            // Without periods, a new value starts a new count, as a new billing cycle does. So only
            // the latest combination is current usage.
            all.truncate(1);
        }
        all
    }
}

impl Meters<'_> {
    /// Prepares a rule for the export; `None` unless its key follows from a customer's key alone.
    pub(super) fn candidate<'c>(
        &self,
        limit: Limit<'c>,
        customers: &'c Customers<'c>,
    ) -> Option<Candidate<'c>> {
        let (hasher, _) = self.admin.locate(limit.index)?;
        let rule = limit.rule?;
        let scope = self.admin.rules().scope(rule);
        // If the key had any other part, even one with a `fallback`, a customer's counters could
        // not be enumerated.
        let mut parts = rule.descriptors.iter();
        // Each part must be derived from the customer's key, or be `shared`, which gives all its
        // values one counter. With any other part, even one with a `fallback`, a customer's
        // counters could not be enumerated.
        if !parts.all(|part| part.shared || scope.follows(&part.key, customers.from.as_bytes())) {
            return None;
        }
        let columns = customers.columns();
        let columns = columns.filter(|column| counts_by(self.admin.rules(), rule, column.name));
        Some(Candidate {
            hasher,
            columns: columns.collect(),
            since_s: self.period.since(&limit, self.now).as_secs(),
            is_shared: rule
                .descriptors
                .iter()
                .all(|part| part.key != customers.from.as_bytes()),
            has_periods: self.period.span(&limit, self.now).is_some(),
            is_cut_short: Cell::new(false),
            limit,
        })
    }

    /// The key under which a rule counts a request. `given` starts with a key of the lookup.
    pub(super) fn key_of(&self, rule: &Candidate<'_>, given: &[Entry<'_>]) -> Option<Key> {
        let Candidate { limit, hasher, .. } = rule;
        let &(from, text) = given.first()?;
        let rules = self.admin.rules();
        let rule = limit.rule?;
        let index = RuleIdx::try_from(limit.index).ok()?;
        let generation = limit.state.generation;
        match (rule.matching, &rule.descriptors[..]) {
            // The rule has one counter for all requests, which is no customer's.
            (_, []) => None,
            (Matching::Request, _) => with_given(rules, given, |values| {
                let key =
                    rules.key(hasher, index, &rules.counted_by(index, values)?, generation)?;
                // A key that the conditions exclude now is kept if it has usage, since they may
                // have let it in under its earlier plan.
                let applies = !excludes(rules, index, from, values);
                (applies || self.used(limit, key, given) > 0).then_some(key)
            }),
            // Other rules match a descriptor as it is, so it must be just the customer's key.
            (_, [only]) if only.key == from && only.value.matches(text) => {
                rules.key(hasher, index, &[(from, text)], generation)
            }
            _ => None,
        }
    }

    /// The counter of a key without an entry, such as that of a `fallback`.
    pub(super) fn stranger_of<'c>(
        &self,
        rule: &Candidate<'_>,
        from: &'c str,
    ) -> Option<Counter<'c>> {
        let given = vec![(from.as_bytes(), STRANGER)];
        Some(Counter {
            key: self.key_of(rule, &given)?,
            given,
            is_latest: false,
        })
    }

    /// The counters with usage that a key's values have led to, other than `present`.
    fn earlier_counters<'c>(
        &self,
        rule: &Candidate<'c>,
        customers: &Customers<'c>,
        entry: Entry<'c>,
        present: Option<Key>,
    ) -> Vec<Counter<'c>> {
        let mut all = Vec::<Counter<'_>>::new();
        for (rank, given) in rule.combinations(entry).into_iter().enumerate() {
            let Some(key) = self.key_of(rule, &given) else {
                continue;
            };
            let dated = [
                &given[..],
                &customers.with_calendar(&rule.limit, entry)[1..],
            ]
            .concat();
            let is_used = Some(key) != present && self.used(&rule.limit, key, &dated) > 0;
            if is_used && all.iter().all(|known| known.key != key) {
                all.push(Counter {
                    key,
                    given,
                    is_latest: rank == 0,
                });
            }
        }
        all
    }

    /// A customer's earlier counters with usage, and its present counter.
    ///
    /// A customer who has changed is visited twice: as `Present`, and as `Changed` after all
    /// present keys. Earlier counters of its own come with the first visit. Shared ones wait for
    /// the second, since another present key may still lead to them. A customer who has left has
    /// only the second visit.
    pub(super) fn counters_of<'c>(
        &self,
        rule: &Candidate<'c>,
        customers: &Customers<'c>,
        customer: Customer<'c>,
    ) -> (Vec<Counter<'c>>, Option<Counter<'c>>) {
        let (Customer::Present(text) | Customer::Changed(text)) = customer;
        let entry = (customers.from.as_bytes(), text);
        let (present, has_earlier) = match customer {
            Customer::Present(_) => (
                self.key_of(rule, &[entry]),
                !rule.is_shared && !rule.columns.is_empty(),
            ),
            Customer::Changed(_) if customers.entries.get(text).is_some() => (None, rule.is_shared),
            Customer::Changed(_) => (None, customers.has_had(text, rule.since_s)),
        };
        let earlier = if has_earlier {
            self.earlier_counters(rule, customers, entry, present)
        } else {
            Vec::new()
        };
        let present = present.map(|key| Counter {
            key,
            given: vec![entry],
            is_latest: true,
        });
        (earlier, present)
    }

    /// The keys of all counters of some customers.
    pub(super) fn keys_of<'c>(
        &self,
        rule: &Candidate<'c>,
        customers: &Customers<'c>,
        some: impl Iterator<Item = Customer<'c>>,
    ) -> Vec<Key> {
        let mut keys = Vec::new();
        for customer in some {
            let (earlier, present) = self.counters_of(rule, customers, customer);
            keys.extend(earlier.iter().chain(&present).map(|counter| counter.key));
        }
        keys
    }
}

//! Lists the usage of every key of a lookup, and of those that have left it. spec: use-2, use-7

mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gabion_rule::attributes::{Attribute, Derivation, Resolver};
use gabion_rule::internal::attributes::{excludes, with_given, Given};
use gabion_rule::internal::lists::{
    entries_of, former_of, list_of, Departure, Departures, Snapshot, UNNAMED_KEYS,
};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, KeyHasher, Matching, RuleIdx};

use super::period::{none_before, Period, SECOND_NS};
use super::Meters;
use crate::admin::commands::hint;
use crate::admin::error::ErrorCode;
use crate::admin::keys::select;
use crate::admin::query::Query;
use crate::admin::reply::{KeyUsage, UsagePage};
use crate::admin::{Admin, Response};
use crate::instance::Limit;
use crate::pipeline::Entry;

/// The most keys in one response, which bounds how long it holds an nginx worker.
pub(super) const PAGE_KEYS: usize = 10_000;
/// The `state` of a key that has left its lookup.
const REMOVED: &str = "removed";

/// A key of a lookup.
#[derive(Clone, Copy)]
struct Customer<'k> {
    key: &'k [u8],
    value: &'k [u8],
    /// When it left the lookup, if it has.
    left_s: Option<u64>,
    /// Whether it has only left this value, and is in the lookup with another.
    has_moved: bool,
}

/// The present and former keys of a lookup at one moment.
struct Customers<'a> {
    attribute: &'a Attribute,
    entries: Arc<Snapshot>,
    former: Arc<Departures>,
    /// Those of the other lookups of the same keys, by whose values a rule may count.
    former_of_others: Vec<Arc<Departures>>,
}

impl<'a> Customers<'a> {
    fn of(admin: &'a impl Admin, name: &str) -> Result<Self, Response> {
        let attribute = find_lookup(admin, name)?;
        if list_of(attribute).is_some_and(|list| list.has_networks) {
            let error = format!("the keys of lookup {name} are networks, which have no usage");
            return Err(Response::error(400, error));
        }
        let Some(entries) = entries_of(attribute) else {
            let error = format!("lookup {name} has not been loaded");
            return Err(Response::error(503, error));
        };
        if entries.is_partial() {
            let error = format!("lookup {name} has only the good rows of a faulty list");
            return Err(Response::error(503, error));
        }
        let from = attribute.derivation.inputs().next();
        let all = admin.rules().attributes().attributes().iter();
        let others = all.filter(|own| own.name != name && own.derivation.inputs().next() == from);
        Ok(Customers {
            former_of_others: others.filter_map(former_of).map(|own| own.all()).collect(),
            attribute,
            entries,
            former: former_of(attribute)
                .map(|own| own.all())
                .unwrap_or_default(),
        })
    }

    fn from(&self) -> &'a str {
        self.attribute
            .derivation
            .inputs()
            .next()
            .unwrap_or_default()
    }

    fn present(&self, offset: usize) -> impl Iterator<Item = Customer<'_>> {
        self.entries.keys(0).skip(offset).map(|(key, _)| Customer {
            key,
            value: self.entries.get(key).unwrap_or_default(),
            left_s: None,
            has_moved: false,
        })
    }

    /// Those that have left since a time, or have had another value in any lookup.
    fn gone(&self, since_ns: u64) -> Vec<Customer<'_>> {
        let mut gone = BTreeMap::new();
        for (key, departure) in since(&self.former, since_ns) {
            let value = self.entries.get(key);
            if value != Some(&*departure.value) {
                let customer = Customer {
                    key,
                    value: &departure.value,
                    left_s: Some(departure.left_s),
                    has_moved: value.is_some(),
                };
                gone.insert(key, customer);
            }
        }
        for former in &self.former_of_others {
            for (key, departure) in since(former, since_ns) {
                gone.entry(key).or_insert(Customer {
                    key,
                    // What it has in this lookup now belongs to its new counter.
                    value: b"",
                    left_s: Some(departure.left_s),
                    has_moved: true,
                });
            }
        }
        gone.into_values().collect()
    }
}

/// The keys that have left a lookup, or their value in it, since a time.
fn since(former: &Departures, since_ns: u64) -> impl Iterator<Item = (&[u8], &Departure)> {
    let all = former.iter().map(|(key, departure)| (&**key, departure));
    all.filter(move |(key, own)| own.left_s >= since_ns / SECOND_NS && *key != UNNAMED_KEYS)
}

fn find_lookup<'a>(admin: &'a impl Admin, name: &str) -> Result<&'a Attribute, Response> {
    let all = admin.rules().attributes().attributes().iter();
    let all = Vec::from_iter(all.filter(|a| matches!(a.derivation, Derivation::Lookup { .. })));
    if let Some(found) = all.iter().find(|attribute| attribute.name == name) {
        return Ok(found);
    }
    let near = nearest(name, all.iter().map(|attribute| &*attribute.name));
    let error = format!("there is no lookup {name}{}", hint(near));
    Err(Response::coded(404, ErrorCode::UnknownLookup, error))
}

/// A rule that may count by the keys of the lookup.
struct Candidate<'a, A: Admin> {
    limit: Limit<'a, A::Mem>,
    hasher: KeyHasher,
    /// Whether it counts by any key of the page.
    is_met: bool,
    /// The shared counters that an earlier key of the lookup has had a row for.
    listed: BTreeSet<Key>,
}

impl<A: Admin> Candidate<'_, A> {
    /// Whether several values of `from` can have one counter, as an organisation's API keys do.
    fn is_shared(&self, from: &str) -> bool {
        let mut descriptors = self.limit.rule.iter().flat_map(|rule| &rule.descriptors);
        descriptors.all(|descriptor| descriptor.key != from.as_bytes())
    }
}

impl<'a, A: Admin> Meters<'a, A> {
    /// The key under which a rule counts a request that has only the lookup's attribute.
    fn key_of(&self, rule: &Candidate<'_, A>, from: &str, customer: Customer<'_>) -> Option<Key> {
        let Candidate { limit, hasher, .. } = rule;
        let given = (from.as_bytes(), customer.key);
        let rules = self.admin.rules();
        let rule = limit.rule?;
        let index = RuleIdx::try_from(limit.index).ok()?;
        let generation = limit.state.generation;
        match (rule.matching, &rule.descriptors[..]) {
            (_, []) => None,
            (Matching::Request, _) => self.with_values(from, customer, |values| {
                let key =
                    rules.key(hasher, index, &rules.counted_by(index, values)?, generation)?;
                // The conditions may have applied under the key's earlier plan.
                let applies = !excludes(rules, index, from.as_bytes(), values);
                (applies || self.used(limit, key, None) > 0).then_some(key)
            }),
            (_, [only]) if only.key == from.as_bytes() && only.value.matches(customer.key) => {
                rules.key(hasher, index, &[given], generation)
            }
            _ => None,
        }
    }

    /// Passes the attributes of a request that has only the lookup's.
    fn with_values<T>(
        &self,
        from: &str,
        customer: Customer<'_>,
        read: impl for<'v> FnOnce(&Resolver<'v, Given<'v>>) -> T,
    ) -> T {
        let last = self.last_values(from, customer);
        let last = last.iter().map(|(name, value)| (name.as_bytes(), &**value));
        let entries: Vec<Entry<'_>> = last.chain([(from.as_bytes(), customer.key)]).collect();
        with_given(self.admin.rules(), &entries, read)
    }

    /// What a key that has gone had in each lookup of `from`, since its counter can depend on that.
    fn last_values(&self, from: &str, customer: Customer<'_>) -> Vec<(&'a str, Box<[u8]>)> {
        let mut values = Vec::new();
        if customer.left_s.is_none() {
            return values;
        }
        for attribute in self.admin.rules().attributes().attributes().iter() {
            let is_from = attribute.derivation.inputs().next() == Some(from);
            let (true, Some(former)) = (is_from, former_of(attribute)) else {
                continue;
            };
            if let Some(departure) = former.all().get(customer.key) {
                values.push((&*attribute.name, departure.value.clone()));
            }
        }
        values
    }

    /// The text of the counter that a key shares with others.
    fn counter_of(
        &self,
        rule: &Candidate<'_, A>,
        from: &str,
        customer: Customer<'_>,
        key: Key,
    ) -> Option<String> {
        let rules = self.admin.rules();
        let index = RuleIdx::try_from(rule.limit.index).ok()?;
        self.with_values(from, customer, |values| {
            Some(self.key_text(&rule.limit, key, &rules.counted_by(index, values)?))
        })
    }

    /// An invoice must not have a count twice, so the previous period has one row for each counter.
    fn lists_once(&self, rule: &Candidate<'_, A>, from: &str) -> bool {
        self.period == Period::Previous && rule.is_shared(from)
    }

    /// A key's row under a rule. One that has gone has a row only if it has usage.
    fn row_of(
        &self,
        rule: &mut Candidate<'_, A>,
        from: &str,
        customer: Customer<'_>,
    ) -> Option<KeyUsage> {
        let key = self.key_of(rule, from, customer)?;
        if customer.has_moved {
            let present = Customer {
                left_s: None,
                ..customer
            };
            if self.key_of(rule, from, present) == Some(key) {
                return None;
            }
        }
        let mut row = self.row(&rule.limit, key, &[(from.as_bytes(), customer.key)]);
        row.value = Some(String::from_utf8_lossy(customer.value).into());
        if let Some(left_s) = customer.left_s {
            let since_s = self.period.since_ns(&rule.limit, self.now_ns) / SECOND_NS;
            if row.used == 0 || left_s < since_s {
                return None;
            }
            row.state = Some(REMOVED.to_owned());
        }
        if rule.is_shared(from) {
            row.counter = self.counter_of(rule, from, customer, key);
        }
        if self.lists_once(rule, from) {
            if !rule.listed.insert(key) {
                return None;
            }
            row.key = row.counter.clone()?;
        }
        Some(row)
    }

    fn candidates(&self, query: &'a Query) -> Result<Vec<Candidate<'a, A>>, Response> {
        let mut candidates = Vec::new();
        let mut without_period = None;
        for limit in select(self.admin, query, false)? {
            if !self.period.applies_to(&limit, self.now_ns) {
                without_period.get_or_insert(limit.name);
            } else if let Some((hasher, _)) = self.admin.locate(limit.index) {
                candidates.push(Candidate {
                    limit,
                    hasher,
                    is_met: false,
                    listed: BTreeSet::new(),
                });
            }
        }
        match without_period {
            Some(rule) if candidates.is_empty() => Err(none_before(&rule)),
            _ => Ok(candidates),
        }
    }

    pub(super) fn of_lookup(&self, name: &str, query: &'a Query) -> Result<UsagePage, Response> {
        let offset: usize = query.number("offset")?.unwrap_or(0);
        let mut rules = self.candidates(query)?;
        let customers = Customers::of(self.admin, name)?;
        let from = customers.from();
        let starts = rules.iter();
        let starts = starts.map(|rule| self.period.since_ns(&rule.limit, self.now_ns));
        let since_ns = starts.min().unwrap_or(self.now_ns);
        let gone = customers.gone(since_ns);
        let present = usize::try_from(customers.entries.count()).unwrap_or(usize::MAX);
        for rule in rules.iter_mut().filter(|rule| self.lists_once(rule, from)) {
            let earlier = customers
                .present(0)
                .chain(gone.iter().copied())
                .take(offset);
            rule.listed = earlier
                .filter_map(|own| self.key_of(rule, from, own))
                .collect();
        }
        let later = gone.iter().copied().skip(offset.saturating_sub(present));
        let mut usage = Vec::new();
        for customer in customers.present(offset).chain(later).take(PAGE_KEYS) {
            for rule in &mut rules {
                let row = self.row_of(rule, from, customer);
                rule.is_met |= row.is_some();
                usage.extend(row);
            }
        }
        if usage.is_empty() && offset == 0 && (1..=PAGE_KEYS).contains(&present) {
            return Err(self.no_rule(name, from, query)?);
        }
        let mut gaps = self.gaps();
        gaps.of_lookup(name, &customers.former, since_ns);
        for rule in rules.iter().filter(|rule| rule.is_met) {
            gaps.of_rule(self.admin, &rule.limit);
        }
        if offset == 0 && self.period == Period::Previous {
            self.audit(&rules, &customers, &gone, &mut gaps);
        }
        if let Some(list) = list_of(customers.attribute) {
            gaps.of_source(name, &list.status());
        }
        let count = present + gone.len();
        let next = offset.saturating_add(PAGE_KEYS);
        let mut digest = customers.entries.digest().wrapping_add(gone.len() as u64);
        if self.period == Period::Previous {
            // Pages of different periods must not be joined either.
            let spans = rules.iter();
            let spans = spans.filter_map(|rule| self.period.span_ns(&rule.limit, self.now_ns));
            digest = digest.wrapping_add(spans.map(|span| span.end).max().unwrap_or(0));
        }
        let has_source = list_of(customers.attribute).is_some();
        Ok(UsagePage {
            lookup: Some(name.to_owned()),
            keys: Some(count as u64),
            digest: Some(has_source.then(|| format!("{digest:016x}"))),
            next_offset: Some((next < count).then_some(next as u64)),
            ..gaps.finish(usage)
        })
    }

    fn no_rule(&self, name: &str, from: &str, query: &Query) -> Result<Response, Response> {
        let is_selected = query.one("rule")?.or(query.one("domain")?).is_some();
        let which = if is_selected { "such " } else { "" };
        let what = match self.period {
            Period::Current => "rule",
            Period::Previous => "rule with a fixed or calendar window",
        };
        let error = format!("no {which}{what} counts by {from} alone, the keys of lookup {name}");
        Ok(Response::coded(404, ErrorCode::UnknownRule, error))
    }
}

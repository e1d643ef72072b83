//! A request given as a list of keys and values, as Envoy's rate limit protocol sends it.
//!
//! A request is one or more sets of attributes. In gabiond each [`Descriptor`] is one set, and the
//! first of any duplicate keys wins. In nginx a request is one set, which is bound to variables
//! instead. An empty attribute counts as absent.
// defines: pol-1

use gabion_rule::attributes::{Found, Resolver, Source};
use gabion_rule::queue::Tenant;
use gabion_rule::{Entries, LogValues, Matching, RuleIdx, RuleTable, without_query};

use super::Rules;

/// A key and its value.
pub type Entry<'e> = (&'e [u8], &'e [u8]);

/// The entries of one descriptor. `path` may include the query.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor<'e>(pub &'e [Entry<'e>]);

/// Looks attributes up in a descriptor.
#[derive(Debug)]
pub struct Lookup<'e> {
    table: &'e RuleTable,
    descriptor: Descriptor<'e>,
    /// Whether this is a real request rather than an explanation. See
    /// [`Descriptor::with_attributes_of`].
    is_counted: bool,
}

impl<'e> Source<'e> for Lookup<'e> {
    fn raw(&self, index: u16) -> Found<'e> {
        // The rule table has numbered the names that its rules read, and `index` is such a number.
        let name = self.table.sources().name(index);
        let entry = self.descriptor.0.iter().find(|(key, _)| *key == name);
        found(name, entry.map(|(_, value)| *value))
    }

    fn is_for_request(&self) -> bool {
        self.is_counted
    }
}

/// What rules see of an entry: `path` loses its query. spec: pol-10
#[inline(always)]
fn found<'e>(name: &[u8], value: Option<&'e [u8]>) -> Found<'e> {
    match value {
        Some(value) if name == b"path" => Found::of(without_query(value)),
        Some(value) => Found::of(value),
        None => Found::Absent,
    }
}

impl<'e> Descriptor<'e> {
    /// The values that a rule matching whole descriptors sees.
    #[inline]
    pub fn entries(self) -> Entries<'e> {
        Entries {
            entries: self.0,
            // `path` may still have its query, which conditions must ignore.
            has_query: true,
        }
    }

    /// Calls `f` with the values that a `match: request` rule sees.
    #[inline]
    pub fn with_attributes<T>(
        self,
        table: &RuleTable,
        f: impl for<'v> FnOnce(&Resolver<'v, Lookup<'v>>) -> T,
    ) -> T {
        self.with_attributes_of(table, false, f)
    }

    /// The same, where `is_counted` says that the values decide what a real request is charged,
    /// rather than an explanation. A list that is missing or stale then records that a request has
    /// depended on it, so that a usage export can say that it may lack hits. spec: use-14
    #[inline(never)]
    pub fn with_attributes_of<T>(
        self,
        table: &RuleTable,
        is_counted: bool,
        f: impl for<'v> FnOnce(&Resolver<'v, Lookup<'v>>) -> T,
    ) -> T {
        let lookup = Lookup {
            table,
            descriptor: self,
            is_counted,
        };
        Resolver::with(table.attributes(), &lookup, f)
    }

    /// Calls `f` with the entries that make up the key of `rule`. That is the whole descriptor,
    /// except that a `match: request` rule picks the attributes which it counts by.
    pub fn with_key<T>(
        self,
        table: &RuleTable,
        rule: RuleIdx,
        f: impl FnOnce(&[Entry<'_>]) -> T,
    ) -> T {
        if table.rule(rule).map(|rule| rule.matching) != Some(Matching::Request) {
            return f(self.0);
        }
        self.with_attributes(table, |values| {
            f(&table.counted_by(rule, values).unwrap_or_default())
        })
    }

    /// Calls `take` with the name and value of each field in the `log` option of `rule`.
    // spec: pol-21
    pub fn log_values(self, table: &RuleTable, rule: RuleIdx, take: &mut dyn FnMut(&str, &[u8])) {
        if table.rule(rule).map(|rule| rule.matching) == Some(Matching::Request) {
            self.with_attributes(table, |values| {
                for_each_value(table.log_values(rule, values), take);
            });
        } else {
            for_each_value(table.log_values(rule, &self.entries()), take);
        }
    }

    /// The request's tenant in the queue of `rule`.
    pub fn tenant(self, rules: &impl Rules, rule: RuleIdx) -> Tenant {
        let table = rules.table();
        if table.rule(rule).map(|rule| rule.matching) != Some(Matching::Request) {
            return Tenant::of_request(table, rules.hasher(), rule, &self.entries());
        }
        self.with_attributes(table, |values| {
            Tenant::of_request(table, rules.hasher(), rule, values)
        })
    }
}

fn for_each_value(values: LogValues<'_>, take: &mut dyn FnMut(&str, &[u8])) {
    for (name, value) in values.iter() {
        take(name, value);
    }
}

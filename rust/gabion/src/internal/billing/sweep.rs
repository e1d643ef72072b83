//! Names the entries that were counted without a name, as an earlier release does. spec: use-11

use std::collections::BTreeSet;

use gabion_rule::internal::attributes::with_given;
use gabion_rule::internal::own_limits::rows;
use gabion_rule::{Key, Matching, RuleIdx};

use super::names::{texts, Entry};
use super::store::{Id, Names, Text};
use super::tracked::{periods_of, Tracked};
use crate::internal::history::SECOND_NS;
use crate::pipeline::{Rules, Store};

/// Calls [`Sweep::over`] with the active rules and their counters.
pub type Sweeper = Box<dyn Fn(Sweep<'_>) + Send>;

/// A sweep that is due.
pub struct Sweep<'a> {
    pub(super) names: &'a Names,
    pub(super) now_ns: u64,
}

fn counter_of(rules: &impl Rules, index: RuleIdx, lookup: &Tracked, text: Text<'_>) -> Option<Key> {
    let (table, hasher, generation) = (rules.table(), rules.hasher(), rules.generation(index));
    let given = [
        (lookup.from.as_bytes(), text.0),
        (lookup.name.as_bytes(), text.1),
    ];
    match table.rule(index)?.matching {
        Matching::Request => with_given(table, &given, |values| {
            table.key(hasher, index, &table.counted_by(index, values)?, generation)
        }),
        _ => table.key(hasher, index, &given[..1], generation),
    }
}

impl Sweep<'_> {
    /// Names each entry that has usage, if it is in a list or has just left one.
    pub fn over(self, member: &(impl Rules + Store)) {
        for lookup in Tracked::all(member.table()) {
            let Some(entries) = lookup.entries() else {
                continue;
            };
            let mut uncounted = Vec::new();
            self.names.each(|name| {
                if let (Some((key, value)), 0) = (name.text, name.stamp.time_s) {
                    uncounted.extend(lookup.owns(name.id.lookup).then(|| Entry::new(key, value)));
                }
            });
            for &rule in &lookup.naming_rules {
                let left = uncounted.iter().map(|entry| (&*entry.key, &*entry.value));
                self.name_used(member, rule, &lookup, texts(&entries).chain(left));
            }
        }
    }

    fn name_used<'t>(
        &self,
        member: &(impl Rules + Store),
        index: RuleIdx,
        lookup: &Tracked,
        texts: impl Iterator<Item = Text<'t>>,
    ) -> Option<()> {
        let rule = member.table().rule(index)?;
        let (zone, at) = member.locate(index);
        let table = member.counters(zone)?;
        // All rows of a counter have the first half of its key.
        let mut counted = BTreeSet::new();
        table.each_key(at, u64::MAX, |key| _ = counted.insert(key.a));
        counted.first()?;
        let period = periods_of(rule).map(|periods| periods.span_ns(periods.at(self.now_ns)));
        for text in texts {
            let counter = counter_of(member, index, lookup, text);
            let Some(counter) = counter.filter(|counter| counted.contains(&counter.a)) else {
                continue;
            };
            let used = rows::used(&table.rows_at(at, self.now_ns), counter, rule.unit());
            let time_ns = match &period {
                Some(period) if used == 0 => period.start.saturating_sub(1),
                _ => self.now_ns,
            };
            let time_s = time_ns / SECOND_NS;
            self.names
                .update(Id::of(lookup.id, text), Some(text), |known| {
                    let is_named =
                        known.is_some_and(|known| lookup.round_end_s(known.time_s) > time_s);
                    (!is_named).then(|| lookup.stamp(time_s, false))
                });
        }
        Some(())
    }
}

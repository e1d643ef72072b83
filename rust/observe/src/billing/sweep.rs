//! Names the entries that were counted without a name. An earlier release counts so, and so does
//! any member until its list has a customer who has just signed up. spec: use-11

use std::collections::BTreeSet;

use gabion_pipeline::{Rules, Store};
use gabion_rule::attributes::given::with_given;
use gabion_rule::own_limits::rows;
use gabion_rule::{Key, Matching, RuleIdx};
use gabion_support::sync::lock;

use super::names::{Entry, texts};
use super::store::{Id, Names, Text};
use super::tracked::{Tracked, periods_of};
use crate::history::SECOND_NS;

/// Calls [`Sweep::over`] with the active rules and their counters.
pub type Sweeper = Box<dyn Fn(Sweep<'_>) + Send>;

/// Entries of one lookup, whose usage is to be looked for.
pub struct Sweep<'a> {
    names: &'a Names,
    lookup: u64,
    texts: &'a [Text<'a>],
}

impl Names {
    /// Gives sweeps in this process access to the counters, or takes that away.
    pub fn set_sweeper(&self, sweeper: Option<Sweeper>) {
        *lock(&self.sweeper) = sweeper;
    }

    /// Names each of these entries that has usage.
    pub(super) fn sweep(&self, lookup: &Tracked, texts: &[Text<'_>]) {
        if let (Some(sweeper), [_, ..]) = (&*lock(&self.sweeper), texts) {
            let (names, lookup) = (self, lookup.id);
            sweeper(Sweep {
                names,
                lookup,
                texts,
            });
        }
    }

    /// The same for all entries of a lookup, and for those that have just left it.
    pub(super) fn sweep_all(&self, lookup: &Tracked) {
        let Some(entries) = lookup.entries() else {
            return;
        };
        let mut uncounted = Vec::new();
        self.each(|name| {
            if let (Some((key, value)), 0) = (name.text, name.stamp.time_s) {
                uncounted.extend(lookup.owns(name.id.lookup).then(|| Entry::new(key, value)));
            }
        });
        let left = uncounted.iter().map(|entry| (&*entry.key, &*entry.value));
        self.sweep(lookup, &Vec::from_iter(texts(&entries).chain(left)));
    }

    /// The same for the `values` of a policy, in a process that has not seen them change.
    pub fn sweep_values(&self, rules: &gabion_rule::RuleTable) {
        let written = Tracked::all(rules).filter(Tracked::is_written);
        written.for_each(|lookup| self.sweep_all(&lookup));
    }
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
    /// Looks in the counters of a member, whose rules may still be those from before a reload.
    pub fn over(self, member: &(impl Rules + Store)) {
        for lookup in Tracked::all(member.table()).filter(|lookup| lookup.id == self.lookup) {
            for &rule in &lookup.naming_rules {
                self.name_used(member, rule, &lookup);
            }
        }
    }

    fn name_used(
        &self,
        member: &(impl Rules + Store),
        index: RuleIdx,
        lookup: &Tracked,
    ) -> Option<()> {
        let rule = member.table().rule(index)?;
        let (zone, at) = member.locate(index);
        let table = member.counters(zone)?;
        // All rows of a counter have the first half of its key.
        let mut counted = BTreeSet::new();
        table.each_key(at, u64::MAX, |key| _ = counted.insert(key.a));
        counted.first()?;
        let now_ns = self.names.now_ms() * 1_000_000;
        let period = periods_of(rule).map(|periods| periods.span_ns(periods.at(now_ns)));
        // Before it had a value, a key may have had a counter of its own under a `fallback`.
        let has_own_fallback = rule.descriptors.iter().any(|part| part.fallback.is_some())
            && rule
                .descriptors
                .iter()
                .any(|part| part.key == lookup.from.as_bytes());
        for &text @ (key, value) in self.texts {
            let values = [value]
                .into_iter()
                .chain(has_own_fallback.then_some(&[][..]));
            let counters =
                values.filter_map(|value| counter_of(member, index, lookup, (key, value)));
            for counter in counters.filter(|counter| counted.contains(&counter.a)) {
                let used = rows::used(&table.rows_at(at, now_ns), counter, rule.unit());
                let time_s = match &period {
                    Some(period) if used == 0 => period.start.saturating_sub(1) / SECOND_NS,
                    _ => now_ns / SECOND_NS,
                };
                self.names
                    .update(Id::of(lookup.id, text), Some(text), |known| {
                        let is_named =
                            known.is_some_and(|known| lookup.former(known).last_s >= time_s);
                        (!is_named).then(|| lookup.stamp(time_s, false))
                    });
            }
        }
        Some(())
    }
}

//! Finds the customers that have usage but no name, and names them. That search is a *sweep*.
//!
//! The counts that release 0.4 has stored have no names, and a member records none until its list
//! has a customer who has just signed up. A sweep repairs that. It computes the counter key of each
//! given entry, and names the entry if that counter exists.
//!
//! A member sweeps the keys that arrive in a list or leave it, since a customer may have called
//! before the list had it. It sweeps all entries when it first has its counts. That includes the
//! entries that have left in the last ten minutes, such as those in its old copy of the list.
// defines: use-11

use std::collections::BTreeSet;

use gabion_pipeline::{Rules, Store};
use gabion_rule::attributes::given::with_given;
use gabion_rule::own_limits::rows;
use gabion_rule::{ClusterTime, Key, Matching, RuleIdx};

use super::Sweep;
use super::names::{Entry, texts};
use super::store::{Id, Names, Text};
use super::tracked::{Tracked, periods_of};

impl Names {
    /// Sweeps all entries of a lookup, and the entries that have just left it without a name.
    pub(super) fn sweep_all(&self, lookup: &Tracked) {
        let Some(entries) = lookup.entries() else {
            return;
        };
        // An entry that leaves without a name is stored for ten minutes with a time of 0.
        let mut uncounted = Vec::new();
        self.each(|name| {
            if let Some((key, value)) = name.text
                && name.stamp.time_s == 0
                && lookup.owns(name.id.lookup)
            {
                uncounted.push(Entry::new(key, value));
            }
        });
        let left = uncounted.iter().map(|entry| (&*entry.key, &*entry.value));
        self.sweep(lookup, &Vec::from_iter(texts(&entries).chain(left)));
    }

    /// Sweeps the lookups whose `values` are written in the policy, for a process that has not seen
    /// them change. In nginx the master sees the change, but reads no counters.
    pub fn sweep_values(&self, rules: &gabion_rule::RuleTable) {
        let written = Tracked::all(rules).filter(Tracked::is_written);
        written.for_each(|lookup| self.sweep_all(&lookup));
    }
}

/// The key of the counter that a request with this entry would use under a rule.
fn counter_of(rules: &impl Rules, index: RuleIdx, lookup: &Tracked, text: Text<'_>) -> Option<Key> {
    let table = rules.table();
    let hasher = rules.hasher();
    // An operator's reset raises this number, which is hashed into the rule's keys.
    let generation = rules.generation(index);
    let given = [
        (lookup.from.as_bytes(), text.0),
        (lookup.name.as_bytes(), text.1),
    ];
    match table.rule(index)?.matching {
        // The rule picks its key from attributes, which are derived from the key and the value.
        Matching::Request => with_given(table, &given, |values| {
            table.key(hasher, index, &table.counted_by(index, values)?, generation)
        }),
        // The rule matches a descriptor, which then consists of the lookup's key alone.
        _ => table.key(hasher, index, &given[..1], generation),
    }
}

impl Sweep<'_> {
    /// Runs the sweep over a member's counters. The lookup is found again by its id, because the
    /// member's rules may still be those from before a reload.
    pub fn over(self, member: &(impl Rules + Store)) {
        for lookup in Tracked::all(member.table()).filter(|lookup| lookup.id == self.lookup) {
            for &rule in &lookup.naming_rules {
                self.name_used(member, rule, &lookup);
            }
        }
    }

    /// Names the entries that have a counter under one rule. Returns `None` if it has no counters.
    fn name_used(
        &self,
        member: &(impl Rules + Store),
        index: RuleIdx,
        lookup: &Tracked,
    ) -> Option<()> {
        let rule = member.table().rule(index)?;
        let location = member.locate(index);
        let table = member.counters(location.zone)?;
        // A counter can have several rows in the table, which share the first half of its key
        // (`a`). So the set of those halves tells which counters exist.
        let mut counted = BTreeSet::new();
        table.each_key(location.index, u64::MAX, |key| _ = counted.insert(key.a));
        // Returns early if the rule has no counters.
        counted.first()?;
        let now = ClusterTime::from_nanos(self.names.now_ms() * 1_000_000);
        // Only a fixed window has periods.
        let period = periods_of(rule).map(|periods| periods.span(periods.at(now)));
        // Before the list had a key, its requests had no value for the lookup. A rule with a
        // `fallback` counted them anyway, under another counter, so the empty value is tried too.
        let parts = &rule.descriptors;
        let has_own_fallback = parts.iter().any(|part| part.fallback.is_some())
            && parts.iter().any(|part| part.key == lookup.from.as_bytes());
        for &text @ (key, value) in self.texts {
            let values = [value]
                .into_iter()
                .chain(has_own_fallback.then_some(&[][..]));
            let counters =
                values.filter_map(|value| counter_of(member, index, lookup, (key, value)));
            for counter in counters.filter(|counter| counted.contains(&counter.a)) {
                let used = rows::used(&table.rows_at(location.index, now), counter, rule.unit());
                // A counter without usage in this period was used in the previous one.
                let time_s = match &period {
                    Some(period) if used == 0 => period.start.saturating_sub(1).as_secs(),
                    _ => now.as_secs(),
                };
                self.names
                    .update(Id::of(lookup.id, text), Some(text), |known| {
                        // A name stands for usage from its time until `last_s`.
                        let is_named =
                            known.is_some_and(|known| lookup.former(known).last_s >= time_s);
                        (!is_named).then(|| lookup.stamp(time_s, false))
                    });
            }
        }
        Some(())
    }
}

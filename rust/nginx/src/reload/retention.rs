//! Keeps the counts of the rules that reloads remove. spec: ret-1
//!
//! An operator may remove a rule by mistake and restore it soon afterwards, and its clients must
//! not get a fresh quota that way. The rules removed from a zone move to a hidden zone of the same
//! name, so they take no space from configured rules. The hidden zone is replicated like any other,
//! and has no entry in the status. [`Retained`] decides for how long each rule is kept.

use std::collections::{BTreeMap, BTreeSet};

use gabion::specs::{Retained, TableSpecs, counter_name};
use gabion_rule::{KeyHasher, Monotonic};

use crate::config::catalog::{Catalog, ZonePlan, memory_name};
use crate::limits::{ZONE_BYTES_MIN, ZONES_MAX};

/// The bytes added to a hidden zone for each rule. They cover the rule's statistics and its
/// smallest share of a table.
const RULE_BYTES: u64 = 512;

/// The rules removed from one zone.
#[derive(Clone, Default)]
struct Removed {
    specs: TableSpecs,
    /// Until when each of them is kept.
    retained: Retained,
    /// The size of the largest zone that held them.
    zone_bytes: u64,
}

/// The removed rules of a configuration, by the name of their zone.
#[derive(Default)]
pub(crate) struct Retention(BTreeMap<String, Removed>);

impl Retention {
    /// Appends hidden zones to the new `catalog` for the rules that `old` has and `catalog` lacks,
    /// and returns the new configuration's retention. `self` is that of `old`.
    pub(crate) fn carry_over(
        &self,
        old: &Catalog,
        catalog: &mut Catalog,
        hasher: Option<&KeyHasher>,
        now: Monotonic,
    ) -> Retention {
        // `placed` has the counters that some zone holds already, so that no rule is kept twice.
        let configured = catalog.zones.iter().flat_map(|zone| &zone.subs);
        let mut placed: BTreeSet<u64> = configured.map(counter_name).collect();
        let subs = old
            .zones
            .iter()
            .flat_map(|z| z.subs.iter().zip(&z.control_ids));
        let control_ids = BTreeMap::from_iter(subs.map(|(sub, names)| (counter_name(sub), *names)));
        let sizes = BTreeMap::from_iter(old.zones.iter().map(|z| (&z.memory_name, z.bytes)));
        // The driver numbers the rules of all zones with 16 bits.
        let mut rules_left = usize::from(u16::MAX) - catalog.rules.len();
        let mut next = Retention::default();
        for (name, before) in self.candidates(old) {
            let mut specs = TableSpecs::default();
            // Fills `specs` with the candidates that have not expired and have no zone yet, as far
            // as the caps on rules and zones allow.
            let retained = before.retained.carry_over(
                &before.specs,
                &mut specs,
                now,
                |counter| !placed.contains(&counter),
                |rules| rules.len() <= rules_left && next.0.len() < ZONES_MAX,
            );
            if specs.table.is_empty() {
                continue;
            }
            rules_left -= specs.table.len();
            placed.extend(specs.table.iter().map(counter_name));
            // The name is a hash of the layout. nginx reuses memory of the same name and size.
            let memory_name = memory_name(&name, &specs.table, &[], hasher);
            // With this margin, the rules fit whichever zones they came from.
            let margin =
                before.zone_bytes / 16 + ZONE_BYTES_MIN + RULE_BYTES * specs.table.len() as u64;
            catalog.zones.push(ZonePlan {
                name: name.clone(),
                // Memory that holds exactly these rules is kept as it is.
                bytes: sizes
                    .get(&memory_name)
                    .copied()
                    .unwrap_or(before.zone_bytes + margin),
                rules: Vec::new(),
                subs: specs.table.clone(),
                pump: specs.pump.clone(),
                limiters: specs.limiters.clone(),
                control_ids: specs
                    .table
                    .iter()
                    .map(|sub| control_ids[&counter_name(sub)])
                    .collect(),
                memory_name,
            });
            next.0.insert(
                name,
                Removed {
                    specs,
                    retained,
                    ..before
                },
            );
        }
        next
    }

    /// All rules of `old` by zone: the configured ones, then those that it retains.
    fn candidates(&self, old: &Catalog) -> BTreeMap<String, Removed> {
        let mut all = self.0.clone();
        // Hidden zones have no `rules`, and are already in `self`. The configured rules go first,
        // since the end of the list is dropped if not all fit.
        for zone in old.zones.iter().filter(|zone| !zone.rules.is_empty()) {
            let Removed {
                specs, zone_bytes, ..
            } = all.entry(zone.name.clone()).or_default();
            specs.table.splice(..0, zone.subs.iter().cloned());
            specs.pump.splice(..0, zone.pump.iter().cloned());
            specs.limiters.splice(..0, zone.limiters.iter().copied());
            specs.names.splice(..0, zone.names(old));
            *zone_bytes = zone.bytes.max(*zone_bytes);
        }
        all
    }

    /// Descriptions of a zone's rules, whether it is hidden or not.
    pub(crate) fn names(&self, zone: &ZonePlan, catalog: &Catalog) -> Vec<String> {
        match self.0.get(&zone.name) {
            Some(removed) if zone.is_hidden() => removed.specs.names.clone(),
            _ => zone.names(catalog),
        }
    }
}

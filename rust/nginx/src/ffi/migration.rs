//! Copies the counts of the zones that a reload replaces. spec: slt-14
//!
//! A zone gets new memory if its size or the layout of its rules changes. The master copies the
//! counts only once nginx can no longer refuse the configuration. An earlier copy would lack the
//! hits that come while nginx retries a busy port, and would have to be undone if the reload
//! failed.
//!
//! Old workers keep serving during the copy. The master then [pauses](crate::reload::pause) them,
//! copies again the rows that they have changed meanwhile, and *retires* the old zone. From then
//! on, they [relay](crate::reload::relay) every hit to the new workers.

use std::collections::{BTreeMap, BTreeSet};

use gabion::specs::counter_name;
use gabion_driver::monotonic_now;
use gabion_pipeline::stats::RuleCounts;
use gabion_rule::ClusterTime;
use gabion_table::{Fingerprints, RawMem, SubSpec, Table, carry, carry_changes};

use super::conf::{Ready, SharedZone};
use super::log;
use super::shm::same_keys;
use crate::config::catalog::ZonePlan;
use crate::memory::commands;
use crate::memory::zone::Zone;
use crate::reload::pause::with_workers_paused;

/// Fills the new zones of the configuration that becomes active, and retires those that it drops.
pub(super) fn migrate(old: Option<&Ready>, new: Option<&Ready>) {
    let replaced = old.map_or_else(Vec::new, |old| replaced_zones(old, new));
    let source = old.filter(|old| new.is_some_and(|new| same_keys(old, new)));
    let mut copies = new.map_or_else(Vec::new, |new| fill_zones(source, new));
    if !replaced.is_empty() {
        with_workers_paused(|| {
            for copy in &mut copies {
                copy.complete();
            }
            for zone in &replaced {
                zone.retire();
            }
        });
    }
    for copy in &copies {
        copy.report();
    }
}

/// The zones of `old` whose memory `new` does not reuse.
fn replaced_zones<'c>(old: &'c Ready, new: Option<&Ready>) -> Vec<&'c SharedZone> {
    let mut replaced = Vec::new();
    for (plan, zone) in old.planned_zones() {
        let mut plans = new.iter().flat_map(|new| &new.catalog.zones);
        if !plans.any(|new| new.memory_name == plan.memory_name && new.bytes == plan.bytes) {
            replaced.push(&**zone);
        }
    }
    replaced
}

/// Copies into each new zone. `old` is `None` at a start, and if the secret that hashes keys has
/// changed, since no request would find the old rows then.
fn fill_zones<'c>(old: Option<&'c Ready>, new: &'c Ready) -> Vec<ZoneCopy<'c>> {
    let mut inherited = None;
    let mut copies = Vec::new();
    for (index, table) in new.empty_tables.take() {
        let Some(zone) = new.zones[index].get() else {
            continue;
        };
        if let Some(old) = old {
            let plan = &new.catalog.zones[index];
            let inherited = inherited.get_or_insert_with(|| Inherited::of(old));
            let mut copy = ZoneCopy {
                zone,
                plan,
                table,
                sources: Vec::new(),
                rows: 0,
                lost: 0,
            };
            for at in inherited.sources(plan) {
                if let Some(source) = old.zones[at].get() {
                    copy.add(source, &old.catalog.zones[at]);
                }
            }
            copies.push(copy);
            inherited.write(zone, plan);
        }
        // `pace: strict` must know since when the counts are complete. This comes after the copy,
        // because it does nothing to a table that has inherited such a time.
        zone.table.mark_started(cluster_now(zone));
    }
    copies
}

fn cluster_now(zone: &SharedZone) -> ClusterTime {
    zone.cluster_time(monotonic_now())
}

/// A new zone that is being filled.
struct ZoneCopy<'c> {
    zone: &'c SharedZone,
    plan: &'c ZonePlan,
    /// The zone's table, in a form that can be borrowed mutably.
    table: Table<RawMem>,
    sources: Vec<Source<'c>>,
    /// The keys that were copied.
    rows: u64,
    /// The keys that found no room.
    lost: u64,
}

/// An old zone that has rules of a new one.
struct Source<'c> {
    zone: &'c SharedZone,
    plan: &'c ZonePlan,
    /// Its rows just before they were copied.
    before: Fingerprints,
}

impl<'c> ZoneCopy<'c> {
    /// Copies the rows of an old zone, which workers still charge.
    fn add(&mut self, zone: &'c SharedZone, plan: &'c ZonePlan) {
        let before = Fingerprints::of(&zone.table);
        let carried = carry(
            &zone.table,
            &plan.subs,
            &mut self.table,
            &self.plan.subs,
            cluster_now(self.zone),
        );
        self.rows += carried.rows;
        self.lost += carried.left_rows;
        self.sources.push(Source { zone, plan, before });
    }

    /// Copies the rows that have changed since. The workers must be paused.
    fn complete(&mut self) {
        for source in &self.sources {
            let carried = carry_changes(
                &source.zone.table,
                &source.plan.subs,
                &mut self.table,
                &self.plan.subs,
                &source.before,
                cluster_now(self.zone),
            );
            self.lost += carried.left_rows;
        }
    }

    fn report(&self) {
        // A key is lost if it found no room, or was evicted by a later one during the copy.
        report_migration(self.plan, self.rows, self.lost + self.table.evicted_rows());
    }
}

fn report_migration(plan: &ZonePlan, rows: u64, lost: u64) {
    let name = &plan.name;
    // A hidden zone keeps the counts of removed rules, in case a later reload restores them.
    if plan.is_hidden() {
        let text = format!("rules removed from zone \"{name}\" retain the counts of {rows} keys");
        log::say(log::NOTICE, &text, "rules_retained");
    } else {
        let text = format!(
            "zone \"{name}\" is new, since its size or rules changed; the counts of {rows} keys \
             were carried over"
        );
        log::say(log::NOTICE, &text, "zone_migrated");
    }
    if lost > 0 {
        let text = format!("the reload lost the counts of {lost} keys; enlarge zone \"{name}\"");
        log::say(log::ERROR, &text, "reload_lost_counts");
    }
}

/// An index of the previous configuration, so that a reload takes time linear in the rules.
struct Inherited {
    /// The indices of the old zones that hold a rule's counters, by each of its `counter_names`.
    zones: BTreeMap<u64, Vec<usize>>,
    /// Reset generations and flag settings.
    control: commands::Saved,
    /// When each rule last matched, and its statistics, by the names of its counters.
    last_matches: BTreeMap<u64, (u64, RuleCounts)>,
}

impl Inherited {
    fn of(old: &Ready) -> Inherited {
        let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut last_matches = BTreeMap::new();
        for (zone, plan) in old.catalog.zones.iter().enumerate() {
            for (rule, sub) in plan.subs.iter().enumerate() {
                let mapped = old.zones[zone].get();
                let last = mapped
                    .and_then(|zone| Some((zone.last_match_s(rule)?, zone.rule_counts(rule))));
                for name in counter_names(sub) {
                    zones.entry(name).or_default().push(zone);
                    last_matches.extend(last.map(|last| (name, last)));
                }
            }
        }
        let mapped = old
            .planned_zones()
            .map(|(plan, zone)| (&**zone, &*plan.control_ids));
        let control = commands::Saved::read(&mapped.collect::<Vec<_>>());
        Inherited {
            zones,
            control,
            last_matches,
        }
    }

    /// Gives a new zone what its rules had besides counts.
    fn write(&self, zone: &Zone<RawMem>, plan: &ZonePlan) {
        self.control.write(zone, &plan.control_ids);
        for (rule, sub) in plan.subs.iter().enumerate() {
            let last = counter_names(sub).find_map(|name| self.last_matches.get(&name));
            let Some((last_s, counts)) = last else {
                continue;
            };
            // Workers have separate copies of the statistics, and the time goes into the first.
            zone.note_match(0, rule, *last_s);
            // The new zone's statistics start at 0, so the totals of requests with and without the
            // rule's key are saved in memory that outlasts reloads.
            if let Some(events) = crate::memory::events::get() {
                events.history().carry_over(counter_name(sub), counts);
            }
        }
    }

    /// The old zones to carry counts from. A zone of new rules takes any one, since a table also
    /// passes on how long this member has been counting.
    fn sources(&self, plan: &ZonePlan) -> BTreeSet<usize> {
        let of_rules = plan
            .subs
            .iter()
            .flat_map(counter_names)
            .filter_map(|name| self.zones.get(&name));
        let mut sources: BTreeSet<usize> = of_rules.flatten().copied().collect();
        if sources.is_empty() {
            sources.extend(self.zones.values().flatten().next());
        }
        sources
    }
}

/// The names under which a rule's counters are looked for: for a token bucket first its *lineage*,
/// which survives a new rate or burst, and then the rule's identity.
fn counter_names(sub: &SubSpec) -> impl Iterator<Item = u64> + use<> {
    sub.plan.lineage().into_iter().chain([sub.identity.short()])
}

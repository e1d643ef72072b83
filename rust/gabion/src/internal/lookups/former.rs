//! Notices the keys that leave a lookup, and keeps them on disk beside its entries. spec: use-7

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::Arc;

use base64::prelude::{Engine as _, BASE64_STANDARD};
use gabion_admit::internal::period::{Periods, DAY_NS};
use gabion_rule::attributes::Attribute;
use gabion_rule::internal::lists::{
    entries_of, followed, former_of, list_of, Dating, Departure, Departures, Followed, Former,
    Snapshot, ARRIVALS_MAX,
};
use gabion_rule::{Rule, RuleIdx, RuleTable};
use gabion_table::SubSpec;
use serde::{Deserialize, Serialize};

use super::copy::{name_in_policy, name_of, Store};
use super::directory::{Directory, Lock, Watched};
use super::inheritance::earlier_namesakes;
use super::reader::Reader;
use super::{returns, unix_ms};
use crate::internal::history::{rule_id, SECOND_NS};

const HOUR_NS: u64 = DAY_NS / 24;
/// A process keeps a key this much longer than it is needed, so that all that share a lookup have
/// those that are.
const SLACK_S: u64 = 3_600;
/// Members notice one thing at slightly different times, and one report of it is enough.
const SAME_TIME_S: u64 = 5;

/// A key in Base64, its value likewise, when it left, and the [`tag_of`] its dating.
#[derive(Deserialize, Serialize)]
struct Line(String, String, u64, #[serde(default)] Option<u8>);

/// Marks any but the usual dating. No key in a register has such a length.
pub(super) fn tag_of(dating: Dating) -> Option<u8> {
    match dating {
        Dating::Seen => None,
        Dating::Returned => Some(253),
        Dating::UnlessEntrySeen => Some(254),
        Dating::UnlessKeySeen => Some(255),
    }
}

pub(super) fn dating_of(tag: Option<u8>) -> Dating {
    let mut tagged = [
        Dating::Returned,
        Dating::UnlessEntrySeen,
        Dating::UnlessKeySeen,
    ]
    .into_iter();
    tagged
        .find(|own| tag_of(*own) == tag)
        .unwrap_or(Dating::Seen)
}

/// A lookup under whose keys some rule counts what may be billed.
#[derive(Clone)]
pub(crate) struct Tracked {
    pub(crate) name: String,
    /// The attribute whose values are its keys.
    pub(crate) from: String,
    pub(crate) former: Arc<Former>,
    /// For how long an export can need a key that has left.
    pub(crate) kept_s: u64,
    /// The periods that an export of it can be about.
    periods: Vec<Periods>,
    /// The [`rule_id`] of each of those rules.
    pub(super) rules: Vec<u64>,
    /// Whether one counts by its values alone, as by the organisations of API keys.
    is_billed_by_value: bool,
    /// Whether one has periods, and counts by its values together with something else.
    is_part_of_key: bool,
}

fn periods_of(rule: &Rule) -> Option<Periods> {
    Periods::of(&SubSpec::of(rule).plan)
}

fn has_periods(rule: &Rule) -> bool {
    periods_of(rule).is_some()
}

/// Whether a rule's key depends on an attribute.
pub(crate) fn counts_by(rules: &RuleTable, rule: &Rule, name: &str) -> bool {
    let mut parts = rule.descriptors.iter();
    parts.any(|part| rules.scope(rule).follows(&part.key, name.as_bytes()))
}

fn is_billed_by(rules: &RuleTable, rule: &Rule, from: &str) -> bool {
    let mut keys = rule.descriptors.iter().map(|descriptor| &descriptor.key);
    !rule.descriptors.is_empty()
        && !rule.is_concurrency()
        && (has_periods(rule) || rule.tiers.is_some() || rule.algorithm.period_ns() >= HOUR_NS)
        && keys.all(|key| rules.scope(rule).follows(key, from.as_bytes()))
}

/// Whether a rule is billed by the keys of a lookup from whose values `name` follows.
fn is_billed_above(rules: &RuleTable, rule: &Rule, name: &str) -> bool {
    let scope = rules.scope(rule);
    scope
        .iter()
        .filter(|own| {
            former_of(own).is_some() && scope.follows(name.as_bytes(), own.name.as_bytes())
        })
        .flat_map(|own| own.derivation.inputs())
        .any(|from| is_billed_by(rules, rule, from))
}

impl Tracked {
    pub(super) fn all(rules: &RuleTable) -> impl Iterator<Item = Tracked> + '_ {
        let attributes = rules.attributes().attributes().iter();
        attributes.filter_map(|attribute| Tracked::of(rules, attribute))
    }

    pub(crate) fn of(rules: &RuleTable, attribute: &Attribute) -> Option<Tracked> {
        let former = former_of(attribute)?;
        if list_of(attribute).is_some_and(|list| list.has_networks) {
            return None;
        }
        let from = attribute.derivation.inputs().next()?;
        let mut billed = Vec::new();
        let mut period_s = None;
        let mut periods = Vec::new();
        let mut is_billed_by_value = false;
        let mut is_part_of_key = false;
        for (rule, index) in rules.rules().iter().zip(0..=RuleIdx::MAX) {
            if is_billed_by(rules, rule, from) {
                billed.push(rule_id(rules, index));
                if is_billed_by(rules, rule, &attribute.name) {
                    is_billed_by_value = true;
                } else if has_periods(rule) && counts_by(rules, rule, &attribute.name) {
                    is_part_of_key = true;
                }
            } else if counts_by(rules, rule, &attribute.name) && is_billed_above(rules, rule, from)
            {
                is_part_of_key = true;
            } else {
                continue;
            }
            period_s = period_s.max(Some(rule.algorithm.period_ns() / SECOND_NS));
            periods.extend(periods_of(rule));
        }
        let period_s = period_s?;
        periods.dedup();
        Some(Tracked {
            periods,
            rules: billed,
            is_billed_by_value,
            is_part_of_key,
            name: attribute.name.clone(),
            from: from.to_owned(),
            former: Arc::clone(former),
            // Two periods, which may be months of more than their mean length.
            kept_s: 2 * period_s + period_s / 8 + 60,
        })
    }

    /// The first second after `time_s` with which a period starts.
    pub(super) fn next_period_s(&self, time_s: u64) -> u64 {
        let time_ns = time_s.saturating_mul(SECOND_NS);
        let ends = self.periods.iter().map(|own| own.span_ns(own.at(time_ns)));
        ends.map(|span| span.end.div_ceil(SECOND_NS))
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Whether `time_s` is so much later than `known_s` that it can change an export.
    pub(super) fn is_later(&self, time_s: u64, known_s: u64) -> bool {
        time_s > known_s
            && (time_s - known_s > SAME_TIME_S || time_s >= self.next_period_s(known_s))
    }

    fn now_s(&self) -> u64 {
        self.cluster_s(unix_ms() / 1_000)
    }

    /// The cluster's time for one of the host. Relaxed: the offset publishes no other memory.
    pub(super) fn cluster_s(&self, unix_s: u64) -> u64 {
        let offset_s = self.former.clock_offset_s.load(Ordering::Relaxed);
        unix_s.saturating_add_signed(offset_s)
    }

    pub(crate) fn merge(&self, departures: &Departures) {
        let since_s = self.now_s().saturating_sub(self.kept_s + SLACK_S);
        self.former.merge(departures, since_s);
    }

    /// Records the entries that have left.
    pub(super) fn compare(&self, old: &Snapshot, new: &Snapshot) {
        if old.digest() == new.digest() || new.is_partial() {
            return;
        }
        let mut departures = self.difference(old, new, usize::MAX);
        if let Some(known) = self.former.known_to_copy.load_full() {
            departures = self.mark_unseen(departures, &known);
        }
        departures.extend(returns::between(old, new, &self.former.all(), self.now_s()));
        self.merge(&departures);
        self.former.add_compared(&[old.digest()]);
    }

    /// The dating of a departure that nobody saw.
    pub(super) fn assumed(&self) -> Dating {
        if self.is_billed_by_value || self.is_part_of_key {
            Dating::UnlessEntrySeen
        } else {
            Dating::UnlessKeySeen
        }
    }

    /// Lets other members tell when the entries of an old copy have left. spec: use-13
    fn mark_unseen(&self, departures: Departures, known_to_copy: &Departures) -> Departures {
        let mut marked = Departures::new();
        for (mut departure, left_s) in departures {
            departure.dating = self.assumed();
            // The copy has an entry that left once, so that time says nothing about this one.
            if departure.witness(u64::MAX, known_to_copy).is_some() {
                departure.dating = Dating::Seen;
            }
            marked.insert(departure, left_s);
        }
        marked
    }

    /// Records those that have come. spec: use-12
    pub(super) fn note_arrivals(&self, old: &Snapshot, new: &Snapshot) {
        if old.digest() != new.digest() && !old.is_partial() {
            self.former
                .add_arrivals(&self.difference(new, old, ARRIVALS_MAX));
        }
    }

    /// The keys that `new` lacks, and those that may have left a counter behind.
    fn difference(&self, old: &Snapshot, new: &Snapshot, most: usize) -> Departures {
        let left_s = self.now_s();
        let mut departures = Departures::new();
        let mut values = BTreeSet::new();
        if self.is_billed_by_value {
            values.extend(new.values());
        }
        for (key, _) in old.keys(0) {
            let value = old.get(key).unwrap_or_default();
            let has_left = match new.get(key) {
                None => true,
                Some(present) if self.is_part_of_key => present != value,
                Some(_) => self.is_billed_by_value && !values.contains(value),
            };
            if has_left {
                departures.insert(Departure::new(key, value), left_s);
            }
            if departures.len() == most {
                break;
            }
        }
        departures
    }
}

/// The [`rule_id`] of each rule that an export of some lookup lists.
pub(crate) fn billed_rules(rules: &RuleTable) -> BTreeSet<u64> {
    Tracked::all(rules).flat_map(|own| own.rules).collect()
}

/// Has a lookup date its departures by a cluster clock that shows `now_ns`.
pub(super) fn set_clock(former: &Former, now_ns: u64) {
    let offset_ms = (now_ns / 1_000_000).wrapping_sub(unix_ms()).cast_signed();
    let offset_s = (offset_ms + 500).div_euclid(1_000);
    former.clock_offset_s.store(offset_s, Ordering::Relaxed);
}

/// The same for all lookups of a policy.
pub(crate) fn set_clocks(rules: &RuleTable, now_ns: u64) {
    for former in rules.attributes().attributes().iter().filter_map(former_of) {
        set_clock(former, now_ns);
    }
}

/// The lookups of `before` with the same name, or else one of the same keys whose name has gone.
fn predecessors<'b>(
    attribute: &Attribute,
    rules: &RuleTable,
    before: &'b RuleTable,
) -> Vec<&'b Attribute> {
    let earlier = before.attributes().attributes();
    let present = rules.attributes().attributes();
    let namesakes = earlier_namesakes(attribute, rules, before);
    if !namesakes.is_empty() {
        return namesakes;
    }
    Vec::from_iter(earlier.iter().find(|old| {
        former_of(old).is_some()
            && old.derivation.inputs().eq(attribute.derivation.inputs())
            && present.iter().all(|own| own.name != old.name)
    }))
}

/// Gives each lookup the former keys of its predecessor. Entries that are written in the
/// policy change with it, so those that have gone are recorded here.
pub(super) fn inherit(rules: &RuleTable, before: &RuleTable) {
    for attribute in rules.attributes().attributes().iter() {
        let all = predecessors(attribute, rules, before);
        for old in &all {
            copy_former(old, attribute);
            // A list has the entries of one predecessor, and its follower compares only those.
            if list_of(attribute).is_none() || all.len() > 1 {
                record_departures(old, attribute, rules);
            }
        }
    }
}

fn copy_former(old: &Attribute, attribute: &Attribute) {
    let (Some(former), Some(old_former)) = (former_of(attribute), former_of(old)) else {
        return;
    };
    let offset_s = old_former.clock_offset_s.load(Ordering::Relaxed);
    former.clock_offset_s.store(offset_s, Ordering::Relaxed);
    former.merge(&old_former.all(), 0);
    former.add_compared(&old_former.compared());
}

fn record_departures(old: &Attribute, attribute: &Attribute, rules: &RuleTable) {
    let Some(tracked) = Tracked::of(rules, attribute) else {
        return;
    };
    if let (Some(old), Some(new)) = (entries_of(old), entries_of(attribute)) {
        tracked.compare(&old, &new);
    }
}

/// Each lookup whose entries are written in the policy, with a predecessor that had a source.
pub fn newly_written<'r>(
    rules: &'r RuleTable,
    before: &'r RuleTable,
) -> impl Iterator<Item = (&'r Attribute, Followed<'r>)> {
    let attributes = rules.attributes().attributes().iter();
    let written = attributes.filter(|own| former_of(own).is_some() && list_of(own).is_none());
    written.filter_map(|attribute| {
        let name = &predecessors(attribute, rules, before).pop()?.name;
        let old = followed(before.attributes().attributes()).find(|old| old.name == name)?;
        Some((attribute, old))
    })
}

/// Records the entries that the [`newly_written`] lookups have lost, in a worker whose parent has
/// not followed their sources.
pub fn compare_with_copies(rules: &RuleTable, before: &RuleTable) {
    for (attribute, old) in newly_written(rules, before) {
        let Some(tracked) = Tracked::of(rules, attribute) else {
            continue;
        };
        if let Some(mut file) = FormerFile::new(before, old) {
            file.load();
            tracked.merge(&file.tracked.former.all());
        }
        let (_, copy) = Store::new(old, Reader::new(before, old).fingerprint()).updates();
        if let (Some(copy), Some(new)) = (copy, entries_of(attribute)) {
            tracked.compare(&copy, &new);
        }
    }
}

/// The file through which processes share the former keys of one lookup. Each adds its own.
pub(super) struct FormerFile {
    pub(super) tracked: Tracked,
    directory: Directory,
    stem: String,
    file: Watched,
    /// What the file is known to hold, or what could not be written to it.
    settled: Arc<Departures>,
}

fn decode(Line(key, value, left_s, tag): Line) -> Option<(Departure, u64)> {
    let value = BASE64_STANDARD.decode(value).ok()?.into();
    let key = BASE64_STANDARD.decode(key).ok()?.into();
    let dating = dating_of(tag);
    Some((Departure { key, value, dating }, left_s))
}

impl FormerFile {
    pub(super) fn new(rules: &RuleTable, lookup: Followed<'_>) -> Option<FormerFile> {
        let directory = Directory::new(lookup.source.copy_dir.as_deref());
        Some(FormerFile::named(
            Tracked::of(rules, lookup.attribute)?,
            directory,
            name_of(lookup),
        ))
    }

    /// That of a lookup whose entries are written in the policy.
    pub(super) fn of_values(rules: &RuleTable, attribute: &Attribute) -> Option<FormerFile> {
        if list_of(attribute).is_some() {
            return None;
        }
        let tracked = Tracked::of(rules, attribute)?;
        Some(FormerFile::named(
            tracked,
            Directory::new(None),
            name_in_policy(attribute)?,
        ))
    }

    fn named(tracked: Tracked, directory: Directory, name: u64) -> FormerFile {
        let stem = format!("{name:016x}");
        FormerFile {
            tracked,
            file: directory.file(&stem, "former"),
            directory,
            stem,
            settled: Arc::default(),
        }
    }

    /// Takes what other processes have saved, and saves what they lack. A directory that cannot be
    /// written is reported when the entries are saved.
    pub(super) fn sync(&mut self) {
        self.load();
        if self.is_settled() {
            return;
        }
        let _held = match self.directory.lock(&self.stem) {
            Lock::Acquired(held) => held,
            Lock::Unavailable(_) => {
                self.settled = self.tracked.former.all();
                return;
            }
            Lock::Busy => return,
        };
        self.load();
        if !self.is_settled() {
            self.settled = self.tracked.former.all();
            if let Err(error) = self.save() {
                let (name, path) = (&self.tracked.name, self.file.path().display());
                tracing::error!(
                    event = "lookup_not_saved",
                    "lookup {name}: {path}: {error}; after a restart, an export may lack the keys \
                     that have left it"
                );
            }
        }
    }

    fn is_settled(&self) -> bool {
        let all = self.tracked.former.all();
        all.is_empty() || Arc::ptr_eq(&all, &self.settled)
    }

    fn load(&mut self) {
        if !self.file.has_changed() || self.directory.check_owner().is_err() {
            return;
        }
        let lines: Vec<Line> = self.file.record_if_new().unwrap_or_default();
        let saved: Departures = lines.into_iter().filter_map(decode).collect();
        self.tracked.merge(&saved);
        let all = self.tracked.former.all();
        let is_saved = all
            .iter()
            .all(|(own, left_s)| saved.get(own) >= Some(left_s));
        // Full sets can differ for good, and their processes must not overwrite each other in turn.
        let is_full = saved.len() >= gabion_rule::internal::lists::FORMER_KEYS_MAX;
        self.settled = if is_saved || is_full {
            all
        } else {
            Arc::default()
        };
    }

    fn save(&self) -> io::Result<()> {
        let lines = self.settled.iter().map(|(departure, left_s)| {
            let key = BASE64_STANDARD.encode(&departure.key);
            let value = BASE64_STANDARD.encode(&departure.value);
            Line(key, value, *left_s, tag_of(departure.dating))
        });
        self.file.save(&serde_json::to_vec(&Vec::from_iter(lines))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_times_differ_only_across_the_start_of_a_period() {
        let minutes = Periods::of_epochs(60 * SECOND_NS, 1);
        let tracked = Tracked {
            name: String::new(),
            from: String::new(),
            former: Arc::default(),
            kept_s: 0,
            periods: Vec::from_iter(minutes),
            rules: Vec::new(),
            is_billed_by_value: false,
            is_part_of_key: false,
        };
        for (time_s, known_s, is_later) in [
            (119, 114, false),
            (119, 113, true),
            (120, 119, true),
            (121, 120, false),
            (119, 120, false),
        ] {
            assert_eq!(tracked.is_later(time_s, known_s), is_later, "{time_s}");
        }
    }
}

//! The cluster's busiest, denied and banned keys across rules. Only the keys that are shown are
//! decrypted and read, so the cost hardly grows with an attack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::{Key, Rule};
use gabion_table::limits::OPEN_LIMIT;
use serde_json::{json, Value};

use crate::admin::keys::item;
use crate::admin::known::{Known, Listed};
use crate::admin::reader::Reader;
use crate::admin::target::reference;
use crate::admin::Admin;
use crate::instance::Limit;
use crate::internal::survey::{Question, Survey};

pub(in crate::admin) const BUSIEST_SHOWN: u8 = 20;
const DENIED_SHOWN: usize = 20;
/// The same for banned and exempt keys.
const BANNED_SHOWN: usize = 50;

/// Fewer samples say little about a key's hits.
const SAMPLES_MIN: u64 = 5;

/// Whether the limit in a sample or a denial is that of an unlimited tier.
fn is_unlimited(rule: &Rule, limit: u32) -> bool {
    rule.tiers.is_some() && rule.unit() == 1 && limit == OPEN_LIMIT
}

/// A key as the page shows it, with what a command needs to name it.
pub(super) fn row<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
    listed: &Listed,
) -> Value {
    let mut row = item(admin, limit, known, listed.now_ms);
    // A command takes a name for a limiter's before it takes it for a rule's.
    let is_limiter = |name: &str| admin.rules().rules().iter().any(|r| r.limiter == name);
    let limiter = limit.rule.filter(|_| is_limiter(&limit.name));
    row["limiter"] = limiter.map_or(&*limit.name, |rule| &rule.limiter).into();
    row["is_masked"] = known.hidden_text.is_some().into();
    row["hits"] = known.hits.into();
    let every = admin.samples().map_or(1, |samples| samples.every);
    row["has_few_samples"] = (every > 1 && known.hits < SAMPLES_MIN * u64::from(every)).into();
    row["dry_run"] = (row["dry_run"] == true || limit.is_dry_run()).into();
    if limit
        .rule
        .is_some_and(|rule| is_unlimited(rule, known.limit))
    {
        row["limit"] = Value::Null;
    }
    row["rule"] = (*limit.name).into();
    row["domain"] = limit.rule.map(|rule| &*rule.domain).into();
    row["entry"] = match limit.rule.is_some_and(|rule| rule.descriptors.is_empty()) {
        true => Value::Null,
        false => reference(admin, limit, known).into(),
    };
    row
}

/// The keys with the most hits at all members together, each with its rule's counter identity.
fn busiest<A: Admin>(admin: &A, limits: &[Limit<'_, A::Mem>], survey: &Survey) -> Vec<(u64, Key)> {
    let current = limits.iter().map(|l| (l.counters(), l.state.generation));
    let current = BTreeSet::from_iter(current);
    let question = Question {
        counters: Some(limits)
            .filter(|all| all.len() == 1)
            .map(|one| one[0].counters()),
        per_rule: BUSIEST_SHOWN,
        most: u8::MAX,
    };
    let sketches = admin.samples().and_then(|samples| samples.keys.as_ref());
    let mono_ns = gabion_driver::monotonic_ns();
    let own = sketches.map(|all| all.busiest(&question, &BTreeSet::new(), mono_ns));
    let own = own.into_iter().flatten();
    let own = own.map(|busy| {
        (
            busy.counters,
            busy.generation,
            busy.used.key,
            busy.used.hits,
        )
    });
    let others = survey.keys.iter();
    let others = others.map(|busy| (busy.counters, busy.generation, busy.key, busy.hits));
    let mut sums = BTreeMap::<_, u64>::new();
    for (counters, generation, key, hits) in own.chain(others) {
        if current.contains(&(counters, generation)) {
            let sum = sums.entry((counters, key)).or_default();
            *sum = sum.saturating_add(hits);
        }
    }
    first(sums.into_iter().collect(), BUSIEST_SHOWN.into())
}

/// The `count` items with the highest weights, highest first.
fn first<T, W: Ord + Copy>(mut weighed: Vec<(T, W)>, count: usize) -> Vec<T> {
    if weighed.len() > count {
        weighed.select_nth_unstable_by_key(count, |(_, weight)| Reverse(*weight));
        weighed.truncate(count);
    }
    weighed.sort_by_key(|(_, weight)| Reverse(*weight));
    weighed.into_iter().map(|(item, _)| item).collect()
}

pub(super) fn of<A: Admin>(
    admin: &A,
    limits: &[Limit<'_, A::Mem>],
    survey: &Survey,
    reader: Reader,
) -> Value {
    let mut listed = Listed::of(admin).with(survey).seen_by(reader);
    let mut denied = BTreeMap::<_, u64>::new();
    let mut banned = BTreeMap::new();
    for limit in limits {
        let may_ban = limit.may_ban(admin.rules());
        for entry in listed.entries(limit.scope()) {
            let name = (limit.counters(), entry.own.key);
            if let denials @ 1.. = entry.denials(listed.now_ms) {
                *denied.entry(name).or_default() += denials;
            }
            if let Some(left_ms) = entry.banned_for_ms(listed.now_ms).filter(|_| may_ban) {
                banned.insert(name, (false, left_ms));
            }
        }
        // What was given by hand comes first.
        for manual in listed.manual(limit.scope()) {
            let name = (limit.counters(), manual.key);
            banned.insert(name, (true, manual.term.until_ms()));
        }
    }
    let mut lists = json!({"denied_total": denied.len(), "banned_total": banned.len()});
    let chosen = [
        ("busiest", busiest(admin, limits, survey)),
        ("denied", first(denied.into_iter().collect(), DENIED_SHOWN)),
        ("banned", first(banned.into_iter().collect(), BANNED_SHOWN)),
    ];
    let all = || chosen.iter().flat_map(|(_, keys)| keys);
    let rules = BTreeSet::from_iter(all().map(|(counters, _)| *counters));
    let keys = BTreeSet::from_iter(all().map(|(_, key)| *key));
    listed.retain(&keys);
    let mut rows = BTreeMap::new();
    for limit in limits.iter().filter(|l| rules.contains(&l.counters())) {
        let known = listed.keys(admin, limit).into_iter();
        for known in known.filter(|known| keys.contains(&known.key)) {
            let name = (limit.counters(), known.key);
            (rows.entry(name)).or_insert_with(|| row(admin, limit, &known, &listed));
        }
    }
    for (list, names) in &chosen {
        lists[*list] = names
            .iter()
            .filter_map(|name| rows.get(name))
            .cloned()
            .collect();
    }
    lists
}

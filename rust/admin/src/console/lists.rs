//! Builds the console's three lists: the cluster's busiest, denied and banned keys across rules.
//!
//! Keys are ranked by their hashes. Only the keys that are shown are decrypted and read, so the
//! cost hardly grows with an attack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use gabion_observe::key_id;
use gabion_rule::Key;
use serde::Serialize;
use serde_json::{Value, json};

use super::label::Label;
use crate::keys::effect::{counts_while_exempt, why_ban_is_idle};
use crate::keys::item;
use crate::keys::known::{Known, Listed};
use crate::keys::quota::Quota;
use crate::reader::Reader;
use crate::reply::{ListedKey, merged};

use crate::instance::Limit;
use crate::keys::target::{command_name, reference};
use crate::service::Admin;
use crate::survey::{Question, Survey};

pub(crate) const BUSIEST_SHOWN: u8 = 20;
const DENIED_SHOWN: usize = 20;
/// The most keys in the third list, which has both banned and exempt keys.
const BANNED_SHOWN: usize = 50;

/// Fewer samples say little about a key's hits.
const SAMPLES_MIN: u64 = 5;

/// A key as the page shows it: its item in `/keys`, and what the page needs to offer commands.
#[derive(Serialize)]
pub(super) struct Row {
    /// `json` merges its fields with the others.
    #[serde(skip)]
    pub(super) item: ListedKey,
    /// Replaces the item's limit. `None` for an unlimited key.
    pub(super) limit: Option<u64>,
    rule: String,
    domain: Option<String>,
    /// The `limiter` and `entry` parameters by which a command names the key.
    limiter: String,
    entry: Option<String>,
    /// Whether the reader sees a substitute for the key's text.
    is_masked: bool,
    /// Names the key in the address of its page.
    id: String,
    #[serde(flatten)]
    label: Label,
    /// Whether its hits are estimated from fewer than `SAMPLES_MIN` samples. Each sample counts as
    /// one sampling interval of hits.
    has_few_samples: bool,
    /// Why a ban of the key would stop no request.
    pub(super) why_no_ban: Option<String>,
    /// Whether the rule charges a request after its response.
    is_charged_late: bool,
    /// Whether the rule goes on counting an exempt key, and can deny it for those hits afterwards.
    counts_while_exempt: bool,
    /// Whether the key can be given grants and corrections.
    has_periods: bool,
}

impl Row {
    /// The row of the key `known` under the rule `limit`.
    pub(super) fn of(
        admin: &dyn Admin,
        limit: &Limit<'_>,
        known: &Known,
        listed: &Listed,
        reader: Reader,
    ) -> Self {
        let mut item = item(admin, limit, known, listed.now_ms);
        item.hits = known.hits;
        item.dry_run |= limit.is_dry_run();
        let every = admin.samples().map_or(1, |samples| samples.every);
        Row {
            limit: (item.limit != Quota::UNLIMITED.most).then_some(item.limit),
            item,
            rule: limit.name.to_string(),
            domain: limit.rule.map(|rule| rule.domain.clone()),
            limiter: command_name(admin.rules(), limit).to_owned(),
            entry: match limit.rule {
                // A rule without descriptors has a single counter, so a command needs no entry.
                Some(rule) if rule.descriptors.is_empty() => None,
                _ => Some(reference(admin, limit, known)),
            },
            is_masked: known.hidden_text.is_some(),
            id: key_id::id(known.key),
            label: Label::of(admin, limit, known, reader),
            has_few_samples: every > 1 && known.hits < SAMPLES_MIN * u64::from(every),
            // With no entries, only the rule is judged, and not this key's values.
            why_no_ban: why_ban_is_idle(admin, limit, &Vec::new()),
            is_charged_late: limit.rule.is_some_and(|rule| rule.charge.is_some()),
            counts_while_exempt: limit.rule.is_some_and(counts_while_exempt),
            has_periods: limit.rule.is_some() && limit.has_periods(),
        }
    }

    pub(super) fn json(&self) -> Value {
        merged(self, json!(self.item))
    }
}

/// A key, with the hash that identifies its rule's counters on all members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RuleKey {
    counters: u64,
    key: Key,
}

/// The keys with the most hits at all members together.
fn busiest(admin: &dyn Admin, limits: &[Limit<'_>], survey: &Survey) -> Vec<RuleKey> {
    // A reset raises a rule's *generation*. Samples of another generation are about counters that
    // are not in use here, so they are left out, like those of rules that are not in `limits`.
    let current: BTreeSet<_> = limits
        .iter()
        .map(|limit| (limit.counters(), limit.state.generation))
        .collect();
    let mut sums = BTreeMap::<RuleKey, u64>::new();
    let mut add = |counters, generation, key, hits| {
        if current.contains(&(counters, generation)) {
            let sum = sums.entry(RuleKey { counters, key }).or_default();
            *sum = sum.saturating_add(hits);
        }
    };
    // This member's samples are read with the same kind of question that the peers have answered.
    if let Some(sketches) = admin.samples().and_then(|samples| samples.keys.as_ref()) {
        let question = Question {
            counters: match limits {
                [only] => Some(only.counters()),
                _ => None,
            },
            per_rule: BUSIEST_SHOWN,
            most: u8::MAX,
        };
        for busy in sketches.busiest(&question, &BTreeSet::new(), gabion_driver::monotonic_now()) {
            add(
                busy.counters,
                busy.generation,
                busy.used.key,
                busy.used.hits,
            );
        }
    }
    for busy in &survey.keys {
        add(busy.counters, busy.generation, busy.key, busy.hits);
    }
    first(sums.into_iter().collect(), BUSIEST_SHOWN.into())
}

/// The rank of a banned or exempt key. An operator's bans and exemptions come before the bans that
/// a rule has imposed, because a later variant compares as greater. Within each kind, the entry
/// that ends last comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BanRank {
    ByRule { left_ms: u64 },
    ByHand { until_ms: u64 },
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

/// The three lists, with the total numbers of denied and of banned or exempt keys.
///
/// Keys are ranked by hash first. `listed` then forgets all keys but the chosen, so that only their
/// texts are decrypted. A rule's *scope* identifies its counters since their last reset. Records
/// outlast reloads, so a recorded ban counts only if the rule may still ban.
pub(super) fn of(
    admin: &dyn Admin,
    limits: &[Limit<'_>],
    survey: &Survey,
    reader: Reader,
) -> Value {
    let mut listed = Listed::of(admin).with(survey).seen_by(reader);
    let mut denied = BTreeMap::<_, u64>::new();
    let mut banned = BTreeMap::new();
    for limit in limits {
        let may_ban = limit.may_ban(admin.rules());
        let counters = limit.counters();
        for entry in listed.entries(limit.scope()) {
            let name = RuleKey {
                counters,
                key: entry.own.key,
            };
            let denials = entry.denials(listed.now_ms);
            if denials > 0 {
                *denied.entry(name).or_default() += denials;
            }
            match entry.banned_for_ms(listed.now_ms) {
                Some(left_ms) if may_ban => {
                    banned.insert(name, BanRank::ByRule { left_ms });
                }
                _ => {}
            }
        }
        for manual in listed.manual(limit.scope()) {
            let name = RuleKey {
                counters,
                key: limit.running_key(admin, manual.key, &[]),
            };
            let until_ms = manual.term.until_ms();
            banned.insert(name, BanRank::ByHand { until_ms });
        }
    }
    let mut lists = json!({"denied_total": denied.len(), "banned_total": banned.len()});
    let chosen = [
        ("busiest", busiest(admin, limits, survey)),
        ("denied", first(denied.into_iter().collect(), DENIED_SHOWN)),
        ("banned", first(banned.into_iter().collect(), BANNED_SHOWN)),
    ];
    let all = chosen.iter().flat_map(|(_, names)| names);
    let rules = BTreeSet::from_iter(all.clone().map(|name| name.counters));
    let keys = BTreeSet::from_iter(all.map(|name| name.key));
    listed.retain(&keys);
    let mut rows = BTreeMap::new();
    for limit in limits.iter().filter(|l| rules.contains(&l.counters())) {
        let known = listed.keys(admin, limit).into_iter();
        for known in known.filter(|known| keys.contains(&known.key)) {
            let name = RuleKey {
                counters: limit.counters(),
                key: known.key,
            };
            rows.entry(name)
                .or_insert_with(|| Row::of(admin, limit, &known, &listed, reader).json());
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

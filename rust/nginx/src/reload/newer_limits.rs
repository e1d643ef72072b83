//! Tells the workers that a reload has replaced what has become of their rules with a queue.
//! spec: que-8
//!
//! A request can wait in an old worker's queue for a long time, and must not be held to a limit
//! that the operator has since changed. Old workers cannot load the new configuration, so the
//! master writes an [`Enforced`] as JSON to an anonymous file, which all workers inherit. An old
//! worker reads it once, and [`Newer::present`] compares it with the worker's own:
//!
//! - A rule with the same counters gives the waiter its new limit and queue.
//! - If a rule of the same name, or a new one that queues the same keys, has other counters, the
//!   waiter keeps the old rule. If that successor has `mode: deny`, the waiter is denied.
//! - A rule that is gone or no longer enforced releases the waiter.
//! - A waiter of `gabion_limit_conn` (a cap) follows the location with the same name, in the
//!   server with the same name. Without a match it keeps its number.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::OnceLock;

use gabion_pipeline::lifecycle::Present;
use gabion_rule::own_limits::{self, OwnLimit};
use gabion_rule::queue::Queue;
use gabion_rule::{Mode, Rule, RuleIdx, RuleTable, flag_name};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

/// The anonymous file. The master opens it, and workers inherit it.
static FILE: OnceLock<File> = OnceLock::new();

/// Identifies a server or a location (a *level*) across reloads. The default is the top level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LevelId {
    /// A hash of its name and of the names of the enclosing levels.
    name: u64,
    /// How many earlier levels have the same name.
    ordinal: usize,
}

impl LevelId {
    /// The id of the next level with this name inside this one. `counts` has the number of levels
    /// so far with each hash. `flag_name` serves here only as a hash function.
    pub(crate) fn child(self, name: &[u8], counts: &mut BTreeMap<u64, usize>) -> LevelId {
        let name = flag_name(&format!("{} {}", self.name, name.escape_ascii()));
        let count = counts.entry(name).or_default();
        let ordinal = *count;
        *count += 1;
        LevelId { name, ordinal }
    }
}

/// The stored form of a [`Queue`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredQueue(#[serde(with = "QueueFields")] pub(crate) Queue);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Queue")]
struct QueueFields {
    size: u32,
    timeout_ns: u64,
    #[serde(default)]
    is_implied: bool,
}

/// The stored form of an [`OwnLimit`].
#[derive(Serialize, Deserialize)]
struct StoredLimit(#[serde(with = "LimitFields")] OwnLimit);

#[derive(Serialize, Deserialize)]
#[serde(remote = "OwnLimit")]
enum LimitFields {
    /// Every request is denied.
    Zero,
    /// No request is denied.
    Unlimited,
    /// A window's limit or a number of requests in flight, in the rule's units and in hits.
    Window { units: u32, hits: u64 },
    /// A token bucket's burst in hits, and the parts that one hit takes.
    Bucket { burst: u32, scale: u32 },
}

/// A `gabion_limit_conn` of one level.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LevelCap {
    /// The most connections for one key.
    pub(crate) number: u16,
    pub(crate) queue: Option<StoredQueue>,
}

/// What the levels of a configuration enforce. Rules are known by the names of their counters.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Enforced {
    rules: BTreeMap<u64, EnforcedRule>,
    /// For each level's name, the levels with that name in order, each with its caps by the counter
    /// name of their rule.
    caps: BTreeMap<u64, Vec<BTreeMap<u64, LevelCap>>>,
}

/// A rule that some level applies.
#[derive(Serialize, Deserialize)]
struct EnforcedRule {
    /// See [`name_of`].
    name: u64,
    /// See [`keys_of`].
    keys: u64,
    /// Whether it has `mode: enforce`.
    is_enforced: bool,
    /// Whether it has `mode: deny`.
    denies_all: bool,
    queue: Option<StoredQueue>,
    /// The limit of a request that has no tier and no individual limit.
    limit: StoredLimit,
    /// Each tier's value of the attribute, and its limit.
    tiers: Vec<(Vec<u8>, StoredLimit)>,
    /// The names of the attributes that select a tier, and that give an individual limit.
    tier_by: Option<Vec<u8>>,
    limit_from: Option<Vec<u8>>,
}

impl Enforced {
    /// Adds a rule that a level applies.
    pub(crate) fn add_rule(&mut self, table: &RuleTable, index: RuleIdx) {
        if let (Some(rule), Some(counter_name)) = (table.rule(index), table.counter_name(index)) {
            let describe = || EnforcedRule::of(rule, table.queue(index));
            self.rules.entry(counter_name).or_insert_with(describe);
        }
    }

    /// Adds a level's caps. Levels with one name come in order.
    pub(crate) fn add_level(&mut self, level: LevelId, caps: BTreeMap<u64, LevelCap>) {
        self.caps.entry(level.name).or_default().push(caps);
    }

    /// The cap of a zone's rule at each level with this name.
    fn caps_named(&self, name: u64, rule: u64) -> Vec<Option<LevelCap>> {
        let levels = self.caps.get(&name).into_iter().flatten();
        levels.map(|caps| caps.get(&rule).copied()).collect()
    }
}

impl EnforcedRule {
    fn of(rule: &Rule, queue: Option<Queue>) -> Self {
        let tiers = rule.tiers.iter().flat_map(|tiers| tiers.all());
        let tiers = tiers.map(|tier| {
            let limit = own_limits::of_tier(rule, &tier.value);
            (tier.value.to_vec(), StoredLimit(limit))
        });
        EnforcedRule {
            name: name_of(rule),
            keys: keys_of(rule),
            is_enforced: rule.mode == Mode::Enforce,
            denies_all: rule.mode == Mode::DenyAll,
            queue: queue.map(StoredQueue),
            limit: StoredLimit(own_limits::default_of(rule)),
            tiers: tiers.collect(),
            tier_by: tier_by(rule).map(<[u8]>::to_vec),
            limit_from: own_limits::limit_from(rule).map(<[u8]>::to_vec),
        }
    }

    /// The waiter's limit under this rule: from `limit_from`, or else from its tier, or else the
    /// default.
    fn limit_of(&self, waiter: &Waiter<'_>) -> OwnLimit {
        let rule = waiter.rule;
        let tier = waiter.read(self.tier_by.as_deref(), tier_by(rule));
        let written = waiter.read(self.limit_from.as_deref(), own_limits::limit_from(rule));
        let mut tiers = self.tiers.iter();
        let of_tier = tiers.find(|(value, _)| tier.as_ref() == Some(value));
        let of_tier = of_tier.map(|(_, limit)| limit.0);
        // If one attribute serves both, the name of a tier is not read as a limit.
        let individual = match written {
            Some(value) if of_tier.is_none() || tier.as_ref() != Some(&value) => {
                own_limits::of_value(rule, &value)
            }
            _ => None,
        };
        individual.or(of_tier).unwrap_or(self.limit.0)
    }
}

/// A hash of a rule's domain and name.
fn name_of(rule: &Rule) -> u64 {
    flag_name(&format!("{:?} {}", rule.domain, rule.name))
}

/// A hash of what a rule counts by.
fn keys_of(rule: &Rule) -> u64 {
    flag_name(&format!("{:?}", rule.descriptors))
}

fn tier_by(rule: &Rule) -> Option<&[u8]> {
    Some(rule.tiers.as_ref()?.by())
}

/// Makes the file, once. The master calls it before it forks any worker that can have waiters.
pub(crate) fn open() -> io::Result<()> {
    if FILE.get().is_none() {
        let file = memfd_create("gabion-rules", MemfdFlags::CLOEXEC)?;
        FILE.get_or_init(|| file.into());
    }
    Ok(())
}

/// Replaces the description. A worker that reads meanwhile finds incomplete JSON, which
/// `Newer::read` rejects.
pub(crate) fn publish(enforced: &Enforced) -> io::Result<()> {
    let file = FILE.get().ok_or(io::ErrorKind::NotFound)?;
    let json = serde_json::to_vec(enforced)?;
    file.set_len(0)?;
    file.write_all_at(&json, 0)
}

/// A queued request, with the rule that it waits under in its own worker's configuration.
pub(crate) struct Waiter<'w> {
    pub(crate) table: &'w RuleTable,
    pub(crate) rule: &'w Rule,
    /// Returns the request's value of the named attribute, which is empty if it has none.
    pub(crate) value: &'w dyn Fn(&[u8]) -> Vec<u8>,
}

impl Waiter<'_> {
    /// The waiter's value of the attribute `newer`, which the new rule reads where the old rule
    /// read `own`. If this worker does not know `newer`, the reload is assumed to have renamed
    /// `own`.
    fn read(&self, newer: Option<&[u8]>, own: Option<&[u8]>) -> Option<Vec<u8>> {
        let newer = newer?;
        // This worker knows the attributes that its policy derives, and those that it reads from
        // requests (the sources).
        let derived = self.table.attributes().attributes().iter();
        let derived = derived.map(|attribute| attribute.name.as_bytes());
        let mut known = derived.chain(self.table.sources().iter());
        let name = known.find(|name| *name == newer).or(own)?;
        Some((self.value)(name)).filter(|value| !value.is_empty())
    }
}

/// Where a waiter's limit comes from.
pub(crate) enum Source<'s> {
    /// The rule, one of its tiers, or its `limit_from`.
    Rule(Waiter<'s>),
    /// The `gabion_limit_conn` of this level.
    Cap(LevelId),
}

/// The newest configuration, as a worker of an earlier one sees it.
pub(crate) struct Newer {
    enforced: Enforced,
    /// The [`name_of`] hash of each rule in the worker's own configuration.
    own_names: BTreeSet<u64>,
}

impl Newer {
    /// Reads the description. `None` if it is incomplete.
    pub(crate) fn read(own: &RuleTable) -> Option<Newer> {
        let file = FILE.get()?;
        let mut json = vec![0; file.metadata().ok()?.len().try_into().ok()?];
        file.read_exact_at(&mut json, 0).ok()?;
        Some(Newer {
            enforced: serde_json::from_slice(&json).ok()?,
            own_names: own.rules().iter().map(name_of).collect(),
        })
    }

    /// What the new configuration says about a waiter's rule. `own` describes the worker's
    /// configuration. `None` if the waiter keeps its rule.
    ///
    /// `Present::Gone` releases the waiter, and `Present::Enforced` gives it a new limit and queue.
    /// The `heir` is the new rule with the same counters, or else the successor.
    pub(crate) fn present(
        &self,
        own: &Enforced,
        counter_name: u64,
        source: &Source<'_>,
    ) -> Option<Present> {
        let before = own.rules.get(&counter_name)?;
        let same = self.enforced.rules.get(&counter_name);
        let Some(heir) = same.or_else(|| self.successor_of(before)) else {
            return Some(Present::Gone);
        };
        if heir.denies_all {
            return Some(Present::Enforced {
                limit: Some(OwnLimit::Zero),
                queue: None,
            });
        }
        if !heir.is_enforced {
            return Some(Present::Gone);
        }
        match source {
            // This worker cannot find the successor's counters. Its waiters keep the old limit, so
            // that they do not all go at once.
            _ if same.is_none() => None,
            Source::Rule(waiter) => Some(Present::Enforced {
                limit: Some(heir.limit_of(waiter)),
                queue: heir.queue.map(|queue| queue.0),
            }),
            Source::Cap(level) => self.cap(own, counter_name, *level),
        }
    }

    /// The new rule that takes the place of `before`, whose counters are gone. It has the same
    /// name, or it has a new name and queues the same keys, as after a renaming.
    fn successor_of(&self, before: &EnforcedRule) -> Option<&EnforcedRule> {
        let mut rules = self.enforced.rules.values();
        let named = rules.clone().find(|rule| rule.name == before.name);
        named.or_else(|| {
            rules.find(|rule| {
                rule.queue.is_some()
                    && rule.keys == before.keys
                    && !self.own_names.contains(&rule.name)
            })
        })
    }

    /// The new cap of a level. Levels with equal names are paired in order, if they are as many as
    /// before and exactly one cap has changed. Otherwise they may have moved, and each keeps its
    /// cap.
    fn cap(&self, own: &Enforced, rule: u64, level: LevelId) -> Option<Present> {
        let before = own.caps_named(level.name, rule);
        let now = self.enforced.caps_named(level.name, rule);
        let changed = before.iter().zip(&now).filter(|(old, new)| old != new);
        if before.len() != now.len() || changed.count() != 1 {
            return None;
        }
        // The level still exists, but no longer applies this zone.
        let Some(cap) = now.get(level.ordinal)? else {
            return Some(Present::Gone);
        };
        Some(Present::Enforced {
            limit: Some(OwnLimit::Window {
                units: cap.number.into(),
                hits: cap.number.into(),
            }),
            queue: cap.queue.map(|queue| queue.0),
        })
    }
}

//! Tells the workers that a reload has replaced what has become of their rules with a queue. They
//! cannot load the new configuration, but their waiters must follow it. spec: que-8
//!
//! The master writes it into the totals that all workers share, under names that are derived from
//! each rule's counter name.

use std::collections::{BTreeMap, BTreeSet};

use gabion::pipeline::internal::lifecycle::Present;
use gabion::rule::internal::own_limits::{self, OwnLimit};
use gabion::rule::internal::queue::{self, Queue};
use gabion::rule::{flag_name, Mode, Rule, RuleIdx, RuleTable};
use gabion::table::denied::DeniedKeys;

/// The name of the total that counts activations.
const GENERATION: u64 = u64::from_be_bytes(*b"reloads!");
/// That of the generation whose workers have yet to load their lookups; 0 for none.
const STARTING: u64 = u64::from_be_bytes(*b"starting");
/// A queue's size is stored above this many bits of its timeout.
const TIMEOUT_BITS: u32 = 44;
/// In place of the number of a `gabion_limit_conn` that its level no longer enforces.
const NO_CAP: u64 = u64::MAX;

/// Identifies a server or a location across reloads. The default is the top level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LevelId {
    /// A hash of its name and of those around it.
    name: u64,
    /// The earlier levels with that name.
    ordinal: usize,
}

impl LevelId {
    /// The next level with this name inside this one. `counts` has those that came before.
    pub(crate) fn child(self, name: &[u8], counts: &mut BTreeMap<u64, usize>) -> LevelId {
        let name = flag_name(&format!("{} {}", self.name, name.escape_ascii()));
        let count = counts.entry(name).or_default();
        let ordinal = *count;
        *count += 1;
        LevelId { name, ordinal }
    }
}

/// A `gabion_limit_conn` of one level.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LevelCap {
    pub(crate) number: u16,
    pub(crate) queue: Option<Queue>,
}

/// What the levels of a configuration enforce.
#[derive(Default)]
pub(crate) struct Enforced {
    pub(crate) rules: BTreeSet<RuleIdx>,
    /// The caps of every level by their rule, under the level's name and in its order.
    caps: BTreeMap<u64, Vec<BTreeMap<RuleIdx, LevelCap>>>,
}

impl Enforced {
    /// Adds a level. Those with one name come in order.
    pub(crate) fn add_level(&mut self, level: LevelId, caps: BTreeMap<RuleIdx, LevelCap>) {
        self.rules.extend(caps.keys());
        self.caps.entry(level.name).or_default().push(caps);
    }

    /// The cap of a zone's rule at each level with this name.
    fn caps_named(&self, name: u64, rule: RuleIdx) -> Vec<Option<LevelCap>> {
        let levels = self.caps.get(&name).into_iter().flatten();
        levels.map(|caps| caps.get(&rule).copied()).collect()
    }
}

/// What a newer configuration makes of a rule.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Gone,
    Enforced,
    /// It has other counters now, which an old worker cannot find. Its waiters keep the old limit,
    /// so that they do not all go at once.
    Restarted,
    /// It denies everything.
    Closed,
}

impl Fate {
    const ALL: [Fate; 4] = [Fate::Gone, Fate::Enforced, Fate::Restarted, Fate::Closed];
}

/// One total of a rule.
#[derive(Clone, Copy)]
enum Total<'t> {
    /// Its [`Fate`].
    Fate,
    /// That of a level's cap, or at the top level the rule's.
    Queue(LevelId),
    Number(LevelId),
    /// The [`hash_of`] the attribute that it reads for each purpose; 0 for none.
    LimitFrom,
    TierBy,
    /// The two words of a tier's limit. The rule's own has the empty value.
    Kind(&'t [u8]),
    Amount(&'t [u8]),
}

/// The totals of one rule.
struct Totals<'k> {
    keys: &'k DeniedKeys,
    counter_name: u64,
}

impl Totals<'_> {
    fn name(&self, total: Total<'_>) -> u64 {
        let text = match total {
            Total::Fate => "enforced".to_owned(),
            Total::Queue(level) => format!("queue {level:?}"),
            Total::Number(level) => format!("number {level:?}"),
            Total::LimitFrom => "limit from".to_owned(),
            Total::TierBy => "tier by".to_owned(),
            Total::Kind(tier) => format!("kind {}", tier.escape_ascii()),
            Total::Amount(tier) => format!("amount {}", tier.escape_ascii()),
        };
        self.counter_name ^ flag_name(&text)
    }

    fn get(&self, total: Total<'_>) -> u64 {
        self.keys.total(self.name(total))
    }

    fn set(&self, total: Total<'_>, value: u64) {
        self.keys.set_total(self.name(total), value);
    }

    fn set_limit(&self, tier: &[u8], limit: OwnLimit) {
        let (kind, number, amount): (u64, _, _) = match limit {
            OwnLimit::Zero => (1, 0, 0),
            OwnLimit::Unlimited => (2, 0, 0),
            OwnLimit::Window { units, hits } => (3, units, hits),
            OwnLimit::Bucket { burst, scale } => (4, burst, scale.into()),
        };
        self.set(Total::Amount(tier), amount);
        self.set(Total::Kind(tier), kind << 32 | u64::from(number));
    }

    fn limit(&self, tier: &[u8]) -> Option<OwnLimit> {
        let kind = self.get(Total::Kind(tier));
        let number = u32::try_from(kind % (1 << 32)).ok()?;
        let amount = self.get(Total::Amount(tier));
        Some(match kind >> 32 {
            1 => OwnLimit::Zero,
            2 => OwnLimit::Unlimited,
            3 => OwnLimit::Window {
                units: number,
                hits: amount,
            },
            4 => OwnLimit::Bucket {
                burst: number,
                scale: amount.try_into().ok()?,
            },
            _ => return None,
        })
    }

    /// A waiter's value of the attribute in `total`. One that its worker does not know is taken for
    /// a new name of `own`.
    fn value(&self, total: Total<'_>, own: Option<&[u8]>, waiter: &Waiter<'_>) -> Option<Vec<u8>> {
        let hash = Some(self.get(total)).filter(|hash| *hash != 0)?;
        let derived = waiter.table.attributes().attributes().iter();
        let derived = derived.map(|attribute| attribute.name.as_bytes());
        let mut names = own
            .into_iter()
            .chain(derived)
            .chain(waiter.table.sources().iter());
        let name = names.find(|name| hash_of(name) == hash).or(own)?;
        Some((waiter.value)(name)).filter(|value| !value.is_empty())
    }

    fn limit_of(&self, waiter: &Waiter<'_>) -> Option<OwnLimit> {
        let rule = waiter.rule;
        let tier = self.value(Total::TierBy, tier_by(rule), waiter);
        let of_tier = tier.as_ref().and_then(|tier| self.limit(tier));
        let own = self.value(Total::LimitFrom, own_limits::limit_from(rule), waiter);
        if of_tier.is_some() && own == tier {
            return of_tier;
        }
        let own = own.and_then(|value| own_limits::of_value(rule, &value));
        own.or(of_tier).or_else(|| self.limit(b""))
    }

    fn set_queue(&self, level: LevelId, queue: Option<Queue>) {
        let word = queue.map(|own| u64::from(own.size) << TIMEOUT_BITS | own.timeout_ns);
        self.set(Total::Queue(level), word.unwrap_or(0));
    }

    fn queue(&self, level: LevelId) -> Option<Queue> {
        let word = self.get(Total::Queue(level));
        let queue = Queue {
            size: (word >> TIMEOUT_BITS).try_into().ok()?,
            timeout_ns: word % (1 << TIMEOUT_BITS),
        };
        (queue.size > 0).then_some(queue)
    }

    /// Levels with one name are paired in order, unless they may have moved: their number has
    /// changed, or several of their caps have. Then each keeps its own.
    fn set_caps(&self, name: u64, before: &[Option<LevelCap>], now: &[Option<LevelCap>]) {
        let changed = before.iter().zip(now).filter(|(old, new)| old != new);
        let is_paired = before.len() == now.len() && changed.count() <= 1;
        let now = if is_paired { now } else { before };
        for (ordinal, (before, now)) in before.iter().zip(now).enumerate() {
            if let Some(before) = before.filter(|cap| cap.queue.is_some()) {
                self.set_cap(LevelId { name, ordinal }, before, *now);
            }
        }
    }

    /// Only changes are kept, since thousands of locations can inherit one cap.
    fn set_cap(&self, level: LevelId, before: LevelCap, now: Option<LevelCap>) {
        if now == Some(before) && self.get(Total::Number(level)) == 0 {
            return;
        }
        self.set_queue(level, now.and_then(|cap| cap.queue));
        let number = now.map_or(NO_CAP, |cap| cap.number.into());
        self.set(Total::Number(level), number);
    }

    fn cap(&self, level: LevelId) -> Option<Present> {
        let hits = self.get(Total::Number(level));
        if hits == NO_CAP {
            return Some(Present::Gone);
        }
        let units = u32::try_from(hits).ok().filter(|units| *units > 0)?;
        Some(Present::Enforced {
            limit: Some(OwnLimit::Window { units, hits }),
            queue: self.queue(level),
        })
    }
}

/// The number of configurations that have been activated with this memory.
pub(crate) fn generation(keys: &DeniedKeys) -> u64 {
    keys.total(GENERATION)
}

/// As [`generation`], for a configuration that becomes active. A total that exists is found sooner.
pub(crate) fn begin(keys: &DeniedKeys) -> u64 {
    keys.add_to_total(GENERATION, 0);
    generation(keys)
}

/// Whether the newest limits may belong with entries of lookups that no worker has yet.
pub(crate) fn is_starting(keys: &DeniedKeys) -> bool {
    keys.total(STARTING) != 0
}

/// A worker of this generation has loaded its lookups, or has stopped waiting for them.
pub(crate) fn note_started(keys: &DeniedKeys, generation: u64) {
    if (1..=generation).contains(&keys.total(STARTING)) {
        keys.set_total(STARTING, 0);
    }
}

/// Describes what `new` makes of the rules that have a queue in `old`, and starts a generation.
/// `new` is `None` for a configuration without the module.
pub(crate) fn publish(
    (old, old_enforced): (&RuleTable, &Enforced),
    new: Option<(&RuleTable, &Enforced)>,
    keys: &DeniedKeys,
) {
    let has_queues = new.is_some_and(|(table, _)| table.any_queues());
    keys.set_total(STARTING, if has_queues { generation(keys) + 1 } else { 0 });
    let mut newer = Vec::new();
    if let Some((table, enforced)) = new {
        for at in &enforced.rules {
            if let (Some(rule), Some(counter_name)) = (table.rule(*at), table.counter_name(*at)) {
                newer.push(Newer {
                    rule,
                    counter_name,
                    queue: Queue::of(table.extensions(*at)),
                    at: *at,
                    enforced,
                });
            }
        }
    }
    for (at, counter_name) in queue::rules(old) {
        let totals = Totals { keys, counter_name };
        let Some(before) = old.rule(at) else {
            continue;
        };
        let same = newer.iter().find(|own| own.counter_name == counter_name);
        let heir = same.or_else(|| newer.iter().find(|own| own.succeeds(before, old)));
        let fate = match heir {
            Some(heir) if heir.rule.mode == Mode::DenyAll => Fate::Closed,
            Some(heir) if heir.rule.mode != Mode::Enforce => Fate::Gone,
            Some(heir) if same.is_some() => {
                totals.set_queue(LevelId::default(), heir.queue);
                for &name in old_enforced.caps.keys() {
                    let now = heir.enforced.caps_named(name, heir.at);
                    totals.set_caps(name, &old_enforced.caps_named(name, at), &now);
                }
                let limit_from = own_limits::limit_from(heir.rule);
                totals.set(Total::LimitFrom, limit_from.map_or(0, hash_of));
                totals.set(Total::TierBy, tier_by(heir.rule).map_or(0, hash_of));
                for tier in tiers(before).chain(tiers(heir.rule)).chain([&b""[..]]) {
                    totals.set_limit(tier, own_limits::of_tier(heir.rule, tier));
                }
                Fate::Enforced
            }
            Some(_) => Fate::Restarted,
            None => Fate::Gone,
        };
        totals.set(Total::Fate, fate as u64);
    }
    keys.add_to_total(GENERATION, 1);
}

/// A rule that some level of the newer configuration applies.
struct Newer<'n> {
    rule: &'n Rule,
    counter_name: u64,
    queue: Option<Queue>,
    at: RuleIdx,
    enforced: &'n Enforced,
}

impl Newer<'_> {
    /// Whether it takes the place of a rule of `old`: it has the same name, or it is new and queues
    /// the same keys.
    fn succeeds(&self, before: &Rule, old: &RuleTable) -> bool {
        let is_named = |rule: &Rule| rule.name == self.rule.name && rule.domain == self.rule.domain;
        let has_same_keys = before.descriptors == self.rule.descriptors;
        is_named(before)
            || self.queue.is_some() && has_same_keys && !old.rules().iter().any(is_named)
    }
}

fn tiers(rule: &Rule) -> impl Iterator<Item = &[u8]> {
    let all = rule.tiers.iter().flat_map(|tiers| tiers.all());
    all.map(|tier| &*tier.value)
}

fn tier_by(rule: &Rule) -> Option<&[u8]> {
    Some(rule.tiers.as_ref()?.by())
}

fn hash_of(attribute: &[u8]) -> u64 {
    flag_name(&String::from_utf8_lossy(attribute))
}

/// A request under a rule of its own worker.
pub(crate) struct Waiter<'w> {
    pub(crate) table: &'w RuleTable,
    pub(crate) rule: &'w Rule,
    /// Its value of the attribute with a name. Empty if it has none.
    pub(crate) value: &'w dyn Fn(&[u8]) -> Vec<u8>,
}

/// What a waiter has its limit from.
pub(crate) enum Source<'s> {
    /// The rule, one of its tiers, or its `limit_from`.
    Rule(Waiter<'s>),
    /// The `gabion_limit_conn` of this level.
    Cap(LevelId),
}

/// What the newest configuration says about a waiter's rule. For a worker of an earlier generation.
/// `None` if the waiter keeps the rule that it has.
pub(crate) fn present(
    keys: &DeniedKeys,
    counter_name: u64,
    source: &Source<'_>,
) -> Option<Present> {
    let totals = Totals { keys, counter_name };
    let stored = totals.get(Total::Fate);
    match Fate::ALL.into_iter().find(|fate| *fate as u64 == stored) {
        None | Some(Fate::Gone) => return Some(Present::Gone),
        Some(Fate::Restarted) => return None,
        Some(Fate::Closed) => {
            return Some(Present::Enforced {
                limit: Some(OwnLimit::Zero),
                queue: None,
            });
        }
        Some(Fate::Enforced) => {}
    }
    let limit = match source {
        Source::Rule(waiter) => totals.limit_of(waiter),
        Source::Cap(level) => return totals.cap(*level),
    };
    let queue = totals.queue(LevelId::default());
    Some(Present::Enforced { limit, queue })
}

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
/// A queue's size is stored above this many bits of its timeout.
const TIMEOUT_BITS: u32 = 44;
/// The numbers of a zone that fit a word.
const NUMBERS_MAX: usize = 4;

/// The rules that some level enforces. A zone of `gabion_limit_conn` has its numbers.
pub(crate) type Enforced = BTreeMap<RuleIdx, BTreeSet<u16>>;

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
    Queue,
    Numbers,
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
        let (word, tier): (_, &[u8]) = match total {
            Total::Fate => ("enforced", b""),
            Total::Queue => ("queue", b""),
            Total::Numbers => ("numbers", b""),
            Total::Kind(tier) => ("kind", tier),
            Total::Amount(tier) => ("amount", tier),
        };
        self.counter_name ^ flag_name(&format!("{word} {}", tier.escape_ascii()))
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

    fn set_queue(&self, queue: Option<Queue>) {
        let word = queue.map(|own| u64::from(own.size) << TIMEOUT_BITS | own.timeout_ns);
        self.set(Total::Queue, word.unwrap_or(0));
    }

    fn queue(&self) -> Option<Queue> {
        let word = self.get(Total::Queue);
        let queue = Queue {
            size: (word >> TIMEOUT_BITS).try_into().ok()?,
            timeout_ns: word % (1 << TIMEOUT_BITS),
        };
        (queue.size > 0).then_some(queue)
    }

    /// Keeps the largest number, and as many of the smallest as fit. 2 and 5 give `0x0002_0005`.
    fn set_numbers(&self, numbers: &BTreeSet<u16>) {
        let mut all = numbers.iter();
        let largest = all.next_back();
        let kept = all.take(NUMBERS_MAX - 1).chain(largest);
        let word = kept.fold(0, |word, number| word << 16 | u64::from(*number));
        self.set(Total::Numbers, word);
    }

    fn numbers(&self) -> Vec<u16> {
        let bytes = self.get(Total::Numbers).to_be_bytes();
        let (pairs, _) = bytes.as_chunks();
        let numbers = pairs.iter().map(|pair| u16::from_be_bytes(*pair));
        numbers.filter(|number| *number > 0).collect()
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

/// Describes what `new` makes of the rules that have a queue in `old`, and starts a generation.
/// `new` is `None` for a configuration without the module.
pub(crate) fn publish(old: &RuleTable, new: Option<(&RuleTable, &Enforced)>, keys: &DeniedKeys) {
    let mut newer = Vec::new();
    if let Some((table, enforced)) = new {
        for (at, numbers) in enforced {
            if let (Some(rule), Some(counter_name)) = (table.rule(*at), table.counter_name(*at)) {
                newer.push(Newer {
                    rule,
                    counter_name,
                    queue: Queue::of(table.extensions(*at)),
                    numbers,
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
                totals.set_queue(heir.queue);
                totals.set_numbers(heir.numbers);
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
    numbers: &'n BTreeSet<u16>,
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

/// What a waiter has its limit from.
pub(crate) enum Source<'s> {
    /// The tier with this value, or the rule itself.
    Tier(&'s [u8]),
    /// Its `limit_from`, which a reload does not change.
    Attribute,
    /// This number of a `gabion_limit_conn`, among those of its zone.
    Number(u16, &'s BTreeSet<u16>),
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
        Source::Tier(tier) => totals.limit(tier).or_else(|| totals.limit(b"")),
        Source::Attribute => None,
        Source::Number(own, before) => {
            let number = successor(*own, before, &totals.numbers());
            number.map(|number| OwnLimit::Window {
                units: number.into(),
                hits: number.into(),
            })
        }
    };
    let queue = totals.queue();
    Some(Present::Enforced { limit, queue })
}

/// The number that has replaced one of a zone's. Locations have no identity across a reload, so the
/// numbers that went are paired with those that came, in order of size. Without a partner, it is
/// the nearest.
fn successor(own: u16, before: &BTreeSet<u16>, after: &[u16]) -> Option<u16> {
    if after.contains(&own) {
        return None;
    }
    let gone = before.iter().filter(|number| !after.contains(number));
    let smaller = gone.take_while(|number| **number < own).count();
    let mut added = after.iter().filter(|number| !before.contains(number));
    let nearest = after.iter().min_by_key(|number| number.abs_diff(own));
    added.nth(smaller).or(nearest).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_that_went_is_paired_with_one_that_came() {
        let before = BTreeSet::from([2, 5, 9]);
        let successors = |after: &[u16]| [2, 5, 9].map(|own| successor(own, &before, after));
        assert_eq!(successors(&[2, 5, 9]), [None; 3]);
        assert_eq!(successors(&[5, 9, 20]), [Some(20), None, None]);
        assert_eq!(successors(&[4, 5, 18]), [Some(4), None, Some(18)]);
        assert_eq!(successors(&[2, 10]), [None, Some(10), Some(10)]);
    }
}

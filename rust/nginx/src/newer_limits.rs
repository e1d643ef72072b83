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

/// One total of a rule.
#[derive(Clone, Copy)]
enum Total<'t> {
    /// 1 if the rule is enforced.
    IsEnforced,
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
            Total::IsEnforced => ("enforced", b""),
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
    let mut by_name = BTreeMap::new();
    if let Some((table, enforced)) = new {
        for (at, numbers) in enforced {
            let rule = table.rule(*at).filter(|rule| rule.mode == Mode::Enforce);
            if let (Some(rule), Some(name)) = (rule, table.counter_name(*at)) {
                by_name.insert(name, (rule, Queue::of(table.extensions(*at)), numbers));
            }
        }
    }
    for (at, counter_name) in queue::rules(old) {
        let totals = Totals { keys, counter_name };
        let newer = by_name.get(&counter_name);
        if let (Some((rule, queue, numbers)), Some(before)) = (newer, old.rule(at)) {
            totals.set_queue(*queue);
            totals.set_numbers(numbers);
            for tier in tiers(before).chain(tiers(rule)).chain([&b""[..]]) {
                totals.set_limit(tier, own_limits::of_tier(rule, tier));
            }
        }
        totals.set(Total::IsEnforced, newer.is_some().into());
    }
    keys.add_to_total(GENERATION, 1);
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
pub(crate) fn present(keys: &DeniedKeys, counter_name: u64, source: &Source<'_>) -> Present {
    let totals = Totals { keys, counter_name };
    if totals.get(Total::IsEnforced) == 0 {
        return Present::Gone;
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
    Present::Enforced { limit, queue }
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

//! The ground truth for the checkers: every admitted hit, by counter, epoch and incarnation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use gabion_rule::{ClusterTime, Key, RuleIdx};

/// Identifies one incarnation of a member, from a start with empty memory to its end.
pub type Life = u32;

/// Hits of one (rule, key, epoch), by incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EpochTruth {
    by_life: BTreeMap<Life, u64>,
    /// Whether totals are only upper bounds, because a clock went back: a hit may belong to another
    /// epoch and is credited to both, or it was discarded.
    pub ambiguous: bool,
}

impl EpochTruth {
    /// All hits.
    pub fn total(&self) -> u64 {
        self.by_life.values().sum()
    }

    /// Hits of one incarnation.
    pub fn of(&self, life: Life) -> u64 {
        self.by_life.get(&life).copied().unwrap_or(0)
    }

    /// Hits of all other incarnations.
    pub fn others(&self, life: Life) -> u64 {
        self.total() - self.of(life)
    }
}

/// Everything admitted in a world.
#[derive(Clone, Debug, Default)]
pub struct Truth {
    counters: BTreeMap<(RuleIdx, Key), BTreeMap<u64, EpochTruth>>,
    /// Cluster time and hits of each admission by a token bucket, as the oracle takes them.
    logs: BTreeMap<(RuleIdx, Key), Vec<(u64, u32)>>,
}

impl Truth {
    /// Notes `hits` admitted and counted in `epoch` by `life`; `maybe` names other epochs that
    /// the table may have charged instead.
    pub fn admit(
        &mut self,
        rule: RuleIdx,
        key: Key,
        epoch: u64,
        maybe: &[u64],
        life: Life,
        hits: u64,
    ) {
        let epochs = self.counters.entry((rule, key)).or_default();
        *epochs
            .entry(epoch)
            .or_default()
            .by_life
            .entry(life)
            .or_default() += hits;
        for &other in maybe {
            epochs.entry(epoch).or_default().ambiguous = true;
            let other = epochs.entry(other).or_default();
            other.ambiguous = true;
            *other.by_life.entry(life).or_default() += hits;
        }
    }

    /// Logs an admission by a token bucket. A slow clock does not date it before an earlier one.
    pub(crate) fn log_hit(&mut self, rule: RuleIdx, key: Key, now: ClusterTime, hits: u32) {
        let cluster_ns = now.as_nanos();
        let log = self.logs.entry((rule, key)).or_default();
        log.push((
            log.last().map_or(cluster_ns, |last| last.0.max(cluster_ns)),
            hits,
        ));
    }

    pub(crate) fn log(&self, rule: RuleIdx, key: Key) -> &[(u64, u32)] {
        self.logs.get(&(rule, key)).map_or(&[], Vec::as_slice)
    }

    /// The most cells that token buckets need: hits and a checkpoint for each slot that is kept,
    /// and as many again for slots that faster clocks wrote or that await expiry.
    pub(crate) fn slot_rows(&self) -> u64 {
        self.logs.len() as u64 * 4 * u64::from(gabion_node::Interval::LIVE)
    }

    /// All hits of (rule, key) in `epochs`.
    pub fn window(&self, rule: RuleIdx, key: Key, epochs: RangeInclusive<u64>) -> u64 {
        self.counters.get(&(rule, key)).map_or(0, |held| {
            held.range(epochs).map(|(_, epoch)| epoch.total()).sum()
        })
    }

    /// Hits of (rule, key) in `epoch`.
    pub fn epoch(&self, rule: RuleIdx, key: Key, epoch: u64) -> EpochTruth {
        let held = self
            .counters
            .get(&(rule, key))
            .and_then(|epochs| epochs.get(&epoch));
        held.cloned().unwrap_or_default()
    }

    /// Every (rule, key) ever admitted.
    pub fn counters(&self) -> impl Iterator<Item = (RuleIdx, Key)> + '_ {
        self.counters.keys().copied()
    }

    /// Epochs of (rule, key) with hits, within `epochs`.
    pub fn epochs(
        &self,
        rule: RuleIdx,
        key: Key,
        epochs: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, &EpochTruth)> + '_ {
        let held = self
            .counters
            .get(&(rule, key))
            .filter(|_| !epochs.is_empty())
            .into_iter();
        held.flat_map(move |held| {
            held.range(epochs.clone())
                .map(|(&epoch, truth)| (epoch, truth))
        })
    }

    /// Epochs after `epoch` in which `life` was charged.
    pub fn later(&self, rule: RuleIdx, key: Key, epoch: u64, life: Life) -> Vec<u64> {
        let held = self.counters.get(&(rule, key)).into_iter();
        let after = held.flat_map(|held| held.range(epoch.saturating_add(1)..));
        after
            .filter(|(_, truth)| truth.of(life) > 0)
            .map(|(&later, _)| later)
            .collect()
    }

    /// Marks the epochs from `firsts[rule]` on as ambiguous where `life` has hits. Its clock went
    /// back, so every member discards them.
    pub fn void_from(&mut self, firsts: &[u64], life: Life) {
        for ((rule, _), epochs) in &mut self.counters {
            let first = firsts.get(usize::from(*rule)).copied().unwrap_or(0);
            let void = epochs.range_mut(first..).map(|(_, truth)| truth);
            void.filter(|truth| truth.of(life) > 0)
                .for_each(|truth| truth.ambiguous = true);
        }
    }

    /// Marks one epoch of (rule, key) as ambiguous, because some of its hits were discarded.
    pub(crate) fn void(&mut self, rule: RuleIdx, key: Key, epoch: u64) {
        if let Some(epochs) = self.counters.get_mut(&(rule, key))
            && let Some(truth) = epochs.get_mut(&epoch)
        {
            truth.ambiguous = true;
        }
    }

    /// How many (rule, key, epoch) there are, from `floors[rule]` on.
    pub fn rows_from(&self, floors: &[u64]) -> u64 {
        let rows = self.counters.iter().map(|((rule, _), epochs)| {
            let floor = floors.get(usize::from(*rule)).copied().unwrap_or(0);
            epochs.range(floor..).count()
        });
        u64::try_from(rows.sum::<usize>()).unwrap_or(u64::MAX)
    }

    /// How many (rule, key).
    pub fn len(&self) -> usize {
        self.counters.len()
    }

    /// Nothing was admitted.
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_by_life_epoch_and_window() {
        let (mut truth, key) = (Truth::default(), Key { a: 1, b: 2 });
        truth.admit(0, key, 10, &[], 1, 40);
        truth.admit(0, key, 10, &[], 2, 5);
        truth.admit(0, key, 11, &[], 2, 1);
        assert_eq!(truth.window(0, key, 10..=11), 46);
        assert_eq!(truth.window(0, key, 11..=11), 1);
        assert_eq!(truth.window(1, key, 10..=11), 0);
        let epoch = truth.epoch(0, key, 10);
        assert_eq!((epoch.of(1), epoch.others(1), epoch.total()), (40, 5, 45));
        assert_eq!(truth.epochs(0, key, 0..=99).count(), 2);
        truth.void_from(&[11], 1);
        assert!(!truth.epoch(0, key, 10).ambiguous && !truth.epoch(0, key, 11).ambiguous);
        truth.void_from(&[11], 2);
        assert!(!truth.epoch(0, key, 10).ambiguous && truth.epoch(0, key, 11).ambiguous);
        assert_eq!((truth.rows_from(&[0]), truth.rows_from(&[11])), (2, 1));
        assert_eq!(
            (truth.later(0, key, 9, 1), truth.later(0, key, 10, 2)),
            (vec![10], vec![11])
        );
    }

    #[test]
    fn an_ambiguous_hit_is_credited_to_both_epochs() {
        let (mut truth, key) = (Truth::default(), Key { a: 1, b: 2 });
        truth.admit(0, key, 12, &[10], 1, 3);
        assert_eq!(
            (
                truth.epoch(0, key, 10).total(),
                truth.epoch(0, key, 12).total()
            ),
            (3, 3)
        );
        assert!(truth.epoch(0, key, 10).ambiguous && truth.epoch(0, key, 12).ambiguous);
    }
}

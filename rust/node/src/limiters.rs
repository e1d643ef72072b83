//! The node's limiters, and the mapping between their local indexes and their names on the wire.
//!
//! Members may order their rules differently, so frames name a limiter by a hash. A token bucket
//! has a second name for its intervals, which does not depend on its rate.

use std::collections::BTreeMap;

use gabion_rule::RuleIdx;

use crate::api::LimiterSpec;
use crate::interval::Interval;
use crate::limits::{MAX_LIMITERS, SECOND};
use crate::retirement::RetainedLimiter;

/// Dereferences to the limiters, in the order of their indexes.
#[derive(Debug)]
pub(crate) struct Limiters {
    /// The configured ones, then those that are retained for peers or a state file.
    specs: Vec<LimiterSpec>,
    /// How many of `specs` are configured.
    configured: usize,
    /// Every wire name. A token bucket has two entries.
    by_name: BTreeMap<u64, RuleIdx>,
    /// For each token bucket whose history is replicated as intervals: the intervals' wire name,
    /// and a sample interval (the *series*) that gives their width and rate.
    buckets: BTreeMap<RuleIdx, (u64, Interval)>,
    /// Among the configured limiters; one second if there are none.
    shortest_epoch_ns: u64,
    /// Among the configured limiters.
    least_error_budget_ppm: u32,
}

impl std::ops::Deref for Limiters {
    type Target = [LimiterSpec];

    fn deref(&self) -> &[LimiterSpec] {
        &self.specs
    }
}

impl Limiters {
    /// Takes at most `MAX_LIMITERS` limiters. An epoch length or a number of live epochs of 0 is
    /// raised to 1. If two limiters share a name, the first keeps it.
    pub(crate) fn new(mut specs: Vec<LimiterSpec>) -> Self {
        specs.truncate(MAX_LIMITERS);
        let mut by_name = BTreeMap::new();
        for (index, spec) in (0..=RuleIdx::MAX).zip(&mut specs) {
            spec.epoch_ns = spec.epoch_ns.max(1);
            spec.live_epochs = spec.live_epochs.max(1);
            by_name.entry(spec.short).or_insert(index);
        }
        let budgets = specs.iter().map(|spec| spec.error_budget_ppm);
        Limiters {
            least_error_budget_ppm: budgets.min().unwrap_or(0),
            shortest_epoch_ns: specs.iter().map(|s| s.epoch_ns).min().unwrap_or(SECOND),
            configured: specs.len(),
            specs,
            by_name,
            buckets: BTreeMap::new(),
        }
    }

    pub(crate) fn configured(&self) -> usize {
        self.configured
    }

    /// The index of a limiter that was added by [`Limiters::push_retained`].
    pub(crate) fn added(&self, name: u64) -> Option<RuleIdx> {
        self.named(name)
            .filter(|index| usize::from(*index) >= self.configured)
    }

    /// Makes the name of a retained limiter unknown again, once its retention has ended. Its index
    /// is not reused.
    pub(crate) fn forget(&mut self, name: u64) -> Option<RuleIdx> {
        let index = self.added(name)?;
        self.by_name.remove(&name);
        Some(index)
    }

    pub(crate) fn shortest_epoch_ns(&self) -> u64 {
        self.shortest_epoch_ns
    }

    pub(crate) fn least_error_budget_ppm(&self) -> u32 {
        self.least_error_budget_ppm
    }

    /// Declares a limiter a token bucket, whose intervals travel under `name` and are like
    /// `series`.
    pub(crate) fn name_bucket(&mut self, limiter: RuleIdx, name: u64, series: Interval) {
        if usize::from(limiter) < self.len() {
            self.buckets.insert(limiter, (name, series));
            self.by_name.entry(name).or_insert(limiter);
        }
    }

    /// The width and rate of the intervals that this member writes for a token bucket.
    pub(crate) fn series(&self, limiter: RuleIdx) -> Option<Interval> {
        self.buckets.get(&limiter).map(|(_, series)| *series)
    }

    /// The name under which members compare a limiter. For a token bucket it is the name of its
    /// intervals.
    pub(crate) fn listed_name(&self, index: usize) -> u64 {
        let bucket = RuleIdx::try_from(index)
            .ok()
            .and_then(|index| self.buckets.get(&index));
        bucket.map_or(self[index].short, |(name, _)| *name)
    }

    /// Each limiter with the name of its counts. For a token bucket this is the name of its
    /// intervals, which stays the same when its rate changes.
    pub(crate) fn counter_names(&self) -> impl Iterator<Item = (RuleIdx, u64)> + '_ {
        (0..=RuleIdx::MAX)
            .zip(&self.specs)
            .map(|(index, spec)| match self.buckets.get(&index) {
                Some((name, _)) => (index, *name),
                None => (index, spec.short),
            })
    }

    /// Adds a retained limiter, which holds the counts of a rule that is not configured here;
    /// `None` when every index is taken.
    pub(crate) fn push_retained(&mut self, limiter: &RetainedLimiter) -> Option<RuleIdx> {
        if self.len() >= MAX_LIMITERS {
            return None;
        }
        let index = RuleIdx::try_from(self.len()).ok()?;
        // A token bucket is described by an epoch length of 0, since its intervals state their own.
        let is_bucket = limiter.epoch_ns == 0;
        self.by_name.insert(limiter.name, index);
        self.specs.push(LimiterSpec {
            short: limiter.name,
            digest: LimiterSpec::UNLISTED,
            epoch_ns: if is_bucket { SECOND } else { limiter.epoch_ns },
            live_epochs: limiter.live_epochs.max(1),
            // In a full store, a count of at least half its limit may evict any other count. With
            // this limit, no retained count gets that privilege.
            limit: u32::MAX,
            error_budget_ppm: 0,
        });
        if is_bucket {
            self.name_bucket(index, limiter.name, Interval::SHORTEST);
        }
        Some(index)
    }

    pub(crate) fn named(&self, name: u64) -> Option<RuleIdx> {
        self.by_name.get(&name).copied()
    }

    /// The wire name for one epoch of a limiter. A token bucket's intervals have a name of their
    /// own.
    pub(crate) fn wire_name(&self, limiter: RuleIdx, epoch: u64) -> Option<u64> {
        match Interval::of(epoch) {
            Some(_) => self.buckets.get(&limiter).map(|(name, _)| *name),
            None => self.get(usize::from(limiter)).map(|spec| spec.short),
        }
    }
}

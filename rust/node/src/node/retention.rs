//! Keeps the counts of limiters that this member does not have. If a rule is removed by mistake and
//! restored an hour later, its clients should not get a fresh quota.
//!
//! A reload keeps a removed rule's rows in the table, after those of the configured rules, for 24
//! hours or for as long as its hits can count, if that is shorter. The first reload after that
//! frees them. The rule is not enforced or charged, but is still replicated and saved, so its
//! counts are right at the first request after it returns. A rule is the same if it has the same
//! counter identity, or for a token bucket the same keys. Retained rules that do not fit are
//! dropped with a warning, those removed first going first. In nginx, the rules removed from a zone
//! move to a hidden zone of about that size, and a zone that is removed as a whole keeps its
//! memory. The runtime and the nginx module manage those rows, and give the node such a rule as an
//! *unlisted* limiter.
//!
//! Members that start later have no such rows, so the node writes a *limiter tombstone*, which
//! describes the limiter and its expiry. The tombstone is a record that every member stores and
//! passes on, and each member that learns of it accepts the limiter's counts until then. A restart
//! can remove a rule too. A state file therefore describes every limiter that has counts, and a
//! leaving member writes tombstones for the limiters that no remaining peer has (*orphans*).
//! spec: ret-2, ret-3
// defines: ret-1

use std::collections::BTreeSet;

use gabion_rule::{ClusterTime, RuleIdx};
use gabion_wire::Tombstone;

use crate::api::{LimiterSpec, Now};
use crate::limiters::Limiters;
use crate::limits::{RETENTION_NS, SECOND};
use crate::node::Node;
use crate::registers::Merged;
use crate::renumbering::Renumbering;
use crate::retirement::{RetainedLimiter, Subject, of_limiter};

/// Counts that expire sooner are not worth retaining.
const MIN_REMAINING_NS: u64 = 10 * SECOND;

/// When a retention that starts at `since` ends. It is rounded up to the hour, so that members
/// write the same tombstone.
fn end_ms(since: ClusterTime) -> u64 {
    since
        .saturating_add(RETENTION_NS)
        .as_millis()
        .next_multiple_of(3_600_000)
}

fn is_unlisted(spec: &LimiterSpec) -> bool {
    spec.digest == LimiterSpec::UNLISTED
}

impl Node {
    /// The entries that only a state file needs: the limiters that have counts, in case it is
    /// loaded by a member that lacks some of them, and the bases of [`Node::keep_base`].
    ///
    /// An expiry of 0 leaves it to the member that loads the file to start the retention.
    pub fn file_tombstones(&self) -> Vec<Tombstone> {
        let described = self
            .counting()
            .filter_map(|limiter| self.describe(limiter, 0));
        let limiters = described.map(|limiter| Tombstone::Retirement(of_limiter(limiter)));
        limiters
            .chain(self.saved_bases().map(Tombstone::Reset))
            .collect()
    }

    /// Loads the output of [`Node::file_tombstones`], before the counts are restored.
    pub fn load_file_tombstones(&mut self, tombstones: &[Tombstone], now: Now) {
        self.advance_to(now);
        for tombstone in tombstones {
            match tombstone {
                Tombstone::Reset(reset) => self.restore_base(*reset),
                Tombstone::Retirement(retirement) => {
                    if let Subject::Limiter(limiter) = Subject::of(retirement) {
                        self.retain(limiter);
                    }
                }
            }
        }
    }

    /// The wire names of the limiters that are retained here and not configured.
    pub fn retained_limiters(&self) -> impl Iterator<Item = u64> + '_ {
        let added = &self.cx.limiters[self.cx.limiters.configured()..];
        let names = added.iter().map(|spec| spec.short);
        names.filter(|name| self.cx.limiters.added(*name).is_some())
    }

    /// The configured limiters with counts that are worth retaining.
    fn counting(&self) -> impl Iterator<Item = RuleIdx> + '_ {
        let later = self.cx.now.cluster.saturating_add(MIN_REMAINING_NS);
        let all = self.cx.cells.limiters_counting_at(later).into_iter();
        all.filter(|limiter| usize::from(*limiter) < self.cx.limiters.configured())
    }

    /// The content of a limiter's tombstone. A token bucket, which has a `series` of intervals, is
    /// described by the name of those intervals and an epoch length of 0.
    fn describe(&self, limiter: RuleIdx, until_ms: u64) -> Option<RetainedLimiter> {
        let spec = self.cx.limiters.get(usize::from(limiter))?;
        let (name, epoch_ns) = match self.cx.limiters.series(limiter) {
            Some(series) => (self.cx.limiters.wire_name(limiter, series.epoch())?, 0),
            None => (spec.short, spec.epoch_ns),
        };
        Some(RetainedLimiter {
            name,
            epoch_ns,
            live_epochs: spec.live_epochs,
            until_ms,
        })
    }

    /// Makes every member retain the limiters that `wanted` selects; true if there are any.
    fn retain_where(
        &mut self,
        since: ClusterTime,
        wanted: impl Fn(&Self, RuleIdx) -> bool,
    ) -> bool {
        let selected = self.counting().filter(|limiter| wanted(self, *limiter));
        let described = selected.filter_map(|limiter| self.describe(limiter, end_ms(since)));
        let described: Vec<_> = described.collect();
        for limiter in &described {
            self.retain(*limiter);
        }
        !described.is_empty()
    }

    /// Retains the rules that were removed by the last reload, or an earlier one.
    pub(super) fn retain_unlisted(&mut self) {
        if self.cx.limiters.iter().any(is_unlisted) {
            // The retention counts from the time at which the limiters were configured, so that
            // repeated calls do not prolong it.
            let age_ns = self.cx.now.mono.nanos_since(self.configured_at);
            let since = self.cx.now.cluster.saturating_sub(age_ns);
            self.retain_where(since, |node, limiter| {
                is_unlisted(&node.cx.limiters[usize::from(limiter)])
            });
        }
    }

    /// Before leaving, retains the limiters that no remaining peer has; true if there are any.
    pub(super) fn retain_orphans(&mut self) -> bool {
        self.retain_where(self.cx.now.cluster, |node, limiter| {
            let links = node.membership.links().iter();
            let mut staying = links
                .filter(|link| link.is_up() && !link.is_leaving())
                .peekable();
            // If no peer remains, there is nobody to keep the counts.
            staying.peek().is_some() && !staying.any(|link| link.enforces(limiter))
        })
    }

    /// Stores the tombstone of a retained limiter, and accepts its counts from now on.
    pub(super) fn retain(&mut self, mut limiter: RetainedLimiter) {
        let is_known = self.cx.limiters.named(limiter.name).is_some();
        // A state file's tombstone has no time. If the limiter is absent, its 24 hours start now.
        if limiter.until_ms == 0 && !is_known {
            limiter.until_ms = end_ms(self.cx.now.cluster);
        }
        if limiter.until_ms <= self.cx.now.cluster.as_millis() {
            return;
        }
        let is_new = self.store_tombstone(Tombstone::Retirement(of_limiter(limiter)));
        // A limiter that is known here accepts its counts already.
        if !is_new || is_known {
            return;
        }
        match self.cx.limiters.push_retained(&limiter) {
            Some(index) => {
                let spec = self.cx.limiters[usize::from(index)];
                self.cx.cells.push_limiter(spec);
            }
            // Every limiter index is taken. This counts the refusal, and warns.
            None => self.merged(Merged::Refused),
        }
    }

    /// Adds to a reload's `limiters` the old limiters that it lacks, if they are retained already
    /// or have counts worth retaining. Returns the tombstones for those that are newly retained.
    pub(super) fn keep_removed(
        &self,
        limiters: &mut Limiters,
        renumbering: &mut Renumbering,
    ) -> Vec<RetainedLimiter> {
        let counting = BTreeSet::from_iter(self.counting());
        let mut tombstones = Vec::new();
        for (old, name) in self.cx.limiters.counter_names() {
            let is_retained = self.cx.limiters.added(name) == Some(old);
            let is_wanted = is_retained || counting.contains(&old);
            if !is_wanted || limiters.named(name).is_some() {
                continue;
            }
            if let Some(limiter) = self.describe(old, end_ms(self.cx.now.cluster)) {
                renumbering.0[usize::from(old)] = limiters.push_retained(&limiter);
                if !is_retained {
                    tombstones.push(limiter);
                }
            }
        }
        tombstones
    }

    /// Drops the counts of a limiter whose retention has ended, unless it is configured.
    pub(super) fn release(&mut self, name: u64) {
        if let Some(index) = self.cx.limiters.forget(name) {
            self.cx.cells.drop_limiter(index);
        }
    }
}

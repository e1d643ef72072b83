//! Keeps a token bucket's debt over a change to wider intervals, as after a reload to a lower rate.
//!
//! A history is kept in 16 intervals, whose width follows the time that the bucket takes to refill.
//! After a change to a lower rate, the narrow intervals that caused a debt expire long before it is
//! paid. A checkpoint can replace them, but is not enough. A checkpoint belongs to an interval, and
//! a replay applies it after all hits of that interval, by taking the greater of the two debts. So
//! further hits in the same interval do not add to it, and would be free for as long as the new,
//! wide interval lasts.
//!
//! So each member remembers such a debt as a [`Carry`], and adds the hits of the current wide
//! interval to it. A second after that interval has ended, when those hits have replicated, it
//! writes the sum as a checkpoint. A debt that no narrow interval has caused is left to the
//! history.
//!
//! For example, a key owes 100 hits, in intervals that expire within seconds, and its rate drops to
//! one hit an hour. The carry keeps the 100 after those intervals have gone, and 5 further hits
//! make 105.
// defines: bkt-14

use std::collections::BTreeMap;

use gabion_node::{Interval, Renumbering};
use gabion_rule::{ClusterTime, Key, RuleIdx};

use crate::replay::{Entry, Replay, is_of, sum_hits};

/// The interval between scans for expired carries, whose keys were not replayed in time.
const EXPIRE_EVERY_NS: u64 = 10_000_000_000;

/// One key's debt from intervals that are narrower than this member's.
#[derive(Clone, Copy, Debug)]
struct Carry {
    /// The wide interval in which it was computed.
    interval: Interval,
    /// The time at which the bucket would be full without that interval's hits, on the bucket's own
    /// clock. Unlike a `tat` it is absolute, so it stays valid as time passes.
    full_at: i64,
    /// When the first narrow interval expires. Until then the history is the better source.
    complete_until: ClusterTime,
}

/// What a key's history lacks.
#[derive(Default)]
pub(super) struct Missing {
    /// An interval that needs a checkpoint, with the `tat` after its hits, in ticks from now.
    pub(super) checkpoint: Option<(Interval, i64)>,
    /// When to look again.
    pub(super) wake_at: Option<ClusterTime>,
}

/// The carried debts of at most `max` keys.
#[derive(Debug, Default)]
pub(super) struct Carried {
    all: BTreeMap<(RuleIdx, Key), Carry>,
    max: usize,
    /// When `expire` last scanned `all`.
    expired_at: ClusterTime,
}

/// When the hits of an interval are assumed to have reached every member: a second after its end.
fn settled_at(interval: Interval) -> ClusterTime {
    interval.after(1) + 1_000_000_000
}

/// The ticks of the hits in the intervals whose start `is_in` accepts. The history is net of
/// refunds.
///
/// Only intervals of this member's width and rate count. Hits in other intervals enter a carry only
/// through the `tat` from which `update` computes it.
fn charged(replay: &Replay<'_>, history: &[Entry], is_in: impl Fn(ClusterTime) -> bool) -> i64 {
    let ours = history.iter().filter(|entry| is_of(replay.series, entry));
    sum_hits(ours.filter(|(interval, _)| is_in(interval.start))) << replay.plan.tick_shift()
}

impl Carry {
    /// The carried debt as of now, plus the hits of the intervals whose start `is_in` accepts.
    fn tat(
        &self,
        replay: &Replay<'_>,
        history: &[Entry],
        is_in: impl Fn(ClusterTime) -> bool,
    ) -> i64 {
        let now_ticks = replay.plan.ticks(replay.now).cast_signed();
        self.full_at.wrapping_sub(now_ticks) + charged(replay, history, is_in)
    }
}

impl Carried {
    pub(super) fn new(max: usize) -> Self {
        Carried {
            max,
            ..Carried::default()
        }
    }

    /// The ticks that a key owes by its carried debt. It is 0 if the key has no carry, or while the
    /// history still has all the narrow intervals.
    pub(super) fn debt_ticks(
        &self,
        rule: RuleIdx,
        key: Key,
        replay: &Replay<'_>,
        history: &[Entry],
    ) -> u64 {
        match self.all.get(&(rule, key)) {
            Some(carry) if replay.now >= carry.complete_until => {
                let tat = carry.tat(replay, history, |start| start >= carry.interval.start);
                tat.max(0).unsigned_abs()
            }
            _ => 0,
        }
    }

    /// Updates a key's carried debt, and returns what the caller must add to the history. `tat` is
    /// what the history and the carried debt give now, and `anchor` is the oldest interval that the
    /// history's debt depends on.
    pub(super) fn update(
        &mut self,
        rule: RuleIdx,
        key: Key,
        replay: &Replay<'_>,
        history: &[Entry],
        tat: i64,
        anchor: Option<Interval>,
    ) -> Missing {
        let mut missing = Missing::default();
        let known = self.all.get(&(rule, key)).copied();
        // The wide interval is complete, so a checkpoint takes over.
        if let Some(carry) = known.filter(|carry| replay.now >= settled_at(carry.interval)) {
            self.all.remove(&(rule, key));
            let tat = carry.tat(replay, history, |start| start == carry.interval.start);
            missing.checkpoint = Some((carry.interval, tat));
            // Look again at once. Members that still write narrow intervals make a new carry
            // necessary.
            missing.wake_at = Some(replay.now + 1);
            return missing;
        }
        // A new carry considers only the narrow intervals from the anchor on, since the debt of
        // older intervals is paid. A carry adds every hit of its wide interval in full, which is
        // right only if the bucket has not been full since that interval began. If a carry were
        // made for a paid debt, a peer's hit that arrives late would be charged although its token
        // has refilled meanwhile.
        //
        // The anchor says nothing about a debt that is carried already. In that case, or without an
        // anchor, no narrow interval is ruled out.
        let since = match (known, anchor) {
            (None, Some(anchor)) => anchor.start,
            _ => ClusterTime::ZERO,
        };
        let narrow = history.iter().filter(|(interval, _)| {
            interval.width_ns < replay.series.width_ns && interval.after(1) > since
        });
        // The time at which the first of those intervals expires. Without any, nothing can be lost.
        let Some(expiry) = narrow
            .map(|(interval, _)| interval.after(Interval::LIVE))
            .min()
        else {
            return missing;
        };
        if known.is_none() && tat <= replay.ticks(expiry).max(0) {
            // The debt is paid before the intervals expire.
            return missing;
        }
        // A carry is recomputed at each replay, but stays with the wide interval in which it began.
        let interval = known.map_or(replay.series.at(replay.now), |carry| carry.interval);
        let now_ticks = replay.plan.ticks(replay.now).cast_signed();
        // The wide interval's hits are taken out here, because `Carry::tat` adds their latest sum.
        let carry = Carry {
            interval,
            full_at: now_ticks
                .wrapping_add(tat - charged(replay, history, |start| start >= interval.start)),
            complete_until: expiry
                .min(known.map_or(ClusterTime::MAX, |carry| carry.complete_until)),
        };
        if known.is_none() {
            // The carry is only in this member's memory. A checkpoint now also preserves the debt
            // for members of earlier releases, over a restart, and in case the map is full.
            missing.checkpoint = Some((interval, tat));
            missing.wake_at = Some(settled_at(interval));
        }
        if known.is_some() || self.all.len() < self.max {
            self.all.insert((rule, key), carry);
        }
        missing
    }

    pub(super) fn remove(&mut self, rule: RuleIdx, key: Key) {
        self.all.remove(&(rule, key));
    }

    /// Follows a reload, and keeps the debts of the rules that `stay`, by their new index.
    pub(super) fn renumber(&mut self, renumbering: &Renumbering, stay: impl Fn(RuleIdx) -> bool) {
        renumbering.map(&mut self.all, |(rule, _)| rule);
        self.all.retain(|(rule, _), _| stay(*rule));
    }

    /// Drops the debts whose interval has expired, since their key was not replayed in time.
    pub(super) fn expire(&mut self, now: ClusterTime) {
        // The clock can step in either direction.
        let apart_ns = now.max(self.expired_at) - now.min(self.expired_at);
        if apart_ns >= EXPIRE_EVERY_NS {
            self.expired_at = now;
            self.all
                .retain(|_, carry| now < carry.interval.after(Interval::LIVE));
        }
    }
}

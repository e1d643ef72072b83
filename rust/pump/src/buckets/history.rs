//! Replays one token bucket key's history into its row, and writes the checkpoints that the history
//! needs. Checkpoints merge by maximum, so several members can write the same one.

use gabion_node::{Interval, Node, Record};
use gabion_rule::own_limits::buckets::{SEED_HITS, seeded_by};
use gabion_rule::{ClusterTime, Key, RuleIdx};
use gabion_table::DirtyRow;

use super::{Bucket, Buckets, Member, length_ns};
use crate::counters::Counters;
use crate::rates::is_marker;
use crate::replay::{Refill, Replay, Replayed, cancel, date, order, sum_hits};

/// After this many intervals, which is at least a second, an interval's hits are assumed to have
/// replicated.
const SETTLED_INTERVALS: u32 = 5;
/// Debt that depends on an interval this old gets a checkpoint ...
const RENEW_INTERVALS: u32 = 11;
/// ... if it would last until the interval is this old, shortly before it expires.
const OUTLIVE_INTERVALS: u32 = Interval::LIVE - 2;

/// What a key owes by its history.
pub(super) struct Debt {
    /// The greater of `replayed` and what is carried over a change of rate.
    pub(super) ticks: u64,
    /// The `tat` by the history alone, and the oldest interval that it depends on.
    replayed: Replayed,
    /// The rates at which `replayed` has refilled.
    refill: Refill,
    /// If a change of rate became known late, the debt that a replay gives without that change. The
    /// row may have been raised to it.
    outdated_ticks: Option<u64>,
    /// Whether the history has hits that this member's clock has not reached. After a step back of
    /// that clock, the row's debt includes them, and peers would add them to a checkpoint again.
    has_later_hits: bool,
}

impl Buckets {
    /// Raises a key's row to the debt that its history gives. `own_row` means that the row's hits
    /// were just announced and its debt is current. With `may_lower`, refunds can lower the row.
    ///
    /// A row can owe more than its history shows. That happens after a reload, and when the bucket
    /// refilled between the hits of one interval, since a replay dates them all at the first. If
    /// the difference is over 1% of the burst and an eighth of a hit, the row's debt is published
    /// as a checkpoint of the current interval. Hits that other members admit at the same moment
    /// can then be missed, up to what refills in one interval.
    ///
    /// A row can also owe too much, if an earlier (*outdated*) replay lacked a change of rate. It
    /// is then lowered. The row of a key with refunds gives no checkpoint here, since it may lack a
    /// peer's refund. A marker key has no debt, and only records when the rule's rate changed.
    ///
    /// A debt that outlasts 11 intervals also gets a coarse checkpoint in the bucket's long
    /// intervals, if it has any, so that it survives a partition or a full restart (spec: bkt-11).
    /// Long intervals are wider, and so expire later.
    ///
    /// `postpone` defers the replay while a starting member has only part of the history. Merging a
    /// level of 0 only reads the row's debt. `announced` lets the table keep the local hits and
    /// refunds that the history does not have yet. A key that owes anything is put in `raised`, so
    /// that its next local hit is not spared a replay. Finally the debt in hits tells the node
    /// whether the key's unsent hits are urgent (`reconsider`), and tells the pump to keep its
    /// pauses short once half of the burst is used.
    // defines: bkt-6
    pub(super) fn replay_key<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        own_row: bool,
        may_lower: bool,
    ) {
        let Some(bucket @ Bucket { plan, series, long }) = self.rules.get(&rule).copied() else {
            return;
        };
        if is_marker(key) {
            self.rates.refresh(m, rule, bucket.widest());
            self.needs_rescan |= self.rates.take_change();
            return;
        }
        if self.postpone(m, rule, key) {
            return;
        }
        let now = m.now.cluster;
        let Debt {
            ticks: debt,
            mut replayed,
            refill,
            outdated_ticks,
            has_later_hits,
        } = self.debt(m, &bucket, rule, key);
        let replay = bucket.replay(&refill, now);
        let has_refunds = !self.refunds.is_empty();
        let own_row = own_row && !has_refunds && !has_later_hits;
        let announced = |key, at| self.announced(m, rule, key, at);
        let tolerance = bucket.tolerance_ticks();
        // A row that owes more than the outdated replay did not get its debt from that.
        let is_outdated = outdated_ticks.is_some_and(|ticks| {
            let level = m.table.merge_level(rule, key, 0, now);
            ticks > debt && level.is_some_and(|level| level.debt_ticks <= ticks + tolerance)
        });
        if has_refunds && may_lower || is_outdated {
            m.table.lower_level(rule, key, debt, &announced, now);
        }
        let level = m.table.merge_net_level(rule, key, debt, &announced, now);
        if debt > 0 {
            self.raised.insert(key);
        }
        self.carry_debt(m, rule, key, &replay, debt, replayed.anchor);
        // The row owes more than its history shows.
        if let Some(level) = level.filter(|level| own_row && level.debt_ticks > debt + tolerance) {
            let interval = series.at(level.through);
            let tat = level.debt_ticks as i64;
            let checkpoint = replay.checkpoint(interval, tat);
            m.node.record(rule, key, interval, checkpoint, m.now);
            if replayed.debt_ticks() == 0 {
                replayed = Replayed {
                    tat,
                    anchor: Some(interval),
                };
            }
        }
        let debt = level.map_or(debt, |level| level.debt_ticks);
        let lasts_long = own_row && debt > plan.ticks_in(length_ns(series, RENEW_INTERVALS));
        if lasts_long && let Some(long) = long {
            let interval = long.at(now);
            let checkpoint = replay.coarse_checkpoint(interval, debt);
            m.node.record(rule, key, interval, checkpoint, m.now);
        }
        let used = debt.div_ceil(1 << plan.tick_shift());
        self.saw_half_used |= used >= u64::from(plan.burst() / 2);
        m.node.reconsider(rule, key, series.at(now), used);
        self.keep_debt(m, rule, key, &replay, replayed);
    }

    /// Replays a key's history, which `history` and `refunds` hold afterwards.
    pub(super) fn debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        bucket: &Bucket,
        rule: RuleIdx,
        key: Key,
    ) -> Debt {
        let now = m.now.cluster;
        let has_later_hits = self.gather(m.node, rule, key, bucket.series.at(now), now);
        let history = &self.history;
        let (timeline, outdated) = self.rates.timelines(m, rule, bucket.widest(), history);
        let outdated_ticks = outdated.map(|timeline| {
            let refill = timeline.refill(history, bucket.series, now);
            let replay = bucket.replay(&refill, now);
            replay.run(history.iter()).debt_ticks()
        });
        let refill = timeline.refill(history, bucket.series, now);
        let replay = bucket.replay(&refill, now);
        let replayed = replay.run(history.iter());
        let carried = self.carried.debt_ticks(rule, key, &replay, history);
        // Reading the timeline can reveal a late change of rate. All rows are then replayed again.
        self.needs_rescan |= self.rates.take_change();
        Debt {
            ticks: replayed.debt_ticks().max(carried),
            replayed,
            refill,
            outdated_ticks,
            has_later_hits,
        }
    }

    /// Collects a key's history in order, and subtracts its refunds. A member whose clock is ahead
    /// can send records for a future interval. Those are left out, and a timer replays the key
    /// later. Returns whether any of them are hits.
    fn gather(
        &mut self,
        node: &Node,
        rule: RuleIdx,
        key: Key,
        current: Interval,
        now: ClusterTime,
    ) -> bool {
        self.history.clear();
        let (mut early, mut has_later_hits) = (false, false);
        node.each_record(rule, key, &mut |interval, record| {
            let due = match record {
                Record::Hits { first_at, .. } => first_at < current.after(1),
                Record::Checkpoint(_) => interval.start <= now,
            };
            if due {
                self.history.push((interval, record));
            } else {
                early = true;
                has_later_hits |= matches!(record, Record::Hits { .. });
            }
        });
        self.history.sort_unstable_by_key(order);
        if early {
            self.wake(current.after(1), rule, key);
        }
        self.refunds.clear();
        if self.has_refunds(rule) && !self.history.is_empty() {
            node.each_record(rule, key.refunds(), &mut |interval, record| {
                if matches!(record, Record::Hits { .. }) {
                    self.refunds.push((interval, record));
                }
            });
            self.refunds.sort_unstable_by_key(order);
            cancel(&mut self.history, &self.refunds);
        }
        has_later_hits
    }

    /// Keeps a `debt` that would expire with intervals narrower than this member's. spec: bkt-14
    fn carry_debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        replay: &Replay<'_>,
        debt: u64,
        anchor: Option<Interval>,
    ) {
        // While a starting member catches up (`holds_keys`), the history may be incomplete. So a
        // key with narrow intervals is set aside, and replayed again later.
        if self.catch_up.holds_keys(m.node) {
            let mut widths = self.history.iter().map(|(interval, _)| interval.width_ns);
            if widths.any(|width_ns| width_ns < replay.series.width_ns) {
                self.hold(rule, key);
            }
            return;
        }
        let tat = debt.cast_signed();
        let missing = self
            .carried
            .update(rule, key, replay, &self.history, tat, anchor);
        if let Some((interval, tat)) = missing.checkpoint {
            let checkpoint = replay.gross_checkpoint(interval, tat, &self.refunds);
            m.node.record(rule, key, interval, checkpoint, m.now);
        }
        if let Some(at) = missing.wake_at {
            self.wake(at, rule, key);
        }
    }

    /// Writes a checkpoint before the intervals that a debt depends on expire, or sets a timer for
    /// that. Once the anchor is 11 intervals old, the debt as of 5 intervals ago becomes the
    /// checkpoint and the new anchor. Newer hits may not have replicated yet, and they add to it.
    /// spec: bkt-5
    ///
    /// Hits that arrive after their interval has expired are forgiven, which bounds the debt after
    /// a partition.
    fn keep_debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        replay: &Replay<'_>,
        replayed: Replayed,
    ) {
        let Some(mut anchor) = replayed.anchor else {
            return;
        };
        // `carry_debt` keeps the debts of narrower intervals.
        let is_carried = anchor.width_ns < replay.series.width_ns;
        if is_carried || !outlives(replay, replayed, anchor) {
            return;
        }
        if replay.now >= anchor.after(RENEW_INTERVALS) {
            // A starting member waits for the whole history, unless the debt would be lost.
            let is_last_call = replay.now >= anchor.after(OUTLIVE_INTERVALS);
            if self.catch_up.holds_keys(m.node) && !is_last_call {
                return self.wake(anchor.at(replay.now).after(1), rule, key);
            }
            anchor = replay
                .series
                .at(replay.now - length_ns(replay.series, SETTLED_INTERVALS));
            let settled = self.history.iter();
            let settled = settled.take_while(|entry| order(entry) < anchor.after(1));
            let checkpoint =
                replay.gross_checkpoint(anchor, replay.run(settled).tat, &self.refunds);
            m.node.record(rule, key, anchor, checkpoint, m.now);
        }
        if outlives(replay, replayed, anchor) {
            self.wake(anchor.after(RENEW_INTERVALS), rule, key);
        }
    }

    /// The ticks that a key owes by its history. `None` if the key has no refunds, or if a starting
    /// member may still lack part of the history.
    pub(super) fn refunded_debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
    ) -> Option<u64> {
        if !self.has_refunds(rule) || self.catch_up.holds_rows(m.node) || m.node.is_restoring() {
            return None;
        }
        if Self::recorded_hits(m.node, rule, key.refunds()) == 0 {
            return None;
        }
        let bucket = *self.rules.get(&rule)?;
        Some(self.debt(m, &bucket, rule, key).ticks)
    }

    /// Writes a checkpoint for a key with refunds, if `hits`, which were just recorded, have not
    /// added to the debt that the history gave `before`.
    ///
    /// Hits add to a checkpoint only once its interval has ended, so until then each hit needs a
    /// new one. Other keys take that from their row. But the row of a refunded key may have yet to
    /// be lowered by a peer's refund. Its checkpoint is therefore `before` plus the new hits, and
    /// at most the row's debt. The tolerance of 1% does not apply.
    pub(super) fn add_to_refunded_debt<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        before: u64,
        hits: u64,
    ) {
        let now = m.now.cluster;
        let Some(&bucket) = self.rules.get(&rule) else {
            return;
        };
        let Some(level) = m.table.merge_level(rule, key, 0, now) else {
            return;
        };
        let charged = before.saturating_add(hits << bucket.plan.tick_shift());
        let owed = charged.min(level.debt_ticks);
        let shown = self.debt(m, &bucket, rule, key);
        // A difference of up to an eighth of a hit gets no checkpoint. The margin is that small
        // because the difference is lost: the next hit starts from the history again.
        let least_ticks = (1 << bucket.plan.tick_shift()) / 8;
        if owed > shown.ticks + least_ticks {
            // `through` is in the latest interval whose hits the row's debt can include.
            let interval = bucket.series.at(level.through);
            let replay = bucket.replay(&shown.refill, now);
            let checkpoint = replay.gross_checkpoint(interval, owed.cast_signed(), &self.refunds);
            m.node.record(rule, key, interval, checkpoint, m.now);
        }
    }

    /// Records and frees a row if it is a *seed*, and returns whether it was one.
    ///
    /// When a key changes its plan (tier), the new plan's row begins with the hits that the key
    /// owes. The request that does this leaves the same debt in a seed, a row under a derived key.
    /// That debt becomes a checkpoint of the interval before the change. Checkpoints merge by
    /// maximum and precede the next interval's hits, so the debt counts once however many members
    /// bring it over, and all later hits add to it. spec: bkt-16
    pub(super) fn absorb_seed<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        seed: &DirtyRow,
    ) -> bool {
        let Some(key) = seeded_by(seed.key) else {
            return false;
        };
        let rule = seed.rule;
        // A finished seed has the reserved count `SEED_HITS`, dated at the change of plan.
        let seeded = seed
            .intervals()
            .filter(|(_, hits)| *hits == SEED_HITS)
            .max();
        let (Some((seeded_at, _)), Some(&bucket)) = (seeded, self.rules.get(&rule)) else {
            return false;
        };
        let now = m.now.cluster;
        let level = m.table.merge_level(rule, seed.key, 0, now);
        m.table.clear_key(rule, seed.key);
        let ticks = level.map_or(0, |level| level.debt_ticks);
        if ticks == 0 {
            return true;
        }
        let interval = bucket.series.at(seeded_at);
        let refill = self.debt(m, &bucket, rule, key).refill;
        // The key may have had this plan earlier in the interval. The seed includes those hits, and
        // a replay adds them after the checkpoint, so they are subtracted here.
        let history = self.history.iter();
        let earlier = history.filter(|entry| (interval.start..seeded_at).contains(&date(entry)));
        let tat = ticks.cast_signed() - (sum_hits(earlier) << bucket.plan.tick_shift());
        let before = interval.at(interval.start.saturating_sub(1));
        let replay = bucket.replay(&refill, now);
        let checkpoint = replay.gross_checkpoint(before, tat, &self.refunds);
        m.node.record(rule, key, before, checkpoint, m.now);
        self.replay(m, rule, key, false);
        true
    }
}

/// Whether a debt lasts until `interval` is about to expire.
fn outlives(replay: &Replay<'_>, replayed: Replayed, interval: Interval) -> bool {
    replayed.tat > replay.ticks(interval.after(OUTLIVE_INTERVALS)).max(0)
}

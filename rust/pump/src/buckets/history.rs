//! Replays one key's history into its row, and writes the checkpoints that the history needs.
//! spec: bkt-4 to bkt-6

use gabion_node::{Node, Record, Slot};
use gabion_rule::own_limits::buckets::{SEED_HITS, seeded_by};
use gabion_rule::{Key, RuleIdx};
use gabion_table::DirtyRow;

use super::{Bucket, Buckets, Member};
use crate::counters::Counters;
use crate::rates::is_marker;
use crate::replay::{Refill, Replay, Replayed, cancel, date_ns, order, sum_hits};

/// After this many slots, which is at least a second, a slot's hits are assumed to have replicated.
const SETTLED_SLOTS: u32 = 5;
/// Debt that depends on a slot this old gets a checkpoint ...
const RENEW_SLOTS: u32 = 11;
/// ... if it would last until the slot is this old, shortly before it expires.
const OUTLIVE_SLOTS: u32 = Slot::LIVE - 2;

/// What a key owes by its history.
pub(super) struct Debt {
    /// The greater of `replayed` and what is carried over a change of rate.
    pub(super) ticks: u64,
    replayed: Replayed,
    /// What applies to `replayed`.
    refill: Refill,
    /// What `replayed` would be under an outdated timeline.
    outdated_ticks: Option<u64>,
}

impl Buckets {
    pub(super) fn replay_key<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        own_row: bool,
        may_lower: bool,
    ) {
        let Some(&bucket) = self.rules.get(&rule) else {
            return;
        };
        let Bucket { plan, series, long } = bucket;
        if is_marker(key) {
            self.rates.refresh(m, rule, bucket.widest());
            self.needs_rescan |= self.rates.take_change();
            return;
        }
        if self.postpone(m, rule, key) {
            return;
        }
        let now_ns = m.now.cluster_ns;
        let Debt {
            ticks: debt,
            mut replayed,
            refill,
            outdated_ticks,
        } = self.debt(m, &bucket, rule, key);
        let replay = bucket.replay(&refill, now_ns);
        let has_refunds = !self.refunds.is_empty();
        let own_row = own_row && !has_refunds;
        let announced = |key, at_ns| self.announced(m, rule, key, at_ns);
        let tolerance = bucket.tolerance_ticks(m.node.has_legacy_peer());
        // A row that owes more than the outdated replay did not get its debt from that.
        let is_outdated = outdated_ticks.is_some_and(|ticks| {
            let level = m.table.merge_level(rule, key, 0, now_ns);
            ticks > debt && level.is_some_and(|level| level.debt_ticks <= ticks + tolerance)
        });
        if has_refunds && may_lower || is_outdated {
            m.table.lower_level(rule, key, debt, &announced, now_ns);
        }
        let level = m.table.merge_net_level(rule, key, debt, &announced, now_ns);
        if debt > 0 {
            self.raised.insert(key);
        }
        self.carry_debt(m, rule, key, &replay, debt, replayed.anchor);
        // spec: bkt-6
        if let Some(level) = level.filter(|level| own_row && level.debt_ticks > debt + tolerance) {
            let slot = series.at(level.through_ns);
            let tat = level.debt_ticks as i64;
            m.node
                .record(rule, key, slot, replay.checkpoint(slot, tat), m.now);
            if replayed.debt_ticks() == 0 {
                replayed = Replayed {
                    tat,
                    anchor: Some(slot),
                };
            }
        }
        let debt = level.map_or(debt, |level| level.debt_ticks);
        let lasts_long = own_row && debt > plan.ticks(series.after_ns(RENEW_SLOTS));
        if lasts_long && let Some(long) = long {
            let slot = long.at(now_ns);
            m.node
                .record(rule, key, slot, replay.coarse_checkpoint(slot, debt), m.now);
        }
        let used = debt.div_ceil(1 << plan.tick_shift());
        self.saw_half_used |= used >= u64::from(plan.burst() / 2);
        m.node.reconsider(rule, key, series.at(now_ns), used);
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
        let now_ns = m.now.cluster_ns;
        self.gather(m.node, rule, key, bucket.series.at(now_ns), now_ns);
        let history = &self.history;
        let (timeline, outdated) = self.rates.timelines(m, rule, bucket.widest(), history);
        let outdated_ticks = outdated.map(|timeline| {
            let refill = timeline.refill(history, bucket.series, now_ns);
            let replay = bucket.replay(&refill, now_ns);
            replay.run(history.iter()).debt_ticks()
        });
        let refill = timeline.refill(history, bucket.series, now_ns);
        let replay = bucket.replay(&refill, now_ns);
        let replayed = replay.run(history.iter());
        let carried = self.carried.debt_ticks((rule, key), &replay, history);
        self.needs_rescan |= self.rates.take_change();
        Debt {
            ticks: replayed.debt_ticks().max(carried),
            replayed,
            refill,
            outdated_ticks,
        }
    }

    /// Collects a key's history in order, and subtracts its refunds. Records from a faster clock
    /// are deferred until they are due.
    fn gather(&mut self, node: &Node, rule: RuleIdx, key: Key, current: Slot, now_ns: u64) {
        self.history.clear();
        let mut early = false;
        node.each_record(rule, key, &mut |slot, record| {
            let due = match record {
                Record::Hits { first_ns, .. } => first_ns < current.after_ns(1),
                Record::Checkpoint(_) => slot.start_ns <= now_ns,
            };
            if due {
                self.history.push((slot, record));
            } else {
                early = true;
            }
        });
        self.history.sort_unstable_by_key(order);
        if early {
            self.wake(current.after_ns(1), rule, key);
        }
        self.refunds.clear();
        if self.has_refunds(rule) && !self.history.is_empty() {
            node.each_record(rule, key.refunds(), &mut |slot, record| {
                if matches!(record, Record::Hits { .. }) {
                    self.refunds.push((slot, record));
                }
            });
            self.refunds.sort_unstable_by_key(order);
            cancel(&mut self.history, &self.refunds);
        }
    }

    /// Keeps a `debt` that would expire with slots narrower than this member's. spec: bkt-14
    fn carry_debt<T: ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        replay: &Replay<'_>,
        debt: u64,
        anchor: Option<Slot>,
    ) {
        if self.catch_up.holds_keys(m.node) {
            let mut widths = self.history.iter().map(|(slot, _)| slot.width_ns);
            if widths.any(|width_ns| width_ns < replay.series.width_ns) {
                self.hold(rule, key);
            }
            return;
        }
        let tat = debt.cast_signed();
        let missing = self
            .carried
            .update((rule, key), replay, &self.history, tat, anchor);
        if let Some((slot, tat)) = missing.checkpoint {
            let checkpoint = replay.gross_checkpoint(slot, tat, &self.refunds);
            m.node.record(rule, key, slot, checkpoint, m.now);
        }
        if let Some(at_ns) = missing.wake_ns {
            self.wake(at_ns, rule, key);
        }
    }

    /// Writes a checkpoint before the slots that a debt depends on expire. spec: bkt-5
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
        let is_carried = anchor.width_ns < replay.series.width_ns;
        if is_carried || !outlives(replay, replayed, anchor) {
            return;
        }
        if replay.now_ns >= anchor.after_ns(RENEW_SLOTS) {
            let is_last_call = replay.now_ns >= anchor.after_ns(OUTLIVE_SLOTS);
            if self.catch_up.holds_keys(m.node) && !is_last_call {
                return self.wake(anchor.at(replay.now_ns).after_ns(1), rule, key);
            }
            anchor = replay
                .series
                .at(replay.now_ns - replay.series.after_ns(SETTLED_SLOTS));
            let settled = self.history.iter();
            let settled = settled.take_while(|entry| order(entry) < anchor.after_ns(1));
            let checkpoint =
                replay.gross_checkpoint(anchor, replay.run(settled).tat, &self.refunds);
            m.node.record(rule, key, anchor, checkpoint, m.now);
        }
        if outlives(replay, replayed, anchor) {
            self.wake(anchor.after_ns(RENEW_SLOTS), rule, key);
        }
    }

    /// The ticks that a key owes by its history, if that is complete and has refunds.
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

    /// Writes a checkpoint if `hits`, which were just recorded, have not added to the debt that the
    /// history gave `before`. It never exceeds the row's debt.
    pub(super) fn add_to_refunded_debt<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        rule: RuleIdx,
        key: Key,
        before: u64,
        hits: u64,
    ) {
        let now_ns = m.now.cluster_ns;
        let Some(&bucket) = self.rules.get(&rule) else {
            return;
        };
        let Some(level) = m.table.merge_level(rule, key, 0, now_ns) else {
            return;
        };
        let charged = before.saturating_add(hits << bucket.plan.tick_shift());
        let owed = charged.min(level.debt_ticks);
        let shown = self.debt(m, &bucket, rule, key);
        // Whatever this leaves out is lost, since the next hit starts from the history again.
        let least_ticks = (1 << bucket.plan.tick_shift()) / 8;
        if owed > shown.ticks + least_ticks {
            let slot = bucket.series.at(level.through_ns);
            let replay = bucket.replay(&shown.refill, now_ns);
            let checkpoint = replay.gross_checkpoint(slot, owed.cast_signed(), &self.refunds);
            m.node.record(rule, key, slot, checkpoint, m.now);
        }
    }

    /// Records and frees a row if it is a seed, and returns whether it was one.
    pub(super) fn absorb_seed<T: Counters + ?Sized>(
        &mut self,
        m: &mut Member<'_, T>,
        seed: &DirtyRow,
    ) -> bool {
        let Some(key) = seeded_by(seed.key) else {
            return false;
        };
        let rule = seed.rule;
        let seeded = seed.slots().filter(|(_, hits)| *hits == SEED_HITS).max();
        let (Some((seeded_ns, _)), Some(&bucket)) = (seeded, self.rules.get(&rule)) else {
            return false;
        };
        let now_ns = m.now.cluster_ns;
        let level = m.table.merge_level(rule, seed.key, 0, now_ns);
        m.table.clear_key(rule, seed.key);
        let ticks = level.map_or(0, |level| level.debt_ticks);
        if ticks == 0 {
            return true;
        }
        let slot = bucket.series.at(seeded_ns);
        let refill = self.debt(m, &bucket, rule, key).refill;
        // The key may have had this plan earlier in the slot. The seed includes those hits.
        let history = self.history.iter();
        let earlier = history.filter(|entry| (slot.start_ns..seeded_ns).contains(&date_ns(entry)));
        let tat = ticks.cast_signed() - (sum_hits(earlier) << bucket.plan.tick_shift());
        let before = slot.at(slot.start_ns.saturating_sub(1));
        let replay = bucket.replay(&refill, now_ns);
        let checkpoint = replay.gross_checkpoint(before, tat, &self.refunds);
        m.node.record(rule, key, before, checkpoint, m.now);
        self.replay(m, rule, key, false);
        true
    }
}

/// Whether a debt lasts until `slot` is about to expire.
fn outlives(replay: &Replay<'_>, replayed: Replayed, slot: Slot) -> bool {
    replayed.tat > replay.ticks(slot.after_ns(OUTLIVE_SLOTS)).max(0)
}

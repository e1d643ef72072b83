//! Refunds hits. Replicated counts only grow, so a key's refunds are counted under a second key
//! (`Key::refunds`), which is replicated and saved like any other. spec: bud-5
//!
//! A window subtracts the refunds when it is read. A token bucket's debt is lowered at once, and
//! the second key's row only carries the refund to the driver, which replays the hits of all
//! members. Local hits and refunds that the driver has collected are *announced*. A replay allows
//! for those that are not, so that it undoes neither. spec: bud-7
//!
//! Reading a second key costs time, so it is done only for rules that have had a refund. A bit in
//! the header says so locally. Each refund also counts the fixed key `Key::REFUND_MARK`, whose
//! replication tells the other members. spec: bud-6
//!
//! A refund is cut to what the member sees as used. Refunds that race at several members can still
//! exceed the usage, which then reads as zero until later hits of that epoch make up for it.

use gabion_admit::limits::CLOSED_BUCKETS_MAX;
use gabion_admit::{GcraPlan, Outcome, Verdict, WindowPlan};
use gabion_rule::{ClusterTime, Key, Mode, RuleIdx};

use crate::charge::{Act, RowOp};
use crate::layout::{AT_REFUNDS, HEAD, NARROW_LIMIT, Sub};
use crate::limits::CLAIM_ATTEMPTS_MAX;
use crate::mem::Mem;
use crate::row::ByAge;
use crate::word::{NARROW, TAT_MASK, tat_ahead, with_tat};
use crate::{Charge, Table};

/// Tells how many local hits of a key the driver has collected, in the interval of the given time.
pub type Announced<'a> = &'a dyn Fn(Key, ClusterTime) -> u32;

/// A rule's bit in [`AT_REFUNDS`], chosen by a hash that identifies its counters across reloads.
/// For a token bucket that is its *lineage*, which also survives a change of rate or burst. If
/// two rules share a bit, the only effect is that both take the slower path.
fn bit(sub: &Sub) -> u64 {
    1 << (sub.plan.lineage().unwrap_or(sub.identity.short()) % 64)
}

impl<M: Mem> Table<M> {
    /// Whether any rule has had refunds. If none has, a decision can skip [`Table::has_refunds`].
    #[inline(always)]
    pub fn has_any_refunds(&self) -> bool {
        self.mem.load(AT_REFUNDS) != 0
    }

    /// Whether decisions on a rule must allow for [`Table::refunded`]. Takes one load.
    #[inline(always)]
    pub fn has_refunds(&self, rule: RuleIdx) -> bool {
        let bits = self.mem.load(AT_REFUNDS);
        bits != 0 && self.sub(rule).is_some_and(|sub| bits & bit(sub) != 0)
    }

    /// Makes [`Table::has_refunds`] true for the life of the counters. It reads first, so that
    /// repeated calls do not write to a word that all workers read.
    pub fn expect_refunds(&self, rule: RuleIdx) {
        let Some(sub) = self.sub(rule) else {
            return;
        };
        if !self.has_refunds(rule) {
            self.mem.fetch_or(AT_REFUNDS, bit(sub));
        }
    }

    /// How many of the hits that [`Table::read`] shows for a window have been refunded. It also
    /// empties the row's head if that is about to saturate, since refunds let the count pass the
    /// limit.
    pub fn refunded(&self, rule: RuleIdx, key: Key, now: ClusterTime) -> u64 {
        let Some((sub, plan)) = self.window(rule) else {
            return 0;
        };
        if !self.has_refunds(rule) {
            return 0;
        }
        self.spill(sub, plan, key, now);
        let (charged, net) = self.net_history(sub, plan, key, now);
        let (_, into_ns) = plan.split(now);
        plan.sum(&charged, into_ns) - plan.sum(&net, into_ns)
    }

    /// Lets a key's count pass its rule's limit many times over, as after a grant.
    pub fn make_room(&self, rule: RuleIdx, key: Key, now: ClusterTime) {
        if let Some((sub, plan)) = self.window(rule) {
            self.spill(sub, plan, key, now);
        }
    }

    /// The time until `hits` fit under `limit` in a window, allowing for refunds.
    pub fn net_wait_ns(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        limit: u32,
        now: ClusterTime,
    ) -> Option<u64> {
        let (sub, plan) = self.window(rule)?;
        let (_, net) = self.net_history(sub, plan, key, now);
        let plan = plan.with_limit(limit);
        let (_, into_ns) = plan.split(now);
        Some(plan.wait_ns(&net, into_ns, hits))
    }

    /// The verdict on `hits` under `limit` after refunds, without charging. The part of the limit
    /// that a `strict` rule allots to this member is not checked. `None` if the hits would be
    /// admitted uncounted, as under a broken clock.
    pub fn net_verdict(
        &self,
        rule: RuleIdx,
        key: Key,
        hits: u32,
        limit: u32,
        now: ClusterTime,
    ) -> Option<Verdict> {
        let refunded = self.refunded(rule, key, now);
        // The row still counts the refunded hits, so the limit is raised by as many.
        let raised = u32::try_from(u64::from(limit) + refunded).unwrap_or(u32::MAX);
        let charge = Charge::new(rule, key, hits, Mode::Enforce, 0).with_limit(raised);
        let mut charges = [charge.peeking().ignoring_shares(true)];
        let denied = self.denies(&mut charges, now);
        let mut verdict = charges[0].verdict;
        // Report the real limit, and the usage and the wait after refunds.
        if refunded > 0 {
            verdict.reading.limit = limit;
            verdict.reading.used = verdict.reading.used.saturating_sub(refunded);
            verdict.retry_after_ns = if denied {
                self.net_wait_ns(rule, key, hits, limit, now).unwrap_or(0)
            } else {
                0
            };
        }
        charges[0].fail_open.is_none().then_some(verdict)
    }

    /// Refunds up to `hits` of a key's usage under `limit`, and returns how many. A rule whose
    /// limit members divide into shares (`strict`) refunds none.
    pub fn refund(&self, rule: RuleIdx, key: Key, hits: u32, limit: u32, now: ClusterTime) -> u32 {
        let Some(sub) = self.sub(rule).filter(|sub| !sub.shares) else {
            return 0;
        };
        self.expect_refunds(rule);
        let refunded = match (sub.plan.as_window(), sub.gcra()) {
            (Some(plan), _) => self.refund_window(sub, plan, key, hits, limit, now),
            (_, Some(plan)) => self.refund_bucket(sub, plan, key, hits, now),
            _ => None,
        };
        refunded.unwrap_or(0)
    }

    /// Lowers a token bucket's debt to the `ticks` that the driver has replayed, if it is higher.
    /// The replay lacks the local hits and refunds that are not `announced`, so those hits are
    /// added to `ticks` and those refunds subtracted.
    pub fn lower_level(
        &self,
        rule: RuleIdx,
        key: Key,
        ticks: u64,
        announced: Announced<'_>,
        now: ClusterTime,
    ) {
        let Some(sub) = self.sub(rule) else { return };
        let Some(plan) = sub.gcra() else { return };
        self.lower(sub, plan, key, now, &|debt| {
            let charged = ticks + self.unannounced_ticks(sub, plan, key, announced, now);
            let refunded = self.unannounced_ticks(sub, plan, key.refunds(), announced, now);
            debt.min(charged.saturating_sub(refunded))
        });
    }

    /// The local hits in a key's row beyond those `announced`, in ticks; 0 if the rule has had no
    /// refund.
    pub(crate) fn unannounced_ticks(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        key: Key,
        announced: Announced<'_>,
        now: ClusterTime,
    ) -> u64 {
        if !self.has_refunds(sub.rule) {
            return 0;
        }
        let Some(spot) = self.live(sub, key, now) else {
            return 0;
        };
        let mut missing = 0;
        for (first_hit, hits) in self.local_intervals(sub, plan, spot, now) {
            missing += u64::from(hits.saturating_sub(announced(key, first_hit)));
        }
        missing << plan.tick_shift()
    }

    /// The rule and its plan, if it is a window.
    pub(crate) fn window(&self, rule: RuleIdx) -> Option<(&Sub, &WindowPlan)> {
        self.sub(rule)
            .and_then(|sub| Some((sub, sub.plan.as_window()?)))
    }

    /// A key's local and remote hits by age in epochs, youngest first.
    pub(crate) fn history(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        key: Key,
        now: ClusterTime,
    ) -> ByAge {
        match self.live(sub, key, now) {
            Some(spot) => self.by_age(sub, plan, spot, now),
            None => [0; CLOSED_BUCKETS_MAX + 1],
        }
    }

    /// A key's hits by age, before and after its refunds.
    pub(crate) fn net_history(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        key: Key,
        now: ClusterTime,
    ) -> (ByAge, ByAge) {
        let charged = self.history(sub, plan, key, now);
        let refunds = self.history(sub, plan, key.refunds(), now);
        let mut net = charged;
        plan.cancel(&mut net[..=usize::from(plan.closed)], &refunds);
        (charged, net)
    }

    /// Charges the refund to the second key, under a limit that keeps refunds within the key's
    /// usage. Returns the hits refunded, or `None` if every attempt lost a race.
    fn refund_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        key: Key,
        hits: u32,
        limit: u32,
        now: ClusterTime,
    ) -> Option<u32> {
        self.spill(sub, plan, key.refunds(), now);
        let (_, into_ns) = plan.split(now);
        for _ in 0..CLAIM_ATTEMPTS_MAX {
            // Read first, so that a concurrent refund of the same hits makes the charge fail.
            let before = plan.sum(&self.history(sub, plan, key.refunds(), now), into_ns);
            let (_, net) = self.net_history(sub, plan, key, now);
            let used = plan.sum(&net, into_ns);
            // Refunds may rise to `most` in all: with 3 refunded and 5 still used, to 8. They are
            // also capped so that the limit, raised by all refunds, still fits in 32 bits.
            let most = (before + used).min((u32::MAX - limit).into());
            let hits = u32::try_from(most.saturating_sub(before))
                .map_or(hits, |refundable| refundable.min(hits));
            if hits == 0 {
                return Some(0);
            }
            // Tell the other members that this rule has refunds.
            let mark = RowOp::of(1, None, Act::Saturate);
            let spot = self.live_or_claimed(sub, Key::REFUND_MARK, now).ok();
            self.charge(sub, Key::REFUND_MARK, mark, spot.into(), now);
            let op = RowOp::of(hits, most.try_into().ok(), Act::Enforce);
            let spot = self.live_or_claimed(sub, key.refunds(), now).ok();
            let (verdict, fail_open) = self.charge(sub, key.refunds(), op, spot.into(), now);
            // There was no row for the refund, so nothing was refunded.
            if fail_open.is_some() {
                return Some(0);
            }
            if verdict.outcome == Outcome::Allowed {
                return Some(hits);
            }
        }
        None
    }

    /// Empties a narrow (24-bit) head before it can saturate, once its count has reached 2^23.
    ///
    /// Refunds let a count pass the limit many times over. The key therefore moves to a new row,
    /// which holds all its hits as *remote totals*: the words for the peers' counts, which have 32
    /// bits. The driver handles that as an eviction. Those totals are finite too, so once a key's
    /// refunds in one window, plus its limit, reach 2^32 units, further refunds are refused.
    // defines: bud-8
    pub(crate) fn spill(&self, sub: &Sub, plan: &WindowPlan, key: Key, now: ClusterTime) {
        let Some(spot) = self.live(sub, key, now) else {
            return;
        };
        if sub.format != NARROW || NARROW.count(spot.head) < NARROW_LIMIT.into() {
            return;
        }
        let by_age = self.by_age(sub, plan, spot, now);
        let (now_epoch, _) = plan.split(now);
        let epochs = (0..=now_epoch).rev();
        let previous = self.read_previous(sub.rule, key, now);
        if self.release(sub, spot) {
            for (epoch, total) in epochs.zip(by_age).filter(|(_, total)| *total > 0) {
                self.publish_remote_or_claim(sub.rule, key, epoch, total, now);
            }
            // A fixed window also keeps its previous period, for usage exports.
            self.restore_previous(sub.rule, key, previous, now);
        }
    }

    /// Lowers the debt by up to `hits`, and records that for replication.
    fn refund_bucket(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        key: Key,
        hits: u32,
        now: ClusterTime,
    ) -> Option<u32> {
        let spot = self.live(sub, key, now)?;
        let ahead = tat_ahead(spot.head & TAT_MASK, plan.ticks(now));
        let ticks = (u64::from(hits) << plan.tick_shift()).min(self.debt(sub, plan, spot, ahead));
        // No more than the debt is refunded. A hit that has partly refilled counts as a whole one.
        let hits = u32::try_from(ticks.div_ceil(1 << plan.tick_shift())).ok()?;
        // Recorded first, so that a driver that sees the lower debt does not raise it again.
        let mut line_indexes = [None; 2];
        if ticks > 0 {
            line_indexes = [
                self.record_local(sub, plan, Key::REFUND_MARK, 1, now),
                self.record_local(sub, plan, key.refunds(), hits, now),
            ];
        }
        self.lower(sub, plan, key, now, &|debt| debt.saturating_sub(ticks));
        // Flag the two rows for the driver, now that the debt has been lowered.
        for line_index in line_indexes.into_iter().flatten() {
            self.mark_reserved(line_index);
        }
        Some(hits)
    }

    /// Adds hits for replication to a token bucket's row, without debt. Returns the row's
    /// position in the table, which the caller must flag for the driver.
    pub(crate) fn record_local(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        key: Key,
        hits: u32,
        now: ClusterTime,
    ) -> Option<usize> {
        let spot = self.live_or_claimed(sub, key, now).ok()?;
        self.note_first_hit(sub, plan, spot, now);
        self.add_local(sub, plan, NARROW, spot, hits, now);
        Some(spot.line_index)
    }

    /// Replaces a token bucket's debt by what `new` makes of it, which must not be higher. It
    /// starts again if a worker changes the head, and gives up if the row is freed or reused.
    fn lower(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        key: Key,
        now: ClusterTime,
        new: &dyn Fn(u64) -> u64,
    ) {
        let Some(mut spot) = self.live(sub, key, now) else {
            return;
        };
        let now_ticks = plan.ticks(now);
        loop {
            let debt = self.debt(sub, plan, spot, tat_ahead(spot.head & TAT_MASK, now_ticks));
            let lowered = new(debt);
            if lowered == debt {
                return;
            }
            let head = with_tat(spot.head, now_ticks.wrapping_add(lowered));
            match self
                .mem
                .cas(sub.row(spot.line_index) + HEAD, spot.head, head)
            {
                Err(head) if NARROW.same_owner(head, spot.head) => spot.head = head,
                _ => return,
            }
        }
    }
}

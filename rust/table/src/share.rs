//! Enforces a member's share of a window's limit under `pace: strict`, as a [`Gate`] on hits that
//! fit the limit. [`Pacing`] has the arithmetic and the guarantee.

use crate::Table;
use crate::charge::{Act, Gate, RowOp};
use crate::layout::{AT_COMPLETE_SINCE, AT_MEMBERSHIP, HEAD, Sub};
use crate::limits::CLOCK_SLACK_NS;
use crate::mem::Mem;
use crate::row::{EpochTime, View, window_reading};
use crate::stats::Stat;
use crate::word::{HeadFormat, Spot};
use gabion_admit::{Pacing, Verdict, WindowPlan};
use gabion_rule::ClusterTime;

/// The gate that enforces a share, for one decision.
struct Shares<'t, M: Mem> {
    table: &'t Table<M>,
    sub: &'t Sub,
    plan: &'t WindowPlan,
    fmt: HeadFormat,
    now: ClusterTime,
}

impl<M: Mem> Gate<M> for Shares<'_, M> {
    fn wait_ns(&self, spot: Spot, view: &View, hits: u32, act: Act) -> Option<u64> {
        match self.plan.pacing {
            // The default pace has no shares.
            Pacing::Fast => None,
            Pacing::Strict { .. } => self.strict_wait_ns(spot, view, hits, act),
        }
    }
}

impl<M: Mem> Shares<'_, M> {
    /// The wait if `hits` exceed this member's fixed share, or if its earlier hits in the window
    /// are unknown. spec: pace-5, pace-6
    fn strict_wait_ns(&self, spot: Spot, view: &View, hits: u32, act: Act) -> Option<u64> {
        if view.void {
            if matches!(act, Act::Enforce | Act::Saturate) {
                // The head is far in the future (void), because the clock stepped back, so its
                // count is lost. Record that, then restart the head. If the CAS fails, another
                // worker has restarted it.
                self.table.forget_before(self.now);
                let head = self.sub.row(spot.line_index) + HEAD;
                let restarted = self.fmt.with(spot.head, view.epoch, 0);
                let _ = self.table.mem.cas(head, spot.head, restarted);
            }
            return Some(self.plan.bucket_ns);
        }
        if let Some(wait) = self.table.unknown_ns(self.plan, self.now) {
            return Some(wait);
        }
        let part = self.plan.pacing.part_of(self.plan.limit);
        let epoch_time = EpochTime::of(self.plan, self.now);
        let own = self
            .table
            .local_used(self.sub, self.plan, self.fmt, spot, epoch_time);
        if own.saturating_add(u64::from(hits)) <= u64::from(part) {
            return None;
        }
        // The share is used up: wait until the current bucket ends, and at least 1 ns.
        Some(self.plan.bucket_ns - view.into_ns.min(self.plan.bucket_ns - 1))
    }
}

impl<M: Mem> Table<M> {
    /// [`Table::charge_window`] for rules with shares. `None` if the row was freed or reused
    /// meanwhile, so that the caller looks the key up again.
    #[inline(never)]
    pub(crate) fn charge_shared(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        op: RowOp,
        now: ClusterTime,
    ) -> Option<Verdict> {
        let plan = &op.limit.map_or(*plan, |limit| plan.with_limit(limit));
        let shares = Shares {
            table: self,
            sub,
            plan,
            fmt,
            now,
        };
        let mut verdict = self.charge_window(sub, plan, fmt, spot, op.hits, op.act, now, shares)?;
        // Report no more as remaining than this member may still admit.
        if let Pacing::Strict { .. } = plan.pacing {
            let head = self.mem.load(sub.row(spot.line_index) + HEAD);
            if fmt.same_owner(head, spot.head) {
                let spot = Spot { head, ..spot };
                let own = self.local_used(sub, plan, fmt, spot, EpochTime::of(plan, now));
                let part = u64::from(plan.pacing.part_of(plan.limit)).saturating_sub(own);
                let left = u64::from(verdict.reading.remaining).min(part);
                verdict.reading.remaining = u32::try_from(left).unwrap_or(u32::MAX);
            }
        }
        Some(verdict)
    }

    /// Denies by this member's share, although the limit is not reached. `remaining` is 0. A check
    /// of 0 hits gets the same reading, but is allowed. `None` if the row was reused since it was
    /// read. spec: pace-8
    #[cold]
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn deny_share(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        view: &View,
        hits: u32,
        act: Act,
        wait_ns: u64,
        now: ClusterTime,
    ) -> Option<Verdict> {
        if !self.still_alive(sub, fmt, spot) {
            return None;
        }
        // A recent denial protects the row from eviction.
        if act != Act::Read && hits > 0 {
            self.mark_denied(sub, spot.line_index, plan.split(now).0);
        }
        if act == Act::Enforce && hits > 0 {
            self.note(Stat::ShareDenials, 1);
        }
        let mut reading = window_reading(plan, EpochTime::of(plan, now), view, view.used);
        reading.remaining = 0;
        reading.reset_ns = wait_ns;
        if hits == 0 {
            return Some(Verdict::allowed(reading));
        }
        Some(Verdict::denied(reading, wait_ns))
    }

    /// Records the number of live members. Only the table's driver may call this.
    pub fn set_members(&self, members: u64) {
        if self.members() != members {
            self.mem.swap(AT_MEMBERSHIP, members);
        }
    }

    /// The number of live members, including this member; 0 without gossip.
    pub fn members(&self) -> u64 {
        self.mem.load(AT_MEMBERSHIP)
    }

    /// Marks the hits before `now` as unknown, for example after a clock step. `strict` rules
    /// then wait for a window that begins later.
    pub fn forget_before(&self, now: ClusterTime) {
        self.mem.swap(
            AT_COMPLETE_SINCE,
            now.saturating_add(CLOCK_SLACK_NS).as_nanos().max(1),
        );
    }

    /// Records when this member started, unless the table has or inherited such a time. Without
    /// this call, the first decision counts as the start.
    ///
    /// After a start or in new memory, the hits that were admitted earlier under this member's
    /// *ordinal* (the configured number to which a strict share belongs) are unknown, and a
    /// `strict` rule could hand out its share twice. Such a rule therefore admits only if its
    /// oldest counted epoch began at least 250 ms after the start, which allows for clock skew.
    /// After a restart, nothing passes until the next window, or until all of a sliding window's
    /// buckets are new.
    ///
    /// A reload that keeps or inherits the counters keeps the time. It is reset when a row shows
    /// that the clock stepped back, or when the driver sees cluster time jump by over 200 ms
    /// against monotonic time between two passes of its loop.
    // defines: pace-7
    pub fn mark_started(&self, started_at: ClusterTime) {
        self.complete_since(started_at);
    }

    /// The time from which the counters are complete. New counters derive it from `started_at`. The
    /// stored time is at least 1, because 0 means that it is not set.
    #[inline]
    fn complete_since(&self, started_at: ClusterTime) -> ClusterTime {
        let since_ns = match self.mem.load(AT_COMPLETE_SINCE) {
            0 => {
                let fresh = started_at.saturating_add(CLOCK_SLACK_NS).as_nanos().max(1);
                match self.mem.cas(AT_COMPLETE_SINCE, 0, fresh) {
                    Ok(_) => fresh,
                    Err(earlier) => earlier,
                }
            }
            stored => stored,
        };
        ClusterTime::from_nanos(since_ns)
    }

    /// Nanoseconds until a window for which the counters are complete; `None` if the current one
    /// is.
    fn unknown_ns(&self, plan: &WindowPlan, now: ClusterTime) -> Option<u64> {
        plan.unknown_ns(self.complete_since(now), now)
    }

    /// Copies the start time and the membership from the table that this one replaces at a reload.
    pub(crate) fn inherit_shares(&self, old: &Table<M>) {
        self.mem
            .swap(AT_COMPLETE_SINCE, old.mem.load(AT_COMPLETE_SINCE));
        self.mem.swap(AT_MEMBERSHIP, old.mem.load(AT_MEMBERSHIP));
    }
}

#[cfg(test)]
mod tests;

//! The general path of a charge: a compare-and-swap (CAS) on the row's head. After a failed CAS,
//! the charge starts again from the new head if the row still serves the same key. Otherwise it
//! returns `None`, and the caller looks the key up again.

use crate::Table;
use crate::layout::{HEAD, RING, Sub};
use crate::mem::{Fault, Mem};
use crate::row::{EpochTime, View, ring_index, window_reading};
use crate::stats::Stat;
use crate::word::{
    HeadFormat, Spot, TAT_MASK, epoch_ahead, tagged, tagged_count, tagged_epoch, tagged_is_of,
    tat_ahead, with_tat,
};
use gabion_admit::{GcraPlan, Verdict, WindowPlan};
use gabion_rule::ClusterTime;

/// What to do to a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Report the counter's state without charging it or recording a denial.
    Read,
    /// Return the verdict without charging. A denial is recorded, to protect the row from eviction.
    Peek,
    /// Charge when it fits.
    Enforce,
    /// Charge even past the limit, until the count saturates. The verdict is that of `Enforce`. Dry
    /// runs use this, and so do costs that are already spent.
    Saturate,
}

/// An operation on a counter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowOp {
    pub(crate) hits: u32,
    /// Overrides the rule's limit.
    pub(crate) limit: Option<u32>,
    pub(crate) act: Act,
    /// Skips the check of this member's share.
    pub(crate) ignores_shares: bool,
}

impl RowOp {
    /// An operation that the shares of `strict` apply to.
    pub(crate) fn of(hits: u32, limit: Option<u32>, act: Act) -> RowOp {
        RowOp {
            hits,
            limit,
            act,
            ignores_shares: false,
        }
    }
}

/// A further check on hits that fit in the window. Rules with `pace: strict` use it to
/// keep this member within its share.
pub(crate) trait Gate<M: Mem> {
    /// The nanoseconds that `hits`, at least 1, must wait; `None` to admit them.
    fn wait_ns(&self, spot: Spot, view: &View, hits: u32, act: Act) -> Option<u64>;
}

/// The gate of rules without shares, which admits everything.
#[derive(Clone, Copy)]
pub(crate) struct Open;

impl<M: Mem> Gate<M> for Open {
    #[inline(always)]
    fn wait_ns(&self, _: Spot, _: &View, _: u32, _: Act) -> Option<u64> {
        None
    }
}

impl<M: Mem> Table<M> {
    /// [`Table::charge_window`] for a charge with its own limit. Out of line, to keep the path
    /// without a limit override short.
    #[allow(clippy::too_many_arguments)]
    #[inline(never)]
    pub(crate) fn charge_limited(
        &self,
        sub: &Sub,
        plan: WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        hits: u32,
        act: Act,
        now: ClusterTime,
    ) -> Option<Verdict> {
        self.charge_window(sub, &plan, fmt, spot, hits, act, now, Open)
    }

    /// Applies `act` to a window's row. `None` if the row was freed or reused meanwhile.
    ///
    /// A path that writes nothing has no CAS to notice such a reuse, so it asks `still_alive`.
    #[allow(clippy::too_many_arguments)]
    #[inline(always)]
    pub(crate) fn charge_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        mut spot: Spot,
        hits: u32,
        act: Act,
        now: ClusterTime,
        gate: impl Gate<M>,
    ) -> Option<Verdict> {
        let epoch_time = EpochTime::of(plan, now);
        loop {
            let view = self.view(sub, plan, fmt, spot, epoch_time);
            let within = plan.fits(view.used, hits);
            let share_wait = if within {
                // A check of 0 hits shows whether one hit would pass.
                gate.wait_ns(spot, &view, hits.max(1), act)
            } else {
                None
            };
            let fits = within && share_wait.is_none();
            // `Saturate` records hits that do not fit, and is denied further down.
            if !fits && (act != Act::Saturate || hits == 0) {
                if let Some(wait) = share_wait {
                    return self.deny_share(sub, plan, fmt, spot, &view, hits, act, wait, now);
                }
                return self.deny_window(sub, plan, fmt, spot, &view, hits, act, now);
            }
            if hits == 0 || matches!(act, Act::Read | Act::Peek) {
                let verdict = Verdict::allowed(self.reading(sub, plan, spot, epoch_time, &view));
                return self.still_alive(sub, fmt, spot).then_some(verdict);
            }
            if view.epoch != epoch_time.epoch || view.head_age != 0 || view.void {
                // The head is not in the current epoch, so its count may have to be saved first.
                if let Err(head) = self.close(sub, plan, fmt, spot, &view) {
                    spot.head = fmt.same_owner(head, spot.head).then_some(head)?;
                    continue;
                }
            }
            if self.mem.planted(Fault::MarkBeforeReserve) {
                self.mark_dirty(spot.line_index);
            }
            let count = view.current.saturating_add(u64::from(hits));
            // spec: adm-3. One CAS from the head that everything above was computed from.
            let new = fmt.with(spot.head, view.epoch, count.min(fmt.count_max()));
            let at = sub.row(spot.line_index) + HEAD;
            match self.mem.cas(at, spot.head, new) {
                Ok(_) => {
                    self.mark_reserved(spot.line_index);
                    spot.head = new;
                    let after = view.with_hits(hits);
                    let mut reading = self.reading(sub, plan, spot, epoch_time, &after);
                    if fits {
                        return Some(Verdict::allowed(reading));
                    }
                    if share_wait.is_some() {
                        reading.remaining = 0;
                    }
                    let wait = share_wait.unwrap_or_else(|| {
                        self.window_wait_ns(sub, plan, fmt, spot, epoch_time, hits)
                    });
                    return Some(Verdict::denied(reading, wait));
                }
                Err(head) if fmt.same_owner(head, spot.head) => spot.head = head,
                Err(_) => return None,
            }
        }
    }

    /// Denies without writing to the row, so that a flood of denials does not contend for its cache
    /// line.
    ///
    /// The row's words are read one by one, and another key can take the row meanwhile. The denial
    /// therefore stands only if the head has the same generation when it is loaded again after
    /// summing. Otherwise this returns `None`.
    // defines: adm-26
    #[allow(clippy::too_many_arguments)]
    #[inline(never)]
    fn deny_window(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        view: &View,
        hits: u32,
        act: Act,
        now: ClusterTime,
    ) -> Option<Verdict> {
        let epoch_time = EpochTime::of(plan, now);
        // A read has no hits of its own, so its wait is until one hit fits.
        let next = if act == Act::Read { 1 } else { hits };
        let wait = self.window_wait_ns(sub, plan, fmt, spot, epoch_time, next);
        if !self.still_alive(sub, fmt, spot) {
            return None;
        }
        if act != Act::Read {
            // The mark is stored outside the row, and protects it from eviction.
            self.mark_denied(sub, spot.line_index, epoch_time.epoch);
        }
        let mut reading = window_reading(plan, epoch_time, view, view.used);
        if plan.closed > 0 {
            // Quota returns to a sliding window gradually, so the reset is when these hits fit.
            // spec: adm-39
            reading.reset_ns = wait;
        }
        Some(Verdict::denied(reading, wait))
    }

    /// Saves the head's count in the ring before the head moves to another epoch. Returns `Err`
    /// with the current head if that has changed.
    ///
    /// The ring has a word for each closed bucket, at the index epoch mod its length. Ring words
    /// only increase, so workers that close the same bucket can race. The count of a void head is
    /// discarded instead. spec: adm-6
    #[inline(never)]
    fn close(
        &self,
        sub: &Sub,
        plan: &WindowPlan,
        fmt: HeadFormat,
        spot: Spot,
        view: &View,
    ) -> Result<(), u64> {
        if view.void {
            self.note(Stat::VoidEpochs, 1);
            return self.forget_from(sub, fmt, spot, view.epoch);
        }
        let count = fmt.count(spot.head);
        // Older than anything that counts or is exported: nothing to keep.
        let kept = view.head_age <= u64::from(plan.closed) + 1;
        if view.head_age == 0 || count == 0 || !kept || self.mem.planted(Fault::RingNotPublished) {
            return Ok(());
        }
        let base = sub.row(spot.line_index);
        let epoch = view.epoch.wrapping_sub(view.head_age);
        let at = base + sub.offset(RING + ring_index(sub, epoch));
        let generation = fmt.generation(spot.head);
        let closing = tagged(generation, epoch, u32::try_from(count).unwrap_or(u32::MAX));
        loop {
            let old = self.mem.load(at);
            if tagged_is_of(old, generation) {
                let ahead = epoch_ahead(&self.mem, tagged_epoch(old), epoch);
                // Another worker has already saved this count, or a later one.
                if ahead > 0 || ahead == 0 && tagged_count(old) >= tagged_count(closing) {
                    return Ok(());
                }
            }
            // Check the head between the load and the CAS. If it is unchanged, the loaded word is
            // of this generation or an earlier one, never a later one. spec: adm-24
            let head = self.mem.load(base + HEAD);
            if head != spot.head && !self.mem.planted(Fault::RingSkipsGeneration) {
                return Err(head);
            }
            if self.mem.cas(at, old, closing).is_ok() {
                return Ok(());
            }
        }
    }

    /// Prepares a void head to restart at `epoch` by clearing the ring words of that epoch and
    /// later ones. Otherwise they would reappear once the new head has passed them, and the driver
    /// would count them twice. Returns `Err` like `close`. spec: adm-23
    fn forget_from(&self, sub: &Sub, fmt: HeadFormat, spot: Spot, epoch: u64) -> Result<(), u64> {
        let base = sub.row(spot.line_index);
        for at in (RING..RING + sub.ring).map(|i| base + sub.offset(i)) {
            let word = self.mem.load(at);
            let later = epoch_ahead(&self.mem, tagged_epoch(word), epoch) >= 0;
            if !later || !tagged_is_of(word, fmt.generation(spot.head)) {
                continue;
            }
            // As in `close`. If the CAS fails, another worker has cleared the word or moved the
            // head.
            let head = self.mem.load(base + HEAD);
            if head != spot.head {
                return Err(head);
            }
            let _ = self.mem.cas(at, word, 0);
        }
        Ok(())
    }

    /// Applies `act` to a token bucket's row. `None` if the row was freed or reused meanwhile.
    ///
    /// If `Saturate` can add nothing, as when a dry run has emptied the bucket, the TAT stays as it
    /// is. `with_tat` takes only the TAT's bits from its second argument, so passing the head keeps
    /// it. The bucket replicates only the hits that have added debt here.
    #[allow(clippy::too_many_arguments)]
    #[inline]
    pub(crate) fn charge_bucket(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        fmt: HeadFormat,
        mut spot: Spot,
        hits: u32,
        act: Act,
        now: ClusterTime,
    ) -> Option<Verdict> {
        let now_ticks = plan.ticks(now);
        let at = sub.row(spot.line_index) + HEAD;
        loop {
            let ahead = tat_ahead(spot.head & TAT_MASK, now_ticks);
            let debt = self.debt(sub, plan, spot, ahead);
            // The TAT is *void*, written before the clock stepped back, if it is more than
            // `ahead_max` ahead. Debt that replay has set above the maximum does not count towards
            // that.
            let void = ahead - debt.saturating_sub(plan.debt_max_ticks()) as i64 > sub.ahead_max;
            let admitted = plan.admit(debt, hits);
            let after = match admitted {
                Ok(after) => after,
                Err(_) if act == Act::Saturate && hits > 0 => plan.saturate(debt, hits),
                Err(refusal) => {
                    if !self.still_alive(sub, fmt, spot) {
                        return None;
                    }
                    if act != Act::Read {
                        self.mark_denied(sub, spot.line_index, plan.split(now).0);
                    }
                    if void && act != Act::Read {
                        self.replace_void_tat(at, spot.head, now_ticks.wrapping_add(debt));
                    }
                    return Some(Verdict::denied(plan.reading(debt), plan.wait_ns(refusal)));
                }
            };
            if hits == 0 || matches!(act, Act::Read | Act::Peek) {
                let alive = self.still_alive(sub, fmt, spot);
                return alive.then(|| Verdict::allowed(plan.reading(debt)));
            }
            if self.mem.planted(Fault::MarkBeforeReserve) {
                self.mark_dirty(spot.line_index);
            }
            // A stalled dry run must not lower a TAT that others have written meanwhile.
            let tat = if after == debt && ahead > 0 && !void {
                spot.head
            } else {
                now_ticks.wrapping_add(after)
            };
            // What a dry run could not add here must not become debt elsewhere.
            let recorded = u32::try_from((after - debt) >> plan.tick_shift()).unwrap_or(hits);
            self.note_first_hit(sub, plan, spot, now);
            match self.mem.cas(at, spot.head, with_tat(spot.head, tat)) {
                Ok(_) => {
                    self.add_local(sub, plan, fmt, spot, recorded, now);
                    self.mark_reserved(spot.line_index);
                    let reading = plan.reading(after);
                    return Some(match admitted {
                        Ok(_) => Verdict::allowed(reading),
                        Err(refusal) => Verdict::denied(reading, plan.wait_ns(refusal)),
                    });
                }
                Err(head) if fmt.same_owner(head, spot.head) => spot.head = head,
                Err(_) => return None,
            }
        }
    }

    /// Replaces a TAT that was written before the clock stepped back, so that the bucket drains
    /// from now. A TAT that is only slightly ahead is not void: it means that this worker stalled.
    /// spec: adm-13
    #[inline(always)]
    fn replace_void_tat(&self, at: usize, head: u64, tat: u64) {
        self.note(Stat::VoidEpochs, 1);
        let _ = self.mem.cas(at, head, with_tat(head, tat));
    }

    /// Adds to a token bucket's local count of the current epoch, which is what peers are sent.
    ///
    /// That count is a word of its own, updated after the TAT. A worker that is killed between the
    /// two writes leaves one request that is charged here, but not replicated.
    // defines: adm-16
    #[inline(never)]
    pub(crate) fn add_local(
        &self,
        sub: &Sub,
        plan: &GcraPlan,
        fmt: HeadFormat,
        spot: Spot,
        hits: u32,
        now: ClusterTime,
    ) {
        let base = sub.row(spot.line_index);
        let generation = fmt.generation(spot.head);
        let (epoch, _) = plan.split(now);
        let at = base + RING + (epoch & 1) as usize;
        loop {
            let old = self.mem.load(at);
            let ahead = epoch_ahead(&self.mem, tagged_epoch(old), epoch);
            let ours = tagged_is_of(old, generation);
            // The word serves every second epoch. If it is already two ahead, this worker has
            // stalled, and adds to that later count. One further ahead is from before a clock step.
            let continues = ours && (0..=2).contains(&ahead);
            let count = if continues { tagged_count(old) } else { 0 };
            let count_epoch = if ours && ahead == 2 { epoch + 2 } else { epoch };
            let new = tagged(generation, count_epoch, count.saturating_add(hits));
            if !fmt.same_owner(self.mem.load(base + HEAD), spot.head) {
                return;
            }
            if self.mem.cas(at, old, new).is_ok() {
                return;
            }
        }
    }

    /// Marks a row dirty after a charge, so that the gossip thread replicates its new count.
    #[inline(always)]
    pub(crate) fn mark_reserved(&self, line_index: usize) {
        let skip =
            self.mem.planted(Fault::SkipDirtyMark) || self.mem.planted(Fault::MarkBeforeReserve);
        if !skip {
            self.mark_dirty(line_index);
        }
    }
}

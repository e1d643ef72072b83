//! Decides checks whose usage is more than their counter shows: slots and reservations add to it,
//! refunds take from it, and a limit beyond 32 bits counts it in units.
//!
//! The table knows none of these. Each such charge gets the limit under which the table's verdict
//! is the right one, and its reading is converted back afterwards.

use gabion_admit::exact::Hold;
use gabion_admit::limits::SECOND_NS;
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::{Holds, Mode};
use gabion_table::in_flight::{InUse, Refusal, Slot, Want};
use gabion_table::{Charge, FailOpen, Mem, Overdraft, Table};
use smallvec::SmallVec;

use super::charge::{in_two_passes, peek};
use super::finding::count_outcome;
use super::manual::has_manual;
use super::stats::{is_near, Counter};
use super::{Batch, Check, Store};

/// The wait when requests in flight fill a limit, since nothing tells when one ends.
pub(super) const HELD_WAIT_NS: u64 = SECOND_NS;

/// Which slots in use count against an enforced check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sight {
    None,
    /// Those of peers may be stale, so only an owner or a confirmation lets them deny. spec: slt-6
    Own,
    All,
}

impl Sight {
    /// The slots that can deny without a wait. With [`Hold::Report`] even this member's are
    /// released late.
    pub(super) fn sure_of(until: Hold) -> Sight {
        match until {
            Hold::Report => Sight::None,
            _ => Sight::Own,
        }
    }
}

pub(super) enum Action<'a> {
    Preview(Sight),
    Decide {
        /// Whether an owner has denied the request.
        refused: bool,
        /// Receives the slots of an admitted request; `None` to take none.
        slots: Option<&'a mut SmallVec<[Slot; 8]>>,
    },
}

pub(super) fn narrow(value: impl TryInto<u32>) -> u32 {
    value.try_into().unwrap_or(u32::MAX)
}

impl Check {
    #[inline(always)]
    pub(super) fn is_metered(&self, store: &impl Store) -> bool {
        let has_refunds = |table: &Table<_>| table.has_refunds(self.index);
        self.full_limit > 0 || self.refund || store.counters(self.zone).is_some_and(has_refunds)
    }

    /// Its hits in the counter's units or parts, rounded up.
    #[inline]
    pub(super) fn weight(&self) -> u32 {
        match self.meter.unit {
            1 => narrow(self.hits.saturating_mul(self.scale.max(1).into())),
            unit => narrow(self.hits.div_ceil(unit.into())),
        }
    }

    pub(super) fn limit_in_units(&self) -> u32 {
        narrow(self.full_limit.div_ceil(self.meter.unit.into()) * u64::from(self.scale.max(1)))
    }

    /// A rule that counts alone must not see the slots of peers that share it.
    #[inline]
    pub(super) fn slot_id(&self, store: &impl Store) -> u64 {
        match store.is_shared(self) {
            true => self.key.slot_id(),
            false => !self.key.slot_id(),
        }
    }

    /// The slots of other requests, as far as they leave room for this seated one.
    #[cold]
    fn beside_seat(&self, in_use: InUse) -> InUse {
        let room = self.full_limit.saturating_sub(self.hits);
        let own = in_use.own.saturating_sub(self.hits).min(room);
        let remote = in_use.remote.min(room - own);
        InUse { own, remote }
    }

    #[inline(always)]
    pub(super) fn want(&self, store: &impl Store, room: u64) -> Want {
        Want {
            id: self.slot_id(store),
            name: self.meter.name,
            weight: self.weight(),
            room,
            is_enforced: self.mode == Mode::Enforce,
            is_shared: store.is_shared(self),
        }
    }
}

impl Batch {
    /// A short path for checks of concurrency rules that are not exact. If every key has room,
    /// counting the slots of peers, it takes all slots and calls `add` with each check's
    /// statistics. Otherwise it takes none.
    #[doc(hidden)]
    #[inline]
    pub fn take_if_free(&mut self, store: &impl Store, add: impl Fn(&Check, Counter, u64)) -> bool {
        let (Some(table), mut near) = (store.slots(), SmallVec::<[bool; 16]>::new()) else {
            return false;
        };
        // All tables of a member share its denied keys.
        let counters = self
            .checks
            .first()
            .and_then(|first| store.counters(first.zone));
        if counters.is_some_and(|counters| has_manual(counters, &self.checks)) {
            return false;
        }
        let is_free = self.checks.iter().all(|check| {
            let taken = table.take(&check.want(store, check.full_limit));
            taken.is_ok_and(|(slot, InUse { own, remote })| {
                self.slots.push(slot);
                near.push(is_near(own + remote + 1, narrow(check.full_limit)));
                own + remote < check.full_limit
            })
        });
        match is_free {
            true => (self.checks.iter().zip(&near)).for_each(|(check, near)| {
                count_outcome(Counter::Allowed, *near, &|counter, n| {
                    add(check, counter, n)
                });
            }),
            false => self.slots.drain(..).for_each(|slot| table.release(slot)),
        }
        is_free
    }
}

/// What stands between one check and its counter.
struct Offsets<'s, M: Mem> {
    /// The check's position.
    at: usize,
    check: &'s Check,
    table: &'s Table<M>,
    /// In hits.
    limit: u64,
    unit: u64,
    /// In units.
    refunded: u64,
    /// The hits that the counter's units leave out.
    rest: i128,
    in_use: InUse,
    has_slot: bool,
    is_short: bool,
    fail_open: Option<FailOpen>,
}

impl<'s, M: Mem> Offsets<'s, M> {
    fn of(store: &'s impl Store<Mem = M>, at: usize, check: &'s Check) -> Option<Self> {
        let table = store.counters(check.zone).filter(|_| check.mode.counts())?;
        let plan = table
            .plan(check.index)
            .filter(|_| check.is_metered(store))?;
        let (slots, needs_slots) = (store.slots(), check.meter.holds != Holds::Nothing);
        let slots = slots.filter(|_| needs_slots);
        let in_use = slots.map_or_else(InUse::default, |all| all.read(check.slot_id(store)));
        Some(Offsets {
            at,
            check,
            table,
            limit: (check.full_limit()).unwrap_or(check.limit.unwrap_or(plan.limit()).into()),
            unit: check.meter.unit.into(),
            refunded: 0,
            rest: 0,
            in_use: match check.is_seated {
                true => check.beside_seat(in_use),
                false => in_use,
            },
            has_slot: check.is_seated,
            is_short: false,
            fail_open: (needs_slots && slots.is_none()).then_some(FailOpen::UnknownRule),
        })
    }

    fn read(&mut self, now_ns: u64) {
        let (table, Check { index, key, .. }) = (self.table, *self.check);
        self.refunded = table.refunded(index, key, now_ns);
        let rest = |key| i128::from(table.remainder(index, key, now_ns));
        self.rest = rest(key) - rest(key.refunds());
    }

    /// The hits that are charged and not refunded, given the counter's units.
    fn charged(&self, units: u64) -> u64 {
        let whole = i128::from(units.saturating_sub(self.refunded)) * i128::from(self.unit);
        u64::try_from(whole + self.rest).unwrap_or(0)
    }

    /// Gives back the check's hits, as far as they were charged. spec: bud-5
    fn refund(&mut self, is_real: bool, now_ns: u64) {
        let (table, Check { index, key, .. }) = (self.table, *self.check);
        self.read(now_ns);
        let hits = (self.check.hits).min(self.charged(table.read(index, key, now_ns).used));
        self.is_short = hits < self.check.hits;
        if is_real && hits > 0 {
            let (units, limit) = (
                narrow(hits / self.unit),
                narrow(self.limit.div_ceil(self.unit)),
            );
            self.is_short |= table.refund(index, key, (units, limit), now_ns) < units;
            let lost = table.add_remainder(index, key.refunds(), narrow(hits % self.unit), now_ns);
            self.is_short |= lost.is_some();
        }
    }

    /// The hits that must fit.
    fn needed(&self) -> u64 {
        let check = self.check;
        let needs_one = check.overdraft == Some(Overdraft::AtLimit) || check.reserves();
        check.hits.max(needs_one.into()) * u64::from(!check.refund)
    }

    /// The units that other requests hold, as far as they count against this one.
    fn held(&self, sight: Sight) -> u64 {
        match (sight, self.check.mode) {
            _ if self.check.is_passive() => 0,
            (Sight::All, _) | (_, Mode::DryRun) => self.in_use.own + self.in_use.remote,
            (Sight::Own, _) => self.in_use.own,
            (Sight::None, _) => 0,
        }
    }

    /// The charge in units, under the limit that leaves room for everything else.
    fn charge(&self, sight: Sight) -> Charge {
        let (mut check, needed) = (*self.check, self.needed());
        let room = i128::from(self.limit) - self.rest - i128::from(needed % self.unit);
        let limit = room.div_euclid(self.unit.into()) + i128::from(self.refunded)
            - i128::from(self.held(sight));
        (check.hits, check.limit) = (check.hits / self.unit, Some(narrow(limit.max(0))));
        check.overdraft = check.overdraft.map(|_| Overdraft::PastLimit);
        let mut charge = check.charge();
        charge.peek = narrow(needed / self.unit).max((limit < 0).into());
        charge
    }

    /// Takes the check's slot. `reading` is the counter's.
    fn take(&mut self, store: &impl Store, reading: Reading) -> Option<Slot> {
        let check = self.check;
        let slots = store.slots().filter(|_| !check.is_seated)?;
        let left = self.limit.saturating_sub(self.charged(reading.used));
        let want = check.want(store, left.div_ceil(self.unit));
        let taken = (check.holds() && want.weight > 0).then(|| slots.take(&want))?;
        match taken {
            Ok((_, in_use)) | Err(Refusal::NoRoom(in_use)) => self.in_use = in_use,
            Err(Refusal::Full) => self.fail_open = Some(FailOpen::TableFull),
        }
        self.has_slot = taken.is_ok();
        taken.ok().map(|(slot, _)| slot)
    }

    /// Charges the hits that make no whole unit, if the others were charged.
    fn charge_rest(&mut self, denied: bool, now_ns: u64) {
        let (check, hits) = (self.check, narrow(self.check.hits % self.unit));
        if check.charge().hits > 0 && (!denied || check.overdraft.is_some()) {
            let lost = (self.table).add_remainder(check.index, check.key, hits, now_ns);
            (self.rest, self.fail_open) = (self.rest + i128::from(hits), self.fail_open.or(lost));
        }
    }

    /// Converts the table's result to the check's. `is_admitted` if the request was decided so.
    fn restore(&self, charge: &mut Charge, (sight, is_admitted): (Sight, bool), now_ns: u64) {
        let (check, found) = (self.check, charge.verdict);
        let (charged, needed) = (self.charged(found.reading.used), self.needed());
        let own = u64::from(self.has_slot && is_admitted) * check.hits;
        let used = charged + (self.in_use.own + self.in_use.remote) * self.unit + own;
        let mut reading = Reading {
            limit: narrow(self.limit),
            remaining: narrow(self.limit.saturating_sub(used)),
            reset_ns: found.reading.reset_ns,
            used,
        };
        // The table does not test whether hits that a dry run only peeks at would fit.
        let is_over = match check.mode {
            _ if check.refund => self.is_short,
            Mode::DryRun if check.holds() => {
                needed.saturating_add(charged + self.held(sight) * self.unit) > self.limit
            }
            _ => found.outcome == Outcome::Denied,
        };
        let verdict = if !is_over {
            Verdict::allowed(reading)
        } else if check.holds() && needed.saturating_add(charged) <= self.limit {
            reading.reset_ns = HELD_WAIT_NS;
            Verdict::denied(reading, HELD_WAIT_NS)
        } else {
            let hits = if check.overdraft.is_some() { 1 } else { needed };
            let ask = (
                narrow(hits.div_ceil(self.unit)),
                narrow(self.limit / self.unit),
            );
            let wait_ns = self.table.net_wait_ns(check.index, check.key, ask, now_ns);
            let wait_ns = wait_ns.filter(|_| self.refunded > 0);
            Verdict::denied(reading, wait_ns.unwrap_or(found.retry_after_ns))
        };
        let fail_open = charge.fail_open.or(self.fail_open);
        *charge = check.charge();
        (charge.verdict, charge.fail_open) = (verdict, fail_open);
    }
}

/// Previews or decides checks of distinct counters, and returns whether they are denied.
pub(super) fn run<S: Store>(
    store: &S,
    checks: &[Check],
    charges: &mut [Charge],
    action: Action<'_>,
    now_ns: u64,
) -> bool {
    let all = checks.iter().enumerate();
    let all = all.filter_map(|(at, check)| Offsets::of(store, at, check));
    let mut all: SmallVec<[Offsets<'_, S::Mem>; 8]> = all.collect();
    let (sight, is_real) = match action {
        Action::Preview(sight) => (sight, false),
        Action::Decide { .. } => (Sight::Own, true),
    };
    for offsets in all.iter_mut().filter(|offsets| offsets.check.refund) {
        offsets.refund(is_real, now_ns);
    }
    for offsets in &mut all {
        offsets.read(now_ns);
        charges[offsets.at] = offsets.charge(sight);
    }
    let denied = match action {
        Action::Preview(_) => peek(store, checks, charges, now_ns),
        Action::Decide { refused, slots } => {
            let mut taken = SmallVec::<[Slot; 8]>::new();
            let takes = !refused && slots.is_some() && checks.iter().any(Check::holds);
            // Slots come before the charge, which reads the counters again. A reservation that is
            // settled in between is then seen in one or the other. spec: slt-8
            let refused = refused || takes && peek(store, checks, charges, now_ns);
            for offsets in all.iter_mut().filter(|_| takes && !refused) {
                taken.extend(offsets.take(store, charges[offsets.at].verdict.reading));
                charges[offsets.at] = offsets.charge(sight);
            }
            let denied = in_two_passes(store, checks, charges, refused, now_ns);
            match (slots, store.slots()) {
                (Some(slots), _) if !denied => slots.extend(taken),
                (_, Some(table)) => taken.into_iter().for_each(|slot| table.release(slot)),
                (_, None) => {}
            }
            denied
        }
    };
    for offsets in &mut all {
        let charge = &mut charges[offsets.at];
        if is_real && offsets.unit > 1 {
            offsets.charge_rest(denied, now_ns);
        }
        offsets.restore(charge, (sight, is_real && !denied), now_ns);
    }
    denied
}

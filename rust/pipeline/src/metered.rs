//! Decides checks whose usage is more than the 32-bit count in their row shows.
//!
//! The weight that requests in flight hold adds to the usage. Refunds subtract from it, and have a
//! second key, since replicated counts can only grow. A limit beyond 32 bits is counted in units of
//! many hits. [`Offsets`] turn each such check into a plain charge: under a limit of 100, with 30
//! hits held and 10 refunded, the table charges under a limit of 100 - 30 + 10 = 80.

mod tallies;

use gabion_admit::exact::Hold;
use gabion_admit::limits::SECOND_NS;
use gabion_admit::{Outcome, Reading, Verdict};
use gabion_rule::own_limits::rows::Tally;
use gabion_rule::{ClusterTime, Counted, Holds, Key, Mode};
use gabion_table::in_flight::{InUse, Refusal, Slot, Want};
use gabion_table::{Charge, FailOpen, Mem, Overdraft, Table};
use smallvec::SmallVec;

use super::charge::{in_two_passes, peek};
use super::{Check, Store};

/// The wait when requests in flight fill a limit, since nothing tells when one ends.
pub(super) const HELD_WAIT_NS: u64 = SECOND_NS;

/// Which slots in use count against an enforced check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sight {
    /// No slots count.
    None,
    /// Only this member's slots count. Those of peers may have been freed, so they can deny only
    /// after the peers have confirmed them, or through the owner of an exact key. spec: slt-6
    Own,
    /// Peers' slots count too, as they were last reported.
    All,
}

impl Sight {
    /// The slots that can deny without a wait. `until` says how the adapter learns of a request's
    /// end. With [`Hold::Report`] a remote caller reports it, some time after the response, so even
    /// this member's slots are in doubt.
    pub(super) fn sure_of(until: Hold) -> Sight {
        match until {
            Hold::Report => Sight::None,
            _ => Sight::Own,
        }
    }
}

/// Whether [`run`] only reads, or charges.
pub(super) enum Action<'a> {
    /// Finds the verdicts, and changes nothing.
    Preview(Sight),
    /// Charges the request, unless it is denied.
    Decide {
        /// Whether a ban, or the member that owns an exact key, has already denied the request.
        refused: bool,
        /// Receives the slots of an admitted request; `None` to take none.
        slots: Option<&'a mut SmallVec<[Slot; 8]>>,
    },
}

/// Converts to the table's 32 bits, saturating.
pub(super) fn narrow(value: impl TryInto<u32>) -> u32 {
    value.try_into().unwrap_or(u32::MAX)
}

impl Check {
    /// Whether the check needs this module, because the table cannot decide it alone. Once a rule
    /// has had a refund, all its checks do, since any of its keys may have refunds to subtract.
    #[inline(always)]
    pub(super) fn is_metered(&self, store: &impl Store) -> bool {
        self.full_limit > 0 || self.is_adjusted || self.meets_refunds(store)
    }

    #[inline(always)]
    fn meets_refunds(&self, store: &impl Store) -> bool {
        let table = store.counters(self.zone);
        self.refund || table.is_some_and(|table| table.has_refunds(self.index))
    }

    /// Whether it is the real cost of a reservation, in single hits. That cannot be denied, so what
    /// other requests hold does not matter to it, and the table can charge it alone.
    #[inline]
    pub(super) fn is_plain_settlement(&self, store: &impl Store) -> bool {
        let is_settlement = self.counted == Counted::Late && self.meter.holds == Holds::Reservation;
        let is_in_hits = self.meter.unit == 1 && self.scale == 0 && !self.is_large();
        is_settlement && is_in_hits && !self.is_adjusted && !self.meets_refunds(store)
    }

    /// The hits in one unit of its slots and reservations.
    #[inline]
    fn slot_unit(&self) -> u32 {
        if self.is_fine() { 1 } else { self.meter.unit }
    }

    /// The key under which its slots and reservations are held. A check is *fine* if its limit is
    /// so small that it counts single hits in a row of its own, although its rule counts units. A
    /// token bucket with tiers uses the row of its rate instead of this key.
    #[inline]
    pub(super) fn slot_key(&self) -> Key {
        if self.is_fine() {
            Tally::Fine.key(self.key)
        } else {
            self.key
        }
    }

    /// Its hits in the counter's units, rounded up. A token bucket with tiers has them in parts.
    #[inline]
    pub(super) fn weight(&self) -> u32 {
        match self.slot_unit() {
            1 => narrow(self.hits.saturating_mul(self.scale.max(1).into())),
            unit => narrow(self.hits.div_ceil(unit.into())),
        }
    }

    /// Its limit in the units of [`Check::weight`].
    pub(super) fn limit_in_units(&self) -> u32 {
        narrow(self.full_limit.div_ceil(self.slot_unit().into()) * u64::from(self.scale.max(1)))
    }

    /// Its id in the slot table. A rule that is not replicated uses the complement, so that it does
    /// not see the slots of peers that share the same rule.
    #[inline]
    pub(super) fn slot_id(&self, store: &impl Store) -> u64 {
        if store.is_shared(self) {
            self.slot_key().slot_id()
        } else {
            !self.slot_key().slot_id()
        }
    }

    /// The slots of other requests, for a check whose queue has already given it its slot. They are
    /// cut to what leaves room for that slot, so that the decision cannot deny it.
    #[cold]
    fn beside_seat(&self, in_use: InUse) -> InUse {
        let room = self.full_limit.saturating_sub(self.hits);
        let own = in_use.own.saturating_sub(self.hits).min(room);
        let remote = in_use.remote.min(room - own);
        InUse { own, remote }
    }

    /// What it asks of the slot table, if this member may hold `room` of its key.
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

/// The differences between one check's usage and the count in its row.
struct Offsets<'s, M: Mem> {
    /// The check's position.
    position: usize,
    check: &'s Check,
    table: &'s Table<M>,
    /// The check's limit, in hits.
    limit: u64,
    /// Which of the key's rows is charged: the ordinary one, or a finer or coarser one.
    tally: Tally,
    /// The hits in one unit of that row.
    unit: u64,
    /// The refunds of the row, in units.
    refunded: u64,
    /// The hits that the row's count leaves out: *remainders* (hits that made no whole unit), the
    /// key's other rows, and an operator's corrections. It can be negative.
    rest: i128,
    /// Whether those include hits in the key's other rows.
    has_other_rows: bool,
    /// The weight that other requests hold.
    in_use: InUse,
    /// Whether this request has its own slot or reservation.
    has_slot: bool,
    /// Whether it is a refund of more than could be given back.
    is_short: bool,
    /// Why its slot or its remainder could not be recorded.
    fail_open: Option<FailOpen>,
}

impl<'s, M: Mem> Offsets<'s, M> {
    /// `None` if the check needs no offsets, or has no counter.
    fn of(
        store: &'s impl Store<Mem = M>,
        position: usize,
        check: &'s Check,
        now: ClusterTime,
    ) -> Option<Self> {
        let table = store.counters(check.zone)?;
        if !check.mode.counts() {
            return None;
        }
        let plan = table.plan(check.index)?;
        // A *large* key can outgrow its row even under a plain rule, as when it is exempt.
        if !check.is_metered(store) && !check.is_large() {
            return None;
        }
        let tally = check.tally(table, now);
        let needs_slots = check.meter.holds != Holds::Nothing;
        let slots = if needs_slots { store.slots() } else { None };
        let mut in_use = slots.map_or_else(InUse::default, |all| all.read(check.slot_id(store)));
        if check.is_seated {
            in_use = check.beside_seat(in_use);
        }
        let plain_limit = check.limit.unwrap_or(plan.limit());
        Some(Offsets {
            position,
            check,
            table,
            limit: check.full_limit().unwrap_or(plain_limit.into()),
            tally,
            unit: tally.unit(check.meter.unit).into(),
            refunded: 0,
            rest: 0,
            has_other_rows: false,
            in_use,
            has_slot: check.is_seated,
            is_short: false,
            fail_open: (needs_slots && slots.is_none()).then_some(FailOpen::UnknownRule),
        })
    }

    fn row(&self) -> Key {
        self.tally.key(self.check.key)
    }

    /// Reads the refunds and remainders of the key.
    fn read(&mut self, now: ClusterTime) {
        let index = self.check.index;
        let row = self.row();
        self.rest = self.check.correction(self.table, now).into();
        // Single hits leave no remainders, and a rule's first further row sets its flag of refunds.
        if self.unit == 1 && self.tally == Tally::Ordinary && !self.table.has_refunds(index) {
            return;
        }
        self.refunded = self.table.refunded(index, row, now);
        let beside = self.check.hits_beside(self.tally, self.table, now);
        let charged_rest = self.table.remainder(index, row, now);
        let refunded_rest = self.table.remainder(index, row.refunds(), now);
        self.rest += i128::from(beside) + i128::from(charged_rest) - i128::from(refunded_rest);
        self.has_other_rows = beside > 0;
    }

    /// The hits that are charged and not refunded, given the counter's units.
    fn charged(&self, units: u64) -> u64 {
        let whole = i128::from(units.saturating_sub(self.refunded)) * i128::from(self.unit);
        u64::try_from(whole + self.rest).unwrap_or(0)
    }

    /// Gives back the check's hits, as far as they were charged. Unless `is_real`, it only finds
    /// out whether the refund would fall short. spec: bud-5
    fn refund(&mut self, is_real: bool, now: ClusterTime) {
        let table = self.table;
        self.read(now);
        let charged = self.charged(table.read(self.check.index, self.row(), now).used);
        let hits = self.check.hits.min(charged);
        self.is_short = hits < self.check.hits;
        if is_real && hits > 0 {
            let is_whole = self.check.give_back(table, hits, self.limit, now);
            self.is_short |= !is_whole;
        }
    }

    /// The hits that must fit. A reservation, or an overdraft with `AtLimit`, needs at least one,
    /// so that it is denied once nothing remains. With `PastLimit`, a check of no hits is denied
    /// only once the usage exceeds the limit.
    fn needed(&self) -> u64 {
        let check = self.check;
        if check.refund {
            0
        } else if check.overdraft == Some(Overdraft::AtLimit) || check.reserves() {
            check.hits.max(1)
        } else {
            check.hits
        }
    }

    /// The hits that other requests hold, as far as they count against this one.
    fn held(&self, sight: Sight) -> u64 {
        if self.check.is_passive() {
            return 0;
        }
        // A dry run never waits for peers to confirm their slots, so it takes them as reported.
        let units = match (sight, self.check.mode) {
            (Sight::All, _) | (_, Mode::DryRun) => self.in_use.own + self.in_use.remote,
            (Sight::Own, _) => self.in_use.own,
            (Sight::None, _) => 0,
        };
        units * u64::from(self.check.slot_unit())
    }

    /// The charge in units, under the limit that leaves room for everything else.
    ///
    /// Take a unit of 100 hits, a limit of 1,000, a `rest` of 30 and a request for 250. The table
    /// is asked for 2 units under a limit of (1,000 - 30 - 50) / 100 = 9, rounded down. So the
    /// request fits while the row has at most 7 units, and indeed 700 + 30 + 250 is within the
    /// limit.
    fn charge(&self, sight: Sight) -> Charge {
        let needed = self.needed();
        let room = i128::from(self.limit) - self.rest - i128::from(needed % self.unit);
        let room = room - i128::from(self.held(sight));
        // Most units are single hits, and a division of 128 bits is slow.
        let units = match self.unit {
            1 => room,
            unit => room.div_euclid(unit.into()),
        };
        let limit = units + i128::from(self.refunded);
        let mut check = *self.check;
        check.key = self.row();
        check.hits /= self.unit;
        check.limit = Some(narrow(limit.max(0)));
        // `needed` already has the one hit that `AtLimit` requires, so the table must not add one.
        check.overdraft = check.overdraft.map(|_| Overdraft::PastLimit);
        let mut charge = check.charge();
        // `peek` is the units that must fit, even if the charge records fewer or none.
        charge.peek = narrow(needed / self.unit);
        if limit < 0 {
            // The table's limit stops at 0, which a check of no hits would pass.
            charge.peek = charge.peek.max(1);
        }
        charge
    }

    /// Takes the check's slot or reservation, within the room that the counter's `reading` leaves.
    ///
    /// It also updates `in_use`. If the key has no room, the charge that is rebuilt from that
    /// denies the request. If the slot table is out of memory, the check fails open.
    fn take(&mut self, store: &impl Store, reading: Reading) -> Option<Slot> {
        let check = self.check;
        let slots = store.slots()?;
        if check.is_seated {
            return None;
        }
        let left = self.limit.saturating_sub(self.charged(reading.used));
        let want = check.want(store, left.div_ceil(check.slot_unit().into()));
        if !check.holds() || want.weight == 0 {
            return None;
        }
        let taken = slots.take(&want);
        match taken {
            Ok((_, in_use)) | Err(Refusal::NoRoom(in_use)) => self.in_use = in_use,
            Err(Refusal::Full) => self.fail_open = Some(FailOpen::TableFull),
        }
        self.has_slot = taken.is_ok();
        taken.ok().map(|(slot, _)| slot)
    }

    /// Charges the hits that make no whole unit, if the others were charged.
    fn charge_rest(&mut self, denied: bool, now: ClusterTime) {
        let check = self.check;
        let hits = narrow(check.hits % self.unit);
        if check.charge().hits > 0 && (!denied || check.overdraft.is_some()) {
            let Check { index, key, .. } = *check;
            let lost = match self.tally {
                Tally::Coarse => self.table.add_coarse_remainder(index, key, hits, now),
                _ => self.table.add_remainder(index, key, hits, now),
            };
            self.rest += i128::from(hits);
            self.fail_open = self.fail_open.or(lost);
        }
    }

    /// Converts the table's result back to hits under the check's real limit. `is_admitted` means
    /// that this is a real decision which has admitted the request, so its own slot counts as used.
    fn restore(&self, charge: &mut Charge, sight: Sight, is_admitted: bool, now: ClusterTime) {
        let check = self.check;
        let found = charge.verdict;
        let charged = self.charged(found.reading.used);
        let needed = self.needed();
        let own = if self.has_slot && is_admitted {
            check.hits
        } else {
            0
        };
        let held = (self.in_use.own + self.in_use.remote) * u64::from(check.slot_unit());
        let used = charged.saturating_add(held).saturating_add(own);
        let mut reading = Reading {
            limit: narrow(self.limit),
            remaining: narrow(self.limit.saturating_sub(used)),
            reset_ns: found.reading.reset_ns,
            used,
        };
        // An empty row has no reset time, but the key can have hits in its other rows.
        let has_other_hits =
            self.has_other_rows || self.tally == Tally::Coarse || check.is_adjusted;
        if reading.reset_ns == 0 && has_other_hits {
            let plan = self.table.plan(check.index);
            reading.reset_ns = plan.map_or(0, |plan| plan.epoch_rest_ns(now));
        }
        let is_over = if check.refund {
            self.is_short
        } else if check.mode == Mode::DryRun && check.holds() {
            // The table does not test whether hits that a dry run only peeks at would fit.
            needed.saturating_add(charged + self.held(sight)) > self.limit
        } else {
            found.outcome == Outcome::Denied
        };
        let verdict = if !is_over {
            Verdict::allowed(reading)
        } else if check.holds() && needed.saturating_add(charged) <= self.limit {
            // It would fit but for the requests in flight.
            reading.reset_ns = HELD_WAIT_NS;
            Verdict::denied(reading, HELD_WAIT_NS)
        } else {
            // An overdraft's cost is already recorded, so its client only waits until one hit fits.
            let hits = if check.overdraft.is_some() { 1 } else { needed };
            let wait_ns = self.wait_ns(hits, now);
            Verdict::denied(reading, wait_ns.unwrap_or(found.retry_after_ns))
        };
        let fail_open = charge.fail_open.or(self.fail_open);
        // The charge gets the check's own key and hits back, in place of the converted ones.
        *charge = check.charge();
        charge.verdict = verdict;
        charge.fail_open = fail_open;
        // An exempt or unlimited key is admitted whatever its usage.
        check.lift_limit(charge);
    }

    /// The time until `hits` fit, allowing for the key's other rows or its refunds. `None` if it
    /// has neither, so that the table's own wait is right.
    fn wait_ns(&self, hits: u64, now: ClusterTime) -> Option<u64> {
        let table = self.table;
        let Check { index, key, .. } = *self.check;
        if self.has_other_rows {
            table.joint_wait_ns(index, key, hits, self.limit, now)
        } else if self.refunded > 0 {
            let units = narrow(hits.div_ceil(self.unit));
            let limit = narrow(self.limit / self.unit);
            table.net_wait_ns(index, self.row(), units, limit, now)
        } else {
            None
        }
    }

    /// Lets peers know that a row other than the key's ordinary one is about to be charged. Members
    /// read such rows only for the rules that are known to have them.
    fn open_row(&self, now: ClusterTime) {
        if self.tally != Tally::Ordinary && self.check.charge().hits > 0 {
            let limit = narrow(self.limit.div_ceil(self.unit));
            let table = self.table;
            table.open_row(self.check.index, self.row(), limit, now);
        }
    }
}

/// Takes the slots of checks that have been peeked at. A charge is rebuilt if other requests have
/// taken or released slots meanwhile.
#[inline(always)]
fn take_slots<S: Store>(
    store: &S,
    all: &mut [Offsets<'_, S::Mem>],
    charges: &mut [Charge],
    taken: &mut SmallVec<[Slot; 8]>,
) {
    for offsets in all {
        let (charge, before) = (&mut charges[offsets.position], offsets.in_use);
        if let Some(slot) = offsets.take(store, charge.verdict.reading) {
            taken.push(slot);
        }
        if offsets.in_use != before {
            *charge = offsets.charge(Sight::Own);
        }
    }
}

/// Previews or decides checks of distinct counters, and returns whether they are denied.
///
/// It gives back the refunds, converts the other checks to plain charges, takes their slots,
/// charges the table, and converts the results back. A denied request returns its slots, but its
/// refunds stand.
///
/// A real decision counts only this member's slots against an enforced check. Those of peers deny
/// through `refused`, once they are confirmed. The counters are peeked at before any slot is taken,
/// so that a request which they deny takes none.
///
/// Slots come before the charge, which reads the counters again. A reservation that is settled in
/// between is then seen in one or the other. spec: slt-8
pub(super) fn run<S: Store>(
    store: &S,
    checks: &[Check],
    charges: &mut [Charge],
    action: Action<'_>,
    now: ClusterTime,
) -> bool {
    let add_offsets = |all: &mut SmallVec<_>, is_refund: bool| {
        for (position, check) in checks.iter().enumerate() {
            if check.refund == is_refund
                && let Some(offsets) = Offsets::of(store, position, check, now)
            {
                all.push(offsets);
            }
        }
    };
    let mut all = SmallVec::<[Offsets<'_, S::Mem>; 8]>::new();
    add_offsets(&mut all, true);
    let (sight, is_real) = match action {
        Action::Preview(sight) => (sight, false),
        Action::Decide { .. } => (Sight::Own, true),
    };
    for offsets in &mut all {
        // A refund that also meets a rate is meant for that rate, so a concurrency rule skips it.
        let is_for_rate = |check: &Check| check.refund && check.meter.holds != Holds::Slot;
        if is_for_rate(offsets.check) || !checks.iter().any(is_for_rate) {
            offsets.refund(is_real, now);
        }
    }
    // Only now, since a rule's first refund gives its other checks an offset.
    add_offsets(&mut all, false);
    for offsets in &mut all {
        if is_real {
            offsets.open_row(now);
        }
        offsets.read(now);
        charges[offsets.position] = offsets.charge(sight);
    }
    let denied = match action {
        Action::Preview(_) => peek(store, checks, charges, now),
        Action::Decide { mut refused, slots } => {
            let mut taken = SmallVec::<[Slot; 8]>::new();
            // Slots are taken before the charge, for the reason given above.
            if !refused && slots.is_some() && checks.iter().any(Check::holds) {
                refused = peek(store, checks, charges, now);
                if !refused {
                    take_slots(store, &mut all, charges, &mut taken);
                }
            }
            let denied = in_two_passes(store, checks, charges, refused, now);
            match (slots, store.slots()) {
                (Some(slots), _) if !denied => taken.iter().for_each(|slot| slots.push(*slot)),
                (_, Some(table)) => taken.into_iter().for_each(|slot| table.release(slot)),
                (_, None) => {}
            }
            denied
        }
    };
    for offsets in &mut all {
        let charge = &mut charges[offsets.position];
        if is_real && offsets.unit > 1 {
            offsets.charge_rest(denied, now);
        }
        offsets.restore(charge, sight, is_real && !denied, now);
    }
    denied
}

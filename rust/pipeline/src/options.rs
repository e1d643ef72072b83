//! The steps that a rule's options add to [`Batch::run`].
//!
//! A price, a dry run or a request's own limit is already in the charge. A ban is looked up before
//! the table is called, and a slot is taken between the table's two phases. An exact rule or a
//! queue needs nothing more while no other member has a say and nobody waits.
//!
//! A request that turns out to need more goes on to its life cycle, with nothing charged.

use gabion_admit::queue::mark_id;
use gabion_rule::program::Demand;
use gabion_rule::{ClusterTime, Counted, Holds, Mode, RuleTable};
use gabion_table::{Mem, Table};

use crate::bans::{BanState, Banned};
use crate::charge::in_zone;
use crate::lifecycle::queue_key;
use crate::own_limit::Standing;
use crate::{Batch, Check, Store};

/// What an adapter lets [`Batch::run`] do for one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Means {
    /// Whether it may take slots, which the adapter then releases.
    pub takes_slots: bool,
    /// Who else has a say under an exact rule or a queue.
    pub company: Company,
}

/// Who decides on a key, besides the thread that has the request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Company {
    /// Nobody is ever asked, so the table alone decides.
    Nobody,
    /// The member has no peers, but its driver orders queues or counts requests in flight.
    Driver,
    /// Other members, or the processes that a reload has started.
    #[default]
    Others,
}

/// What a request needs around the table's decision.
#[derive(Clone, Copy, Default)]
struct Needs {
    bans: bool,
    slots: bool,
    periods: bool,
    /// Whether a denial may have to wait in a queue instead.
    queue: bool,
}

impl Needs {
    /// `None` if the checks need a life cycle.
    #[inline(always)]
    fn of(checks: &[Check], rules: &RuleTable, store: &impl Store, means: Means) -> Option<Needs> {
        let mut needs = Needs::default();
        for (position, check) in checks.iter().enumerate() {
            let demand = rules.demand(check.rule);
            if demand == Demand::Count {
                continue;
            }
            if check.standing != Standing::Counted || !check.mode.counts() {
                return None;
            }
            if check.full_limit > 0 {
                // Descriptors that share a rule's slots are decided by their sum.
                let is_repeated = checks[..position].iter().any(|it| it.rule == check.rule);
                let is_slot = check.meter.holds == Holds::Slot && check.mode == Mode::Enforce;
                if !is_slot || !means.takes_slots || check.hits == 0 || is_repeated {
                    return None;
                }
                needs.slots = true;
            }
            needs.bans |= check.ban != BanState::Off;
            needs.periods |= check.renewal.is_some();
            if demand == Demand::Turn {
                let has_queue = rules.queue(check.rule).is_some();
                needs.queue |= has_queue;
                let is_exact = rules.exact_name(check.rule).is_some();
                let must_ask = match means.company {
                    Company::Nobody => false,
                    Company::Driver => check.needs_lone_driver(is_exact, has_queue, store),
                    Company::Others => true,
                };
                if must_ask {
                    return None;
                }
            }
        }
        Some(needs)
    }
}

impl Check {
    /// Whether a member without peers must ask its driver. Its table has every hit, so the driver
    /// adds only the requests in flight under an exact rule, and the order of a queue.
    #[inline]
    pub(crate) fn needs_lone_driver(
        &self,
        is_exact: bool,
        has_queue: bool,
        store: &impl Store,
    ) -> bool {
        let is_in_flight = self.holds() || self.counted != Counted::Now;
        (is_exact && is_in_flight) || (has_queue && self.may_have_waiters(store))
    }

    /// Whether its key has a mark, which keeps new requests from overtaking. spec: que-3
    #[inline]
    fn may_have_waiters(&self, store: &impl Store) -> bool {
        let mark = mark_id(queue_key(self, store));
        let slots = store.slots();
        slots.is_none_or(|slots| slots.read(mark).remote > 0)
    }
}

impl Batch {
    /// Decides the charges of one table, and returns whether the request is denied. `None` if it
    /// needs a life cycle.
    #[inline(never)]
    pub(crate) fn decide_options(
        &mut self,
        rules: &RuleTable,
        store: &impl Store,
        table: &Table<impl Mem>,
        means: Means,
        now: ClusterTime,
    ) -> Option<bool> {
        let needs = Needs::of(&self.checks, rules, store, means)?;
        if needs.periods {
            self.charge_periods(table, now)?;
        }
        let decide = |batch: &mut Batch| {
            let denied = if needs.slots {
                batch.decide_with_slots(store, table, now)?
            } else {
                in_zone(store, batch.checks[0].zone, &mut batch.charges, now)
            };
            if needs.periods {
                batch.conclude_periods(store, now);
            }
            (!denied || !needs.queue).then_some(denied)
        };
        if !needs.bans {
            return decide(self);
        }
        let mut banned = Banned::default();
        let is_banned = self.find_bans(store, &mut banned, now);
        let denied = match is_banned {
            true if needs.slots || needs.periods => return None,
            true => {
                table.refuse(&mut self.charges, now);
                true
            }
            false => decide(self)?,
        };
        self.conclude_bans(store, &mut banned, now);
        Some(denied)
    }

    /// Directs the charges under a calendar to the counters of their periods. `None` if an operator
    /// has adjusted one of those.
    #[inline(never)]
    fn charge_periods(&mut self, table: &Table<impl Mem>, now: ClusterTime) -> Option<()> {
        for (check, charge) in self.checks.iter_mut().zip(&mut self.charges) {
            if check.renewal.is_none() {
                continue;
            }
            check.find_period(table, now);
            if check.adjustments(table, now).is_some() {
                return None;
            }
            if let (Some(limit), Some(keys)) = (check.limit, table.denied_keys()) {
                keys.note_limit(check.key, limit);
            }
            charge.key = check.key;
        }
        Some(())
    }

    /// Takes the slots between the table's two phases. A request that a counter denies thus takes
    /// no slot, and a request that finds no slot charges nothing. `None` if a key has no slot free.
    #[inline]
    fn decide_with_slots(
        &mut self,
        store: &impl Store,
        table: &Table<impl Mem>,
        now: ClusterTime,
    ) -> Option<bool> {
        let mut has_counters = false;
        for (check, charge) in self.checks.iter().zip(&mut self.charges) {
            if check.holds() {
                // A concurrency rule has nothing in the table, which passes over such a charge.
                charge.mode = Mode::Disabled;
            } else {
                has_counters = true;
            }
        }
        if has_counters && table.read_all(&mut self.charges, now).is_some() {
            return self.read_free_slots(store).then_some(true);
        }
        let taken = self.take_free_slots(store)?;
        if has_counters && table.reserve_all(&mut self.charges, now).is_some() {
            self.release_slots(store);
            self.show_slots(&taken, false);
            return Some(true);
        }
        self.show_slots(&taken, true);
        Some(false)
    }
}

//! The request path: the one function with which every adapter decides a request.
//!
//! Most requests meet only enforced rules that count hits, and are admitted. That takes little
//! enough code that a proxy pays few cache misses, which is why so much here is inlined or cold. A
//! rule with options adds only their own steps, which `options` has. A request that needs a life
//! cycle is *rare*, and leaves early with a batch that its adapter continues, so no key is hashed
//! twice. Only the rules that apply to a request can make it leave.

use std::cmp::Reverse;
use std::hint::cold_path;

use gabion_admit::headers::Shown;
use gabion_admit::{Outcome, Reading};
use gabion_rule::address_keys::AddressForm;
use gabion_rule::billed::may_be_billed;
use gabion_rule::program::Demand;
use gabion_rule::{Applies, ClusterTime, Counted, Dropped, Mode, RuleIdx, RuleTable};
use gabion_table::limits::CHARGES_MAX;
use gabion_table::{Charge, Mem, Table};

pub use crate::charge::Charged;
use crate::finding::count_outcome;
use crate::stats::{Counter, is_near};
use crate::{Batch, Check, Cost, Finding, Location, Rules, Selector, Store, Summary, waits};

/// How far [`Batch::run`] has taken a request.
#[derive(Debug)]
pub enum Progress<T> {
    /// Every rule has admitted the request, and it is counted.
    Admitted(T),
    /// The request is decided, but a rule has denied it, would have, or could not count it.
    /// [`Batch::report`] is next.
    Charged(Charged),
    /// The rules are selected, but nothing is charged yet. The request needs a full decision, and
    /// perhaps its [life cycle](super::lifecycle), which handles waits and charges after the
    /// response.
    Selected,
}

/// A rule that charges one hit to each value of one entry, and needs nothing else. Where it is the
/// only rule, selection comes down to hashing the value.
#[derive(Clone, Copy, Debug)]
pub struct Sole {
    /// Its index.
    pub rule: RuleIdx,
    /// See [`Rules::locate`].
    pub location: Location,
    /// Replaces the rule's own limit.
    limit: Option<u32>,
    address: AddressForm,
}

impl Sole {
    /// `None` for any other kind of rule. `limit` replaces the rule's own.
    pub fn of(
        table: &RuleTable,
        rule: RuleIdx,
        location: Location,
        limit: Option<u32>,
    ) -> Option<Sole> {
        // Under a rule that may be billed, selection also records the key's customer.
        let is_sole = table.demand(rule) == Demand::Count && !may_be_billed(table, rule);
        is_sole.then_some(Sole {
            rule,
            location,
            limit,
            address: table.sole_entry(rule)?,
        })
    }
}

impl Batch {
    /// Selects a request's rules as [`Batch::select`] does, and decides them unless the request is
    /// rare.
    ///
    /// `now` gives the time in a zone. It is called only if the counters are read. If the
    /// request is admitted, `count` gets each finding and that time. With
    /// [`Means::takes_slots`](crate::Means::takes_slots), a request that is not denied can leave
    /// [`Batch::slots`].
    #[inline(always)]
    pub fn run<R: Rules, F: FnMut(usize, RuleIdx, Dropped)>(
        &mut self,
        rules: &R,
        store: &impl Store,
        skipped: F,
        select: impl FnOnce(&mut Selector<'_, R, F>),
        now: impl FnOnce(u16) -> ClusterTime,
        count: impl FnMut(Finding<'_>, ClusterTime),
    ) -> Progress<Summary<'_>> {
        let (demand, means) = self.select(
            rules,
            skipped,
            #[inline(always)]
            |selector| {
                select(selector);
                (selector.demand(), selector.means)
            },
        );
        if demand == Demand::LifeCycle {
            cold_path();
            return Progress::Selected;
        }
        let checks = &*self.checks;
        self.charges.clear();
        let Some(zone) = checks.first().map(|first| first.zone) else {
            cold_path();
            return Progress::Admitted(Summary::default());
        };
        // One call needs a table, and takes at most `CHARGES_MAX` charges.
        let (Some(table), ..=CHARGES_MAX) = (store.counters(zone), checks.len()) else {
            cold_path();
            return Progress::Selected;
        };
        let has_many_rows = table.has_many_rows();
        for check in checks {
            let Some(charge) = plain_charge(check, zone, table) else {
                cold_path();
                return Progress::Selected;
            };
            if has_many_rows {
                // The table is too large for the CPU's caches. The rows' cache lines arrive while
                // the clock is read, and the misses of several keys overlap.
                cold_path();
                table.prefetch_key(check.index, check.key);
            }
            self.charges.push(charge);
        }
        let now = now(zone);
        if has_exceptions(table) && is_exception(store, table, checks, now) {
            return Progress::Selected;
        }
        let has_options = demand != Demand::Count;
        let denied = if has_options {
            let Some(denied) = self.decide_options(rules.table(), store, table, means, now) else {
                return Progress::Selected;
            };
            denied
        } else {
            table.denies(&mut self.charges, now)
        };
        conclude(&self.checks, &mut self.charges, denied, now, count)
    }

    /// The check of a sole rule for a value. `generation` is the rule's reset generation, which is
    /// hashed into the key.
    #[inline(always)]
    pub fn sole_check(
        &mut self,
        rules: &impl Rules,
        sole: Sole,
        generation: u32,
        value: &[u8],
    ) -> Option<Check> {
        // Only selection finds the key of an address that is not hashed as it is.
        if sole.address.may_change(value) {
            std::hint::cold_path();
            return None;
        }
        let applies = Applies {
            rule: sole.rule,
            key: self.key_states.key(
                rules.table(),
                rules.hasher(),
                sole.rule,
                generation,
                value,
            )?,
            limit: sole.limit,
            counted: Counted::Now,
        };
        Some(Check::new(applies, sole.location, Mode::Enforce, Cost::ONE))
    }

    /// [`Batch::run`], compiled for the check of a sole rule in `table`. The batch is sure to have
    /// the check only if the request is not admitted here. With `is_rare`, nothing is charged,
    /// because the adapter has more to do first, as with [`Selector::mark_rare`]. An admitted
    /// request gets only the figures for its headers.
    #[inline(always)]
    pub fn run_sole<S: Store>(
        &mut self,
        store: &S,
        table: &Table<S::Mem>,
        check: Check,
        is_rare: bool,
        now: impl FnOnce() -> ClusterTime,
        count: impl FnMut(Finding<'_>, ClusterTime),
    ) -> Progress<Shown> {
        let charge = plain_charge(&check, check.zone, table);
        let (Some(charge), false) = (charge, is_rare) else {
            self.hold(check);
            return Progress::Selected;
        };
        let now = now();
        if has_exceptions(table) && is_exception(store, table, self.hold(check), now) {
            return Progress::Selected;
        }
        let mut charges = [charge];
        let denied = table.denies(&mut charges, now);
        match conclude(&[check], &mut charges, denied, now, count) {
            Progress::Admitted(_) => Progress::Admitted(shown_of(&charges[0])),
            Progress::Charged(charged) => {
                self.hold(check);
                self.charges.clear();
                let [charge] = charges;
                self.charges.push(charge);
                Progress::Charged(charged)
            }
            Progress::Selected => Progress::Selected,
        }
    }

    /// Makes `check` the batch's only check, for an adapter that continues on the slow path.
    #[inline(always)]
    fn hold(&mut self, check: Check) -> &[Check] {
        cold_path();
        self.checks.clear();
        self.checks.push(check);
        &self.checks
    }
}

/// Counts the findings of a decision, if each rule has admitted the request and counted it.
#[inline(always)]
fn conclude<'b>(
    checks: &'b [Check],
    charges: &'b mut [Charge],
    denied: bool,
    now: ClusterTime,
    mut count: impl FnMut(Finding<'_>, ClusterTime),
) -> Progress<Summary<'b>> {
    let is_notable =
        |charge: &Charge| charge.fail_open.is_some() || charge.verdict.outcome == Outcome::Denied;
    if denied || charges.iter().any(is_notable) {
        cold_path();
        if denied {
            waits::extend_hopeless(checks, charges);
        }
        return Progress::Charged(Charged::in_one_call(denied, now));
    }
    let mut summary = Summary::new(false, checks, charges);
    let mut least_room = (u64::MAX, Reverse(0));
    for finding in summary.findings() {
        count(finding, now);
        if finding.check.mode == Mode::DryRun {
            summary.add_dry_run(finding);
            continue;
        }
        // The response describes the rule with the least remaining, and then the latest reset. For
        // an admitted request, `Finding::tighter` comes down to this order.
        let reading = &finding.charge.verdict.reading;
        let room = (reading.remaining.into(), Reverse(reading.reset_ns));
        if room < least_room {
            least_room = room;
            summary.enforced = Some(finding);
        }
    }
    Progress::Admitted(summary)
}

/// The charge of a check that counts its hits. `None` if the check still needs the slow path: it
/// is a refund, is in another zone, or has hits beyond 32 bits.
#[inline(always)]
fn plain_charge(check: &Check, zone: u16, table: &Table<impl Mem>) -> Option<Charge> {
    let hits = u32::try_from(check.hits).ok()?;
    let index = check.index;
    if check.zone != zone || check.refund {
        return None;
    }
    if let (Some(limit), Some(keys)) = (check.limit, table.denied_keys()) {
        // The gossip thread judges by a key's own limit how urgent its hits are.
        keys.note_limit(check.key, limit);
    }
    let mut charge = Charge::new(index, check.key, hits, check.mode, 0);
    charge.limit = check.limit;
    Some(charge)
}

/// Whether any request may need [`is_exception`]. This test is cheap, and in most tables it is
/// never true.
#[inline(always)]
fn has_exceptions(table: &Table<impl Mem>) -> bool {
    table.has_any_refunds()
        || table
            .denied_keys()
            .is_some_and(|keys| keys.has_exceptions())
}

/// Whether a rule has refunds, or an operator has banned, exempted or adjusted a key or the client.
/// The rules do not show these, since they arise at run time, so selection cannot mark such a
/// request as rare.
#[inline(never)]
fn is_exception<S: Store>(
    store: &S,
    table: &Table<S::Mem>,
    checks: &[Check],
    now: ClusterTime,
) -> bool {
    let mut rules = checks.iter().map(|check| check.index);
    if table.has_any_refunds() && rules.any(|rule| table.has_refunds(rule)) {
        return true;
    }
    let Some(keys) = table.denied_keys() else {
        return false;
    };
    let is_manual =
        |check: &Check| keys.may_be_manual(check.key) || check.adjustments(table, now).is_some();
    if checks.iter().any(is_manual) {
        return true;
    }
    let now_ms = now.as_millis();
    // A forwarded address in a check's key can be banned or exempt too.
    let is_held = |check| store.client_in_key(check, keys, now_ms).is_some();
    keys.has_clients() && (store.client(keys, now_ms).is_some() || checks.iter().any(is_held))
}

#[inline(always)]
fn shown_of(admitted: &Charge) -> Shown {
    Shown {
        reading: admitted.verdict.reading,
        denied_for_ns: None,
    }
}

/// Counts an admission that has left its key at `reading`.
#[inline(always)]
pub fn count_allowed(reading: &Reading, add: impl Fn(Counter, u64)) {
    count_outcome(Counter::Allowed, is_near(reading.used, reading.limit), &add);
}

impl Finding<'_> {
    /// [`Finding::shown`] for a finding that [`Batch::run`] has admitted.
    #[inline(always)]
    pub fn shown_admitted(self) -> Shown {
        shown_of(self.charge)
    }

    /// [`Finding::count`] for a finding that [`Batch::run`] has admitted.
    #[inline(always)]
    pub fn count_admitted(self, add: impl Fn(Counter, u64)) {
        count_allowed(&self.charge.verdict.reading, &add);
        add(Counter::Hits, self.charge.hits.into());
    }
}

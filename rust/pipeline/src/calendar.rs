//! Finds the counter of a customer's period, under a rule with a calendar. spec: rule-39, rule-40
//!
//! Normally that is the counter of the period's first day. A customer whose date has changed has no
//! such counter yet, but may have one that is still running under the earlier date. The new period
//! then *continues* that counter until its own end, and records that by a count under a further
//! key. Say acme renewed on the 1st, and on 20 January its date becomes the 15th. The counter of
//! 1 January then lasts until 15 February.

use std::ops::Range;

use gabion_admit::{Outcome, Verdict};
use gabion_rule::calendar::{Anchor, Day, Unit};
use gabion_rule::own_limits::rows;
use gabion_rule::{ClusterTime, Counted, Key, Mode, RuleIdx};
use gabion_table::{Charge, Mem, Table};

use crate::{Batch, Check, Store};

const SECOND_NS: u64 = 1_000_000_000;

/// One customer's counters under one rule.
pub struct Account<'t, M: Mem> {
    /// The table that has the counters.
    pub table: &'t Table<M>,
    /// The rule's index in that table.
    pub index: RuleIdx,
    /// The key of the customer, or of any of its periods.
    pub key: Key,
    /// The customer's present date and zone.
    pub anchor: Anchor,
    /// The present time.
    pub now: ClusterTime,
}

/// One counter of a customer, and the days that it covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// The counter.
    pub key: Key,
    /// Its first day, and the day on which it ends.
    pub days: Range<Day>,
}

impl<M: Mem> Account<'_, M> {
    /// The counter that requests are charged to.
    pub fn running(&self) -> Cycle {
        let today = self.anchor.today(self.now);
        self.running_in(self.anchor.period_of(today), today)
    }

    fn running_in(&self, own: Range<Day>, today: Day) -> Cycle {
        let mut start = own.start;
        if self.anchor.can_change && !self.is_used(own.start) {
            start = self.continued(&own, today).unwrap_or(start);
        }
        self.cycle(start..own.end)
    }

    /// The counters to invoice, oldest first: that of the last period, and any other that has ended
    /// since that period began. There is at least one.
    pub fn finished(&self) -> Vec<Cycle> {
        let today = self.anchor.today(self.now);
        let own = self.anchor.period_of(today);
        let last = self.before(&own);
        let mut all = Vec::new();
        if self.anchor.can_change {
            let running = self.running_in(own, today);
            let others = self
                .used_days(today, 4)
                .filter(|day| *day != running.days.start);
            all.extend(others.map(|day| self.cycle(day..self.end_of(day, &last))));
            all.retain(|cycle| last.start < cycle.days.end && cycle.days.end <= today);
            all.sort_by_key(|cycle| cycle.days.end);
        }
        if all.is_empty() {
            all.push(self.cycle(last));
        }
        all
    }

    /// The first day of the customer's latest counter.
    pub fn latest_day(&self) -> Option<Day> {
        self.used_days(self.anchor.today(self.now), 3).next()
    }

    fn cycle(&self, days: Range<Day>) -> Cycle {
        let key = self.key.on_day(days.start);
        Cycle { key, days }
    }

    fn before(&self, period: &Range<Day>) -> Range<Day> {
        self.anchor.period_of(period.start.saturating_sub(1))
    }

    fn count(&self, key: Key) -> u64 {
        self.table.read(self.index, key, self.now).used
    }

    fn is_used(&self, day: Day) -> bool {
        let key = self.key.on_day(day);
        let window = self
            .table
            .plan(self.index)
            .and_then(|plan| plan.as_window());
        // Under a very large limit, a few hits make no whole unit yet.
        let has_hits = match window.map_or(1, |window| window.unit()) {
            1 => self.count(key) > 0,
            unit => rows::used(&self.table.rows_at(self.index, self.now), key, unit) > 0,
        };
        let mut keys = self.table.denied_keys().into_iter();
        has_hits || keys.any(|keys| keys.adjusted(key, 0).is_some())
    }

    /// The first days of the customer's counters within some periods, latest first. Another time
    /// zone can already be in the next day.
    fn used_days(&self, today: Day, periods: u16) -> impl Iterator<Item = Day> {
        let first = today.saturating_sub(periods * self.anchor.unit.days_max());
        let days = (first..=today.saturating_add(1)).rev();
        days.filter(|day| self.is_used(*day))
    }

    fn is_own(&self, day: Day) -> bool {
        self.anchor.period_of(day).start == day
    }

    fn continues(&self, heir: Day, day: Day) -> bool {
        self.count(self.key.on_day(day).continued_by(heir)) > 0
    }

    /// When the period that starts on this day ends, under the date that it had.
    fn nominal_end(&self, day: Day) -> Day {
        self.anchor.starting_on(day).period_of(day).end
    }

    /// The first day of the counter under another date that the period `own` continues.
    #[cold]
    fn continued(&self, own: &Range<Day>, today: Day) -> Option<Day> {
        let last = self.before(own);
        // After two changes, the counter may be running only because the date between has
        // continued it.
        let is_running = |day| {
            let mut heirs = today.saturating_sub(self.anchor.unit.days_max())..=today;
            self.nominal_end(day) > today
                || heirs.any(|heir| self.continues(heir, day) && self.nominal_end(heir) > today)
        };
        let mut others = self.used_days(today, 2).filter(|day| !self.is_own(*day));
        others.find(|day| {
            self.continues(own.start, *day) || !self.continues(last.start, *day) && is_running(*day)
        })
    }

    /// When a counter that is not running has ended, or will end.
    fn end_of(&self, day: Day, last: &Range<Day>) -> Day {
        if self.is_own(day) {
            return self.anchor.period_of(day).end;
        }
        let mut heirs = [last.clone(), self.before(last)].into_iter();
        let heir = heirs.find(|heir| self.continues(heir.start, day));
        heir.map_or_else(|| self.end_under_former_date(day), |heir| heir.end)
    }

    /// A period that starts at the end of a short month can have had one of several dates, such as
    /// 28 or 29 February. The first day of the next counter tells which.
    fn end_under_former_date(&self, day: Day) -> Day {
        let nominal = self.nominal_end(day);
        let latest = nominal.saturating_add(Day::from(self.anchor.unit == Unit::Year));
        let mut ends = nominal.saturating_sub(3)..=latest;
        ends.find(|end| self.is_used(*end)).unwrap_or(nominal)
    }
}

/// The periods of a check, and the one that it is counted in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) anchor: Anchor,
    /// The first day of the period by the anchor. It differs from the day in the check's key if the
    /// period continues an earlier counter.
    own_start: Day,
    /// When the period ends, in seconds since 1970; 0 until it has been found.
    end_s: u32,
}

impl Renewal {
    pub(crate) fn new(anchor: Anchor) -> Renewal {
        Renewal {
            anchor,
            own_start: 0,
            end_s: 0,
        }
    }

    fn end(self) -> ClusterTime {
        ClusterTime::from_nanos(u64::from(self.end_s) * SECOND_NS)
    }
}

impl Check {
    /// The key of its client, which unlike `key` is the same in all periods of a calendar. Manual
    /// bans and exemptions go by this key.
    #[inline]
    pub fn customer(&self) -> Key {
        match self.renewal {
            Some(_) => self.key.customer(),
            None => self.key,
        }
    }

    /// When its period begins and ends, once it has been decided under a calendar.
    pub fn period(&self) -> Option<Range<ClusterTime>> {
        let renewal = self.renewal?;
        Some(renewal.anchor.midnight(self.key.day())..renewal.end())
    }

    /// Replaces the key of the customer with that of the running period.
    #[inline(never)]
    pub(crate) fn find_period(&mut self, table: &Table<impl Mem>, now: ClusterTime) {
        let Some(renewal) = self.renewal.as_mut().filter(|renewal| renewal.end_s == 0) else {
            return;
        };
        let account = Account {
            table,
            index: self.index,
            key: self.key,
            anchor: renewal.anchor,
            now,
        };
        let today = renewal.anchor.today(now);
        let mut own = renewal.anchor.period_of(today);
        let day = self.key.day();
        // The cost of a request belongs to the period that has admitted it.
        if self.counted == Counted::Late && day != 0 {
            own.start = day;
            if account.is_own(day) {
                own = renewal.anchor.period_of(day);
            }
        } else {
            self.key = account.running_in(own.clone(), today).key;
        }
        renewal.own_start = own.start;
        let end = renewal.anchor.midnight(own.end);
        renewal.end_s = end.as_secs().try_into().unwrap_or(u32::MAX);
    }

    /// Records that its period continues an earlier counter, if it does.
    fn note_continuation(&self, table: &Table<impl Mem>, own_start: Day, now: ClusterTime) {
        let mark = self.key.continued_by(own_start);
        if self.key.day() != own_start && table.read(self.index, mark, now).used == 0 {
            table.denies(
                &mut [Charge::new(self.index, mark, 1, Mode::DryRun, 0)],
                now,
            );
        }
    }
}

impl Batch {
    /// Gives each check under a calendar the key of its period. A decision does so itself, so only
    /// the steps that need the keys earlier call this.
    #[inline]
    pub fn find_periods(&mut self, store: &impl Store, now: ClusterTime) {
        for check in self
            .checks
            .iter_mut()
            .filter(|check| check.renewal.is_some())
        {
            if let Some(table) = store.counters(check.zone) {
                check.find_period(table, now);
            }
        }
    }

    /// The last step of a real decision under a calendar. See [`end_with_periods`].
    #[inline]
    pub(crate) fn conclude_periods(&mut self, store: &impl Store, now: ClusterTime) {
        for check in &self.checks {
            if let Some(renewal) = check.renewal
                && let Some(table) = store.counters(check.zone)
            {
                check.note_continuation(table, renewal.own_start, now);
            }
        }
        end_with_periods(&self.checks, &mut self.charges, now);
    }
}

/// Gives the verdicts the end of their periods, of which the table's sliding window knows nothing.
/// A shorter wait stays, since requests in flight have caused it.
#[inline]
pub(crate) fn end_with_periods(checks: &[Check], charges: &mut [Charge], now: ClusterTime) {
    for (check, charge) in checks.iter().zip(charges) {
        let Some(renewal) = check.renewal else {
            continue;
        };
        let rest_ns = renewal.end().nanos_since(now).max(1);
        let Verdict {
            outcome,
            reading,
            retry_after_ns,
            ..
        } = &mut charge.verdict;
        reading.reset_ns = rest_ns;
        if *outcome == Outcome::Denied {
            *retry_after_ns = rest_ns.min(*retry_after_ns);
            reading.reset_ns = *retry_after_ns;
        }
    }
}

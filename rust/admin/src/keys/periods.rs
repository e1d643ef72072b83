//! The periods of one key: which counter each has, when it is, and what an operator has adjusted.
//!
//! Under a fixed window, all keys share their periods, and a key has one counter for all of them.
//! Under a calendar, each customer has periods of its own, with a counter for each.

use std::ops::Range;

use gabion_admit::period::Periods;
use gabion_pipeline::Entry;
use gabion_pipeline::calendar::{Account, Cycle};
use gabion_rule::adjustment::Totals;
use gabion_rule::attributes::given::with_given;
use gabion_rule::own_limits::rows;
use gabion_rule::{ClusterTime, Key, Rule, calendar};
use gabion_table::RawMem;

use crate::instance::{Instance, Limit};

/// One period of one key.
#[derive(Clone)]
pub(crate) struct KeyPeriod {
    /// Its counter.
    pub(crate) key: Key,
    /// See [`gabion_rule::adjustment::Adjustment::period`].
    pub(crate) number: u64,
    pub(crate) span: Range<ClusterTime>,
}

/// Whether the `given` entries have an attribute, or what it is derived from.
pub(crate) fn is_given(
    instance: &dyn Instance,
    rule: &Rule,
    name: &[u8],
    given: &[Entry<'_>],
) -> bool {
    let scope = instance.rules().scope(rule);
    given.iter().any(|(other, _)| scope.follows(name, other))
}

fn of_cycle(account: &Account<'_, RawMem>, cycle: Cycle) -> KeyPeriod {
    let midnight = |day| account.anchor.midnight(day);
    KeyPeriod {
        key: cycle.key,
        number: 0,
        span: midnight(cycle.days.start)..midnight(cycle.days.end),
    }
}

impl<'a> Limit<'a> {
    pub(crate) fn has_calendar(&self) -> bool {
        self.rule.is_some_and(|rule| rule.calendar.is_some())
    }

    /// The periods that all its keys share, if it is a fixed window.
    pub(crate) fn periods(&self) -> Option<Periods> {
        let (table, at) = self.state.table?;
        Periods::of(table.plan(at)?)
    }

    pub(crate) fn has_periods(&self) -> bool {
        self.has_calendar() || self.periods().is_some()
    }

    /// The key that stays the same in all periods, by which manual bans and exemptions go.
    pub(crate) fn customer(&self, key: Key) -> Key {
        if self.has_calendar() {
            key.customer()
        } else {
            key
        }
    }

    /// A customer's counters under a calendar. If only the application knows the customer's date,
    /// the counter that is running tells it.
    fn account(
        &self,
        instance: &dyn Instance,
        key: Key,
        given: &[Entry<'_>],
        now: ClusterTime,
    ) -> Option<Account<'a, RawMem>> {
        let rule = self.rule.filter(|rule| rule.calendar.is_some())?;
        let (table, index) = self.state.table?;
        let rules = instance.rules();
        let at = self.index.try_into().ok()?;
        let anchor = with_given(rules, given, |values| {
            calendar::of_request(rules, at, values, |_| {})
        });
        let mut account = Account {
            table,
            index,
            key,
            anchor: anchor?,
            now,
        };
        let date = rule.calendar.as_ref()?.starts_from.as_ref();
        if date.is_some_and(|name| !is_given(instance, rule, name.as_bytes(), given))
            && let Some(day) = account.latest_day()
        {
            account.anchor = account.anchor.starting_on(day);
        }
        Some(account)
    }

    /// The period that a key is counted in now; `None` if the rule has no periods.
    pub(crate) fn running(
        &self,
        instance: &dyn Instance,
        key: Key,
        given: &[Entry<'_>],
        now: ClusterTime,
    ) -> Option<KeyPeriod> {
        if let Some(account) = self.account(instance, key, given, now) {
            return Some(of_cycle(&account, account.running()));
        }
        let periods = self.periods()?;
        let number = periods.at(now);
        let span = periods.span(number);
        Some(KeyPeriod { key, number, span })
    }

    /// The counter that a key's requests are charged to now.
    pub(crate) fn running_key(
        &self,
        instance: &dyn Instance,
        key: Key,
        given: &[Entry<'_>],
    ) -> Key {
        let account = self.account(instance, key, given, instance.now());
        account.map_or(key, |account| account.running().key)
    }

    /// The periods to invoice, oldest first. Only a change of a customer's date gives several.
    pub(crate) fn finished(
        &self,
        instance: &dyn Instance,
        key: Key,
        given: &[Entry<'_>],
        now: ClusterTime,
    ) -> Vec<KeyPeriod> {
        if let Some(account) = self.account(instance, key, given, now) {
            let cycles = account.finished().into_iter();
            return Vec::from_iter(cycles.map(|cycle| of_cycle(&account, cycle)));
        }
        Vec::from_iter(self.periods().and_then(|periods| {
            let number = periods.at(now).checked_sub(1)?;
            let span = periods.span(number);
            Some(KeyPeriod { key, number, span })
        }))
    }

    /// The adjustments of a counter in a period.
    pub(crate) fn totals(&self, key: Key, number: u64) -> Totals {
        let totals = self
            .denied_keys()
            .and_then(|keys| keys.adjusted(key, number));
        totals.unwrap_or_default()
    }

    /// The adjustments of a counter in the running period.
    pub(crate) fn present_totals(&self, key: Key, now: ClusterTime) -> Totals {
        self.totals(key, self.periods().map_or(0, |periods| periods.at(now)))
    }

    /// The hits that are charged in a period, after refunds and corrections.
    pub(crate) fn charged_in(&self, period: &KeyPeriod, now: ClusterTime) -> u64 {
        let Some((table, at)) = self.state.table else {
            return 0;
        };
        let unit = self.rule.map_or(1, Rule::unit);
        let hits = if self.has_calendar() || period.span.contains(&now) {
            rows::used(&table.rows_at(at, now), period.key, unit)
        } else {
            rows::used(&|row| table.read_previous(at, row, now), period.key, unit)
        };
        hits.saturating_add_signed(self.totals(period.key, period.number).corrected)
    }
}

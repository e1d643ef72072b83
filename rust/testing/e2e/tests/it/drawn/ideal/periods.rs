//! The periods of fixed windows, and the customers who leave the list. spec: use-1, use-7

use std::collections::BTreeSet;

use super::Ideal;
use super::counter::{Span, day_of_month};
use super::select::Check;
use crate::drawn::policy::Rule;

/// When a customer last left the list.
#[derive(Clone, Debug)]
pub(in crate::drawn) struct Departure {
    day: u64,
    /// Those that every member has had since.
    limiters: BTreeSet<String>,
}

/// The first day of the period that has `day`, if the rule has periods.
pub(in crate::drawn) fn first_day(rule: &Rule, day: u64) -> Option<u64> {
    rule.rate.as_ref()?;
    match rule.window.as_deref() {
        _ if rule.burst.is_some() || rule.bucket.is_some() => None,
        Some("calendar_month") => Some(day + 1 - day_of_month(day)),
        Some(_) => Some(day / 2 * 2),
        None => Some(day / rule.period_days() * rule.period_days()),
    }
}

impl Ideal {
    /// A key's hits in the last period that has ended.
    pub(in crate::drawn) fn used_before(&self, check: &Check) -> Span {
        let end = first_day(&check.rule, self.today).unwrap();
        let period = first_day(&check.rule, end - 1).unwrap()..end;
        let days = self.counter(check).into_iter().flat_map(|own| &own.days);
        let days = days.filter(|(day, _)| period.contains(day));
        days.map(|(_, hits)| *hits).sum()
    }

    pub(super) fn note_departure(&mut self, user: &str) {
        let rules = self.policy.rules.iter().filter(|rule| rule.counts());
        let rules = rules.filter(|rule| rule.concurrency.is_none() && rule.delay.is_none());
        let departure = Departure {
            day: self.today,
            limiters: rules.map(|rule| rule.limiter().to_owned()).collect(),
        };
        self.departures.insert(user.to_owned(), departure);
        self.review_departures();
    }

    /// A member remembers a customer for the rules that it has.
    pub(super) fn review_departures(&mut self) {
        let policies = Vec::from_iter(self.members.iter().map(|own| self.policy_at(*own).clone()));
        for departure in self.departures.values_mut() {
            departure
                .limiters
                .retain(|name| policies.iter().all(|own| own.limiter(name).is_some()));
        }
    }

    /// Whether an export from `day` on must list a customer who has left, if it has usage.
    pub(in crate::drawn) fn has_left_since(&self, user: &str, rule: &Rule, day: u64) -> bool {
        let departure = self.departures.get(user);
        departure.is_some_and(|own| own.day >= day && own.limiters.contains(rule.limiter()))
    }
}

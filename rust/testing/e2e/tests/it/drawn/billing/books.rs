//! What a billing system would keep: each customer's dates, and one bill for each period.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::calendar::{Unit, Zone, date_text, time_text};
use crate::drawn::policy::EDGE;

pub(in crate::drawn) const RULE: &str = "billed";
pub(in crate::drawn) const LIST: &str = "billing.csv";
pub(in crate::drawn) const LIMIT: u64 = 3;
pub(in crate::drawn) const STATUS: u16 = 402;
/// 1 January 2024, a Monday. It stands for the rule's own dates.
const DEFAULT_SINCE: u64 = 19_723;

#[derive(Clone, Debug)]
pub(in crate::drawn) struct Customer {
    /// Without a day, the list has a text that is no date.
    pub(in crate::drawn) since: Option<u64>,
    pub(in crate::drawn) zone: Zone,
    pub(in crate::drawn) bills: Vec<Bill>,
}

#[derive(Clone, Debug, Default)]
pub(in crate::drawn) struct Bill {
    pub(in crate::drawn) days: Range<u64>,
    pub(in crate::drawn) used: u64,
    pub(in crate::drawn) granted: u64,
    /// Those of its grants and corrections.
    pub(in crate::drawn) ids: Vec<String>,
}

#[derive(Clone, Debug)]
pub(in crate::drawn) struct Books {
    /// Without a unit, the rule has `window: calendar_month`, and all dates are the default.
    pub(in crate::drawn) unit: Option<Unit>,
    pub(in crate::drawn) pace: &'static str,
    pub(in crate::drawn) customers: BTreeMap<&'static str, Customer>,
    /// The Unix time, which stays in one day of each zone between two renewals.
    pub(in crate::drawn) now_s: u64,
}

impl Books {
    pub(in crate::drawn) fn rule(&self) -> Value {
        let calendar = |unit| json!({"calendar": unit, "starts": "since", "zone": "zone"});
        let (per, window) = match self.unit {
            None => ("mo", json!("calendar_month")),
            Some(Unit::Day) => ("d", calendar("day")),
            Some(Unit::Week) => ("7d", calendar("week")),
            Some(Unit::Month) => ("mo", calendar("month")),
            Some(Unit::Year) => ("y", calendar("year")),
        };
        json!({
            "name": RULE, "domain": EDGE, "by": "user", "rate": format!("{LIMIT}r/{per}"),
            "window": window, "status": STATUS, "pace": self.pace,
        })
    }

    pub(in crate::drawn) fn list(&self) -> String {
        let mut text = "user,since,zone\n".to_owned();
        for (name, customer) in &self.customers {
            let since = customer.since.map_or("soon".into(), date_text);
            text += &format!("{name},{since},{}\n", customer.zone.name());
        }
        text
    }

    fn today(&self, name: &str) -> u64 {
        self.customers[name].zone.today(self.now_s)
    }

    fn period(&self, name: &str, day: u64) -> Range<u64> {
        let since = self.customers[name].since.unwrap_or(DEFAULT_SINCE);
        self.unit.unwrap_or(Unit::Month).period(since, day)
    }

    pub(in crate::drawn) fn running(&self, name: &str) -> Bill {
        let today = self.today(name);
        let mut bills = self.customers[name].bills.iter();
        let open = bills.find(|bill| bill.days.end > today).cloned();
        open.unwrap_or_else(|| Bill {
            days: self.period(name, today),
            ..Bill::default()
        })
    }

    /// The bills that have ended since the last period began.
    pub(in crate::drawn) fn finished(&self, name: &str) -> Vec<Bill> {
        let today = self.today(name);
        let days = self.period(name, self.period(name, today).start - 1);
        let mut bills = self.customers[name].bills.clone();
        bills.retain(|bill| days.start < bill.days.end && bill.days.end <= today);
        bills.sort_by_key(|bill| bill.days.end);
        if bills.is_empty() {
            bills.push(Bill {
                days,
                ..Bill::default()
            });
        }
        bills
    }

    pub(in crate::drawn) fn save(&mut self, name: &str, bill: Bill) {
        let bills = &mut self.customers.get_mut(name).unwrap().bills;
        bills.retain(|own| own.days.start != bill.days.start);
        bills.push(bill);
    }

    pub(in crate::drawn) fn renewal_s(&self, name: &str) -> u64 {
        let end = self.running(name).days.end;
        self.customers[name].zone.midnight(end)
    }

    /// Whether a call is admitted.
    pub(in crate::drawn) fn call(&mut self, name: &str) -> bool {
        let mut bill = self.running(name);
        let fits = bill.used < LIMIT + bill.granted;
        bill.used += u64::from(fits);
        self.save(name, bill);
        fits
    }

    /// The running bill then lasts until the first renewal under the new date.
    pub(in crate::drawn) fn change_date(&mut self, name: &str, since: u64) {
        let mut bill = self.running(name);
        self.customers.get_mut(name).unwrap().since = Some(since);
        bill.days.end = self.period(name, self.today(name)).end;
        self.save(name, bill);
    }

    /// The figures that a member must report for a bill.
    pub(in crate::drawn) fn row(&self, name: &str, bill: &Bill) -> Value {
        let time = |day| time_text(self.customers[name].zone.midnight(day));
        let mut ids = bill.ids.clone();
        ids.sort();
        json!({
            "key": name, "used": bill.used, "limit": LIMIT + bill.granted, "ids": ids,
            "period_start": time(bill.days.start), "period_end": time(bill.days.end),
        })
    }
}

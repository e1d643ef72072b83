//! The results of a replay, in the form that `--json` prints.
//!
//! The report is filled as requests are decided. The span of the logs is not known in advance, so
//! timelines start with intervals of a second, which are merged whenever there would be too many.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gabion_rule::Rule;
use serde::Serialize;

use super::clients::Client;
use super::limits::TIMELINE_INTERVALS;
use super::log::Input;
use super::show::Time;
use super::suggest::Suggestion;

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) requests: u64,
    /// By any enforced rule.
    pub(super) denied: u64,
    /// The times of the first request and, in `to`, of the last, in whole seconds.
    pub(super) from: Time,
    pub(super) to: Time,
    /// The length of a timeline's intervals.
    pub(super) interval_s: u64,
    /// The logs that were read, and their skipped lines.
    #[serde(flatten)]
    pub(super) input: Input,
    pub(super) notes: Vec<String>,
    pub(super) rules: Vec<RuleReport>,
    pub(super) suggestion: Option<Suggestion>,
}

#[derive(Default, Serialize)]
pub(super) struct RuleReport {
    pub(super) name: String,
    /// A description of the rule's settings.
    pub(super) rule: String,
    /// Whether it decided any request.
    pub(super) replayed: bool,
    /// Why its results are missing or approximate.
    pub(super) notes: Vec<String>,
    pub(super) requests: u64,
    pub(super) denied: u64,
    pub(super) clients: u64,
    pub(super) clients_denied: u64,
    /// How often its `ban` began to block a client.
    pub(super) bans: u64,
    pub(super) clients_banned: u64,
    /// Requests that it skipped, because they lack an attribute of its key.
    pub(super) requests_without_key: u64,
    /// Requests that failed open.
    pub(super) uncounted: u64,
    pub(super) first_denial: Option<Time>,
    pub(super) last_denial: Option<Time>,
    /// The most denied first.
    pub(super) top_clients: Vec<Client>,
    /// The intervals that have requests.
    pub(super) timeline: Vec<Interval>,
    /// The number of clients by their peak, in percent of their limit, rounded up to three digits.
    pub(super) clients_by_peak_percent: BTreeMap<u64, u64>,
}

#[derive(Serialize)]
pub(super) struct Interval {
    pub(super) start: Time,
    pub(super) requests: u64,
    pub(super) denied: u64,
}

/// The lengths of intervals, in seconds. Each divides the next, so that intervals can be merged
/// without splitting any. Beyond a day, the length doubles.
const INTERVALS_S: [u64; 9] = [1, 5, 15, 60, 300, 900, 3_600, 21_600, 86_400];

impl Report {
    pub(super) fn new(rules: Vec<RuleReport>) -> Self {
        Self {
            rules,
            interval_s: 1,
            ..Self::default()
        }
    }

    /// Counts a request, and lengthens the intervals until the timelines fit.
    pub(super) fn count(&mut self, now: Time, is_denied: bool) {
        if self.requests == 0 {
            self.from = now;
        }
        self.to = now;
        self.requests += 1;
        self.denied += u64::from(is_denied);
        while now.0 - self.from.0 >= self.interval_s * TIMELINE_INTERVALS {
            let longer = INTERVALS_S.into_iter().find(|s| *s > self.interval_s);
            self.interval_s = longer.unwrap_or(self.interval_s * 2);
            for rule in &mut self.rules {
                for interval in std::mem::take(&mut rule.timeline) {
                    rule.extend_timeline(interval, self.interval_s);
                }
            }
        }
    }
}

impl RuleReport {
    pub(super) fn new(rule: &Rule) -> Self {
        Self {
            name: rule.name.clone(),
            rule: rule.describe(),
            ..Self::default()
        }
    }

    pub(super) fn count(&mut self, now: Time, is_denied: bool, interval_s: u64) {
        let interval = Interval {
            start: now,
            requests: 1,
            denied: is_denied.into(),
        };
        self.replayed = true;
        self.requests += 1;
        self.denied += interval.denied;
        if is_denied {
            self.first_denial.get_or_insert(now);
            self.last_denial = Some(now);
        }
        self.extend_timeline(interval, interval_s);
    }

    /// Adds `later` to the last interval if it falls within that, and otherwise starts a new
    /// interval at a multiple of `interval_s`.
    fn extend_timeline(&mut self, later: Interval, interval_s: u64) {
        match self.timeline.last_mut() {
            Some(last) if later.start.0 < last.start.0 + interval_s => {
                last.requests += later.requests;
                last.denied += later.denied;
            }
            _ => {
                let start = Time(later.start.0 / interval_s * interval_s);
                self.timeline.push(Interval { start, ..later });
            }
        }
    }

    /// Adds the totals of one client, and keeps the `top` most denied.
    pub(super) fn add(&mut self, client: Client, top: usize) {
        self.clients += 1;
        self.bans += client.bans;
        self.clients_banned += u64::from(client.bans > 0);
        // A client without a peak is left out of the histogram.
        if client.peak > 0 {
            let percent = (client.peak * 100).div_ceil(client.limit.max(1));
            // Three significant digits bound the size of the histogram: 12,345% counts as 12,400%.
            let unit = 10u64.pow(percent.ilog10().saturating_sub(2));
            let clients = self
                .clients_by_peak_percent
                .entry(percent.next_multiple_of(unit));
            *clients.or_default() += 1;
        }
        if client.denied > 0 {
            self.clients_denied += 1;
            // The list stays sorted by denials, and then by the client's text.
            let rank = (Reverse(client.denied), &client.client);
            let at = self
                .top_clients
                .partition_point(|c| (Reverse(c.denied), &c.client) < rank);
            self.top_clients.insert(at, client);
            self.top_clients.truncate(top);
        }
    }
}

//! Reports the thresholds of rules with `notify`, such as "this key has used 80% of its limit".
//!
//! A key's level is its charged hits, less refunds, as a share of its own limit, rounded down. The
//! level is read after each decision and each late charge of a rule that is enforced or a dry run.
//! It excludes reservations, and the hits of a request that another rule denies. If the limit
//! denies the request, or would, the level is 100%. That does not hold if only reservations or the
//! member's share of a strict limit deny the request, or if its cost is above the whole limit,
//! since the key may then have quota left. A refund, a request that fails open, and a key that is
//! unlimited, closed (by a limit of 0), exempt or banned have no level.
//!
//! Each threshold is reported once in each period, which is the fixed window of the rule's length
//! that holds the decision. For that, the member keeps a *mark* with the highest threshold that a
//! key has reported in the period. A request that finds the level at a higher threshold raises the
//! mark, and queues a [`Crossing`] for the thread that logs. It takes no lock. The queue allocates
//! as it grows, and the first entry after a pause wakes the thread. If the queue is full, the
//! request takes the mark back, so that the key's next request tries again.
//!
//! Marks are a cache, which first evicts the marks whose period ends first. The texts of keys are
//! cached too: a charge that ends a request takes the text that its admission has stored. If the
//! text is not there, as for a request in flight that another member has handed over, the key's
//! next request reports the threshold.
// defines: evt-2, evt-4

use std::sync::Arc;

use gabion_pipeline::thresholds::{Level, Period};
use gabion_pipeline::{Check, Store};
use gabion_rule::{ClusterTime, Key, RuleIdx, RuleTable};

use super::Shared;
use super::event::{Event, Kind, digest, time_text};
use crate::masking::Name;

/// The most attempts of a request whose mark others change meanwhile. After that, it reports
/// nothing.
const ATTEMPTS_MAX: usize = 8;

/// One request that has taken a key over one or more thresholds.
pub(super) struct Crossing {
    rules: Arc<RuleTable>,
    rule: RuleIdx,
    key: Key,
    /// The key's text.
    name: Name,
    /// A hash of the key, its period and everything else that makes its thresholds new.
    hash: [u8; 16],
    /// The highest threshold that was reported before.
    reported: u8,
    /// The level that the counter has confirmed.
    level: Level,
    period: Period,
    is_dry_run: bool,
    now: ClusterTime,
}

impl Crossing {
    /// One event for each threshold that was crossed.
    pub(super) fn events(&self) -> impl Iterator<Item = Event> + '_ {
        let all = self.rules.notify(self.rule).unwrap_or_default();
        let crossed = all.up_to(self.level.percent()).above(self.reported);
        crossed.iter().filter_map(|percent| self.event(percent))
    }

    fn event(&self, percent: u8) -> Option<Event> {
        let rule = self.rules.rule(self.rule)?;
        let message = format!("a key has reached {percent}% of its limit");
        let kind = Kind::ThresholdReached;
        Some(Event {
            domain: Some(rule.domain.clone()),
            rule: Some(rule.name.clone()),
            key: Some(self.name.shown(self.key, rule)),
            threshold: Some(percent),
            used: Some(self.level.used),
            limit: Some(self.level.limit),
            period_start: Some(time_text(self.period.start.as_nanos())),
            period_end: Some(time_text(self.period.end.as_nanos())),
            dry_run: Some(self.is_dry_run),
            ..Event::new(
                kind,
                message,
                self.now.as_nanos(),
                &self.hash,
                &[percent.into()],
            )
        })
    }
}

/// A key that may have reached a threshold.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) rules: &'a Arc<RuleTable>,
    /// Its rule and key, as the request was charged.
    pub(super) check: &'a Check,
    /// An upper bound of its level, which is known without reading the counter again.
    pub(super) at_most: Level,
    pub(super) now: ClusterTime,
    /// Formats its text. It is called only if there is something to report.
    pub(super) name: &'a dyn Fn() -> Option<Name>,
}

impl Shared {
    /// Reports the thresholds that a key has reached, unless this member has already.
    pub(super) fn report(&self, candidate: Candidate<'_>, store: &impl Store) {
        for _ in 0..ATTEMPTS_MAX {
            if self.try_to_report(candidate, store) != Some(Attempt::Raced) {
                return;
            }
        }
    }

    /// Returns `None` if there is nothing to report. The cheap tests come first, because nearly
    /// every request ends at one of them.
    fn try_to_report(&self, candidate: Candidate<'_>, store: &impl Store) -> Option<Attempt> {
        let Candidate { rules, check, .. } = candidate;
        let at_most = candidate.at_most;
        let now = candidate.now;
        let memory = &self.memory;
        let thresholds = rules.notify(check.rule).unwrap_or_default();
        let reachable = thresholds.up_to(at_most.percent());
        reachable.highest()?;
        let period = Period::of_check(check, rules.rule(check.rule)?, now)?;
        // When an operator last reset the key's counter; 0 for never.
        let last_reset_ms = memory.resets().last_ms(check.key);
        // Only a reset in this period counts. Members forget the resets of earlier periods at
        // different times, and would then compute different hashes.
        let was_reset = last_reset_ms >= period.start.as_millis().max(1);
        let reset_ms = if was_reset { last_reset_ms } else { 0 };
        // The hash identifies the mark, and gives the events their ids. Every member computes the
        // same hash, so a receiver can drop repeats. A new limit or a reset changes it, which makes
        // the thresholds new again. spec: evt-3
        let is_dry_run = check.is_dry_run();
        let numbers = [
            period.start.as_nanos(),
            at_most.limit,
            reset_ms,
            is_dry_run.into(),
        ];
        let hash = digest(&check.key.to_bytes(), &numbers);
        let marks = memory.marks()?;
        let mark = marks.find(hash, period.end, now)?;
        let reachable = reachable.above(mark.reported());
        reachable.highest()?;
        // Only a threshold that may be new is worth a second reading of the counter.
        let level = at_most.confirmed(check, store, was_reset, now)?;
        let highest = reachable.up_to(level.percent()).highest()?;
        // The text and the queue come before the mark is raised. If either is missing, the mark
        // stays as it is, and a later request can still report the threshold.
        let name = (candidate.name)()?;
        let queue = self.crossings.get()?;
        if !marks.raise(mark, highest) {
            return Some(Attempt::Raced);
        }
        let crossing = Crossing {
            rules: Arc::clone(rules),
            rule: check.rule,
            key: check.key,
            name,
            hash: hash.to_le_bytes(),
            reported: mark.reported(),
            level,
            period,
            is_dry_run,
            now,
        };
        if !self.push(queue, crossing) {
            marks.restore(mark);
        }
        Some(Attempt::Done)
    }
}

#[derive(PartialEq, Eq)]
enum Attempt {
    Done,
    /// Another request has changed the mark.
    Raced,
}

//! The events of requests. Reporting a threshold takes no lock. spec: evt-2 to evt-4

use std::sync::Arc;

use gabion_pipeline::thresholds::{Level, Period};
use gabion_pipeline::{Check, Finding, Store};
use gabion_rule::notify::Thresholds;
use gabion_rule::{Counted, Key, RuleIdx, RuleTable};

use super::event::{digest, time_text};
use super::memory::Stamp;
use super::{Event, Events, Kind, Shared};
use crate::masking::Name;

/// How often a request tries again if others change its mark.
const ATTEMPTS_MAX: usize = 8;

/// A finding of a rule with `notify`.
#[derive(Clone, Copy)]
pub struct Decided<'a> {
    /// The rules of its request.
    pub rules: &'a Arc<RuleTable>,
    /// The rule's verdict.
    pub finding: Finding<'a>,
    /// The very time of the decision, which tells its period.
    pub now_ns: u64,
    /// Names its key. `None` for a charge that ends a request, whose admission has named it.
    pub name: Option<&'a dyn Fn() -> Option<Name>>,
}

/// One request that has taken a key over one or more thresholds.
pub(super) struct Crossing {
    rules: Arc<RuleTable>,
    rule: RuleIdx,
    key: Key,
    name: Name,
    /// Of the key, its period and everything else that makes its thresholds new.
    hash: [u8; 16],
    /// The highest threshold that was reported before.
    reported: u8,
    level: Level,
    period: Period,
    is_dry_run: bool,
    now_ns: u64,
}

impl Crossing {
    pub(super) fn events(&self) -> impl Iterator<Item = Event> + '_ {
        let all = Thresholds::of(self.rules.extensions(self.rule));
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
            period_start: Some(time_text(self.period.start_ns)),
            period_end: Some(time_text(self.period.end_ns)),
            dry_run: Some(self.is_dry_run),
            ..Event::new(kind, message, self.now_ns, &self.hash, &[percent.into()])
        })
    }
}

/// A key that may have reached a threshold.
#[derive(Clone, Copy)]
pub(super) struct Sighting<'a> {
    pub(super) rules: &'a Arc<RuleTable>,
    pub(super) check: &'a Check,
    pub(super) at_most: Level,
    pub(super) now_ns: u64,
    pub(super) name: &'a dyn Fn() -> Option<Name>,
}

impl Events {
    /// Reports the thresholds that the finding's key has reached, unless this member already has.
    #[inline(never)]
    pub fn notify(&self, decided: Decided<'_>, store: &impl Store) {
        let shared = &*self.shared;
        let check = decided.finding.check;
        let kept = || shared.memory.name(check.key);
        let name = decided.name.unwrap_or(&kept);
        let at_most = Level::at_most(decided.finding);
        let limit = at_most.map_or(0, |level| level.limit);
        if check.counted == Counted::Read || shared.watches.is_on() {
            let stamp = Stamp::new(decided.now_ns, limit);
            if let (Some(name), 1..) = (shared.memory.keep_name(check.key, stamp, name), limit) {
                shared.watch(decided, name, limit);
            }
        }
        if let Some(at_most) = at_most {
            let sighting = Sighting {
                rules: decided.rules,
                check,
                at_most,
                now_ns: decided.now_ns,
                name,
            };
            shared.report(sighting, store);
        }
    }

    /// Leaves the start of a ban to the thread that logs.
    pub(crate) fn report_ban(&self, event: Event) {
        match self.shared.bans.get() {
            Some(queue) => _ = self.shared.push(queue, event),
            None => self.emit(event),
        }
    }
}

impl Shared {
    pub(super) fn report(&self, sighting: Sighting<'_>, store: &impl Store) {
        for _ in 0..ATTEMPTS_MAX {
            if self.try_to_report(sighting, store) != Some(Attempt::Raced) {
                return;
            }
        }
    }

    /// `None` if there is nothing to report.
    fn try_to_report(&self, sighting: Sighting<'_>, store: &impl Store) -> Option<Attempt> {
        let Sighting {
            rules,
            check,
            at_most,
            now_ns,
            name,
        } = sighting;
        let memory = &self.memory;
        let thresholds = Thresholds::of(rules.extensions(check.rule));
        let candidates = thresholds.up_to(at_most.percent());
        candidates.highest()?;
        let period = Period::of(rules.rule(check.rule)?, now_ns)?;
        let last_reset_ms = memory.reset_ms(check.key);
        // Members forget the resets of earlier periods at different times.
        let was_reset = last_reset_ms >= (period.start_ns / 1_000_000).max(1);
        let reset_ms = if was_reset { last_reset_ms } else { 0 };
        let is_dry_run = check.is_dry_run();
        let numbers = [period.start_ns, at_most.limit, reset_ms, is_dry_run.into()];
        let hash = digest(&check.key.to_bytes(), &numbers);
        let mark = memory.mark(hash, period.end_ns, now_ns)?;
        let candidates = candidates.above(mark.reported());
        candidates.highest()?;
        let level = at_most.confirmed(check, store, was_reset, now_ns)?;
        let highest = candidates.up_to(level.percent()).highest()?;
        let name = name()?;
        let queue = self.crossings.get()?;
        if !memory.raise(mark, highest) {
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
            now_ns,
        };
        if !self.push(queue, crossing) {
            memory.restore(mark);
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

//! Finds the share of its limit that a key has reached, for rules with `notify`.
//!
//! So that most requests cost no further read, the finding alone gives an upper bound, and the
//! counter is read again only if that passes a threshold. spec: evt-2

use std::ops::Range;

use gabion_admit::Plan;
use gabion_rule::limits::CALENDAR_MONTH_NS;
use gabion_rule::{ClusterTime, Counted, Holds, Mode, Rule};

use crate::bans::BanState;
use crate::own_limit::Standing;
use crate::stats::Said;
use crate::{Batch, Check, Finding, Store};

/// More than any month, and less than any two.
const MONTH_AND_A_DAY_NS: u64 = 32 * 86_400 * 1_000_000_000;

/// The time in which a threshold is reported once: a fixed window, or the part of a sliding one
/// that a fixed window of its length would cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    /// Its first nanosecond.
    pub start: ClusterTime,
    /// The first of the next period.
    pub end: ClusterTime,
}

impl Period {
    /// The period of a check that was decided at `now`; `None` if its rule has no window.
    pub fn of_check(check: &Check, rule: &Rule, now: ClusterTime) -> Option<Period> {
        match check.period() {
            Some(Range { start, end }) => Some(Period { start, end }),
            None => Period::of(rule, now),
        }
    }

    /// The period around `now` that all keys of a rule share.
    fn of(rule: &Rule, now: ClusterTime) -> Option<Period> {
        let window_ns = rule.algorithm.window_ns()?;
        // Only the plan's calendar is used, so its limit is arbitrary. `epoch_rest_ns` is the time
        // until the current fixed window ends.
        let plan = Plan::fixed_window(1, window_ns);
        let end = now.saturating_add(plan.epoch_rest_ns(now));
        let start = if window_ns == CALENDAR_MONTH_NS {
            // Months differ in length. This time is in the previous month, which ends at the start.
            let earlier = end.saturating_sub(MONTH_AND_A_DAY_NS);
            earlier + plan.epoch_rest_ns(earlier)
        } else {
            end.saturating_sub(window_ns)
        };
        Some(Period { start, end })
    }
}

/// How much of its limit a key has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// In hits.
    pub used: u64,
    /// In hits, and never 0.
    pub limit: u64,
    /// Whether the limit has denied the request, or would have.
    pub is_exhausted: bool,
}

impl Level {
    /// The most that a finding's key can have reached; `None` if its counter has not decided it.
    /// [`Level::confirmed`] has the exact figure.
    ///
    /// The counter has not decided if the check's `standing` overrides it, if the rule failed open
    /// or the key is banned, or if the check is a refund, which only gives hits back.
    pub fn at_most(finding: Finding<'_>) -> Option<Level> {
        let check = finding.check;
        let is_counted = check.standing == Standing::Counted
            && matches!(check.mode, Mode::Enforce | Mode::DryRun)
            && finding.charge.fail_open.is_none();
        let limit = finding.limit();
        if !is_counted || check.refund || check.ban == BanState::Banned || limit == 0 {
            return None;
        }
        let reading = finding.charge.verdict.reading;
        // Under `pace: strict`, a member may spend only its share of the limit. It can
        // deny on that share, which does not exhaust the key. A queue's denial has the same kind of
        // reading, but does mean that the quota is used up.
        let is_on_share = reading.is_share_used_up() && !check.is_queued;
        // A cost above the whole limit is denied whatever the key has used.
        let could_fit = check.hits <= limit;
        Some(Level {
            used: reading.used,
            limit,
            is_exhausted: finding.said() != Said::Allowed && could_fit && !is_on_share,
        })
    }

    /// Reads the counter again, without the estimates of requests in flight or the hits of a
    /// request that another rule has denied. `None` if an operator has exempted or banned the key.
    /// `was_reset` says that an operator may have reset the key between the finding and now.
    pub fn confirmed(
        self,
        check: &Check,
        store: &impl Store,
        was_reset: bool,
        now: ClusterTime,
    ) -> Option<Level> {
        // Preview a copy of the check that has no hits and ignores what requests in flight hold. A
        // preview charges nothing. The copy is a plain read: it records no hits on a denial
        // (`overdraft`), cannot ban, and has not taken a slot in a queue (`is_seated`).
        let mut meter = check.meter;
        meter.holds = Holds::Nothing;
        let mut batch = Batch::default();
        batch.checks.push(Check {
            hits: 0,
            counted: Counted::Read,
            overdraft: None,
            descriptor: 0,
            ban: BanState::Off,
            is_seated: false,
            meter,
            ..*check
        });
        let found = batch.preview(store, now).findings().next()?;
        if found.check.standing != Standing::Counted {
            return None;
        }
        // The first reading is an upper bound for this request, so the result never exceeds it.
        let used = self.used.min(found.charge.verdict.reading.used);
        let would_fit = used.saturating_add(check.hits.max(1)) <= self.limit;
        // If the request would fit now, its denial came from reservations or preceded a reset, and
        // so does not show that the key is exhausted.
        let is_temporary = would_fit && (was_reset || check.reserves());
        Some(Level {
            used,
            is_exhausted: self.is_exhausted && !is_temporary,
            ..self
        })
    }

    /// The whole percents of the limit that are used, up to 100.
    pub fn percent(self) -> u8 {
        if self.is_exhausted {
            return 100;
        }
        let percent = u128::from(self.used) * 100 / u128::from(self.limit);
        u8::try_from(percent.min(100)).unwrap_or(100)
    }
}

#[cfg(test)]
mod tests {
    use gabion_rule::policy::parse_limits;

    use super::*;

    #[test]
    fn periods_follow_the_calendar_or_the_length_of_the_window() {
        // 2024-02-10T12:00:00Z, in a leap year.
        let second = |seconds: u64| ClusterTime::from_nanos(seconds * 1_000_000_000);
        let now_s = 1_707_566_400;
        for (options, start_s, end_s) in [
            (
                "9r/mo, window: calendar_month",
                1_706_745_600,
                1_709_251_200,
            ),
            ("9r/d", 1_707_523_200, 1_707_609_600),
            ("9r/d, bucket: 1h", 1_707_523_200, 1_707_609_600),
            ("9r/h", now_s, now_s + 3_600),
        ] {
            let rule =
                format!("{{name: a, domain: d, descriptors: [{{key: k}}], rate: {options}}}");
            let policy = parse_limits("test", &format!("limits: [{rule}]")).unwrap();
            let expected = Period {
                start: second(start_s),
                end: second(end_s),
            };
            let found = Period::of(&policy.rules[0], second(now_s));
            assert_eq!(found, Some(expected), "{options}");
        }
    }

    #[test]
    fn a_share_is_rounded_down_at_any_size() {
        for (used, limit, percent) in [
            (7, 9, 77),
            (8, 10, 80),
            (11, 10, 100),
            (1 << 62, 1 << 63, 50),
        ] {
            let level = Level {
                used,
                limit,
                is_exhausted: false,
            };
            assert_eq!(level.percent(), percent);
        }
    }
}

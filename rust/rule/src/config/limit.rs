//! Converts a rule's rate to its window or its token bucket.
//!
//! A rule with `burst` is a token bucket. Any other rule counts hits in a window, which is divided
//! into buckets of time that expire one by one.

use super::build::Validator;
use super::parse::SECOND_NS;
use super::{PaceWord, RuleConfig, WindowConfig, WrittenRate};
use crate::calendar::{Calendar, Unit};
use crate::duration::DurationText;
use crate::error::{NoticeKind, RuleError};
use crate::limits::{
    CALENDAR_MONTH_NS, IN_FLIGHT_NS, MAX_HITS_PER_SECOND, MAX_LIVE_BUCKETS, MAX_WINDOW_NS,
};
use crate::meter::{limit_of, unit_for};
use crate::override_unit::OverrideUnit;
use crate::rate::{Rate, bounded_period};
use crate::rule::{Algorithm, Sliding};

/// A rule's own limit, which also sets the scale of its tiers.
pub(super) struct Limit {
    pub(super) rate: Rate,
    /// The period with which the rate was written.
    pub(super) period_ns: u64,
    pub(super) algorithm: Algorithm,
    /// See [`crate::Rule::unit`].
    pub(super) unit: u32,
}

impl Validator<'_> {
    /// Builds the rule's limit. A mode that counts nothing needs no rate, and gets a placeholder.
    pub(super) fn limit(&mut self) -> Option<Limit> {
        let config = self.config;
        let mode = self.mode();
        let has_limit = config.rate.is_some() || config.concurrency.is_some();
        if has_limit && !mode.counts() {
            self.notice(NoticeKind::RateUnused { mode: mode.word() });
        }
        if !has_limit && mode.counts() {
            self.errors.push(RuleError::Missing {
setting: "rate",
hint: "a rate like 100r/s, or concurrency; mode=disabled, deny and unlimited need none",
});
            return None;
        }
        let written = config.rate.unwrap_or(WrittenRate::UNUSED);
        match (config.concurrency, config.burst) {
            (Some(slots), _) => self.concurrency(slots),
            (None, Some(burst)) => self.token_bucket(written, burst),
            (None, None) => match &config.window {
                None => self.window(written, None),
                Some(WindowConfig::Length(length)) => self.window(written, Some(*length)),
                Some(WindowConfig::Calendar(written_calendar)) => {
                    self.keep(check_periods(config, written, written_calendar.calendar))?;
                    let length = DurationText(written_calendar.calendar.nominal_ns());
                    self.window(written, Some(length))
                }
            },
        }
    }

    /// The calendar in `window`, if that is a mapping.
    pub(super) fn calendar(&mut self) -> Option<Box<Calendar>> {
        let Some(WindowConfig::Calendar(written)) = &self.config.window else {
            return None;
        };
        self.keep(Calendar::new(written)).map(Box::new)
    }

    /// The options of a window that the rule has.
    fn window_options(&self) -> impl Iterator<Item = &'static str> + use<> {
        let options = [
            ("window", self.config.window.is_some()),
            ("bucket", self.config.bucket.is_some()),
            ("sliding", self.config.sliding.is_some()),
        ];
        options
            .into_iter()
            .filter_map(|(key, is_given)| is_given.then_some(key))
    }

    /// Stores `concurrency: N` as a rate of N hits in a window of a reserved length, so that the
    /// rule has an identity, tiers and statistics like any other.
    // spec: slt-1
    fn concurrency(&mut self, slots: u32) -> Option<Limit> {
        let rate = self.config.rate.map(|_| "rate");
        let burst = self.config.burst.map(|_| "burst");
        if let Some(second) = rate.or(self.window_options().next()).or(burst) {
            self.errors.push(RuleError::Conflict {
                first: "concurrency",
                second,
                why: "a rule limits either a rate or the requests in flight; write two rules",
            });
            return None;
        }
        let rate = Rate {
            hits: slots.into(),
            per_ns: SECOND_NS,
        };
        self.window(
            WrittenRate {
                rate,
                period_ns: SECOND_NS,
            },
            Some(DurationText(IN_FLIGHT_NS)),
        )
    }

    /// Builds a token bucket that holds `burst` hits. It has no window, so it excludes `window`,
    /// `bucket` and `sliding`.
    // spec: rule-6
    fn token_bucket(&mut self, written: WrittenRate, burst: u32) -> Option<Limit> {
        let WrittenRate { rate, period_ns } = written;
        for second in self.window_options() {
            self.errors.push(RuleError::Conflict {
                first: "burst",
                second,
                why: "burst= makes a token bucket, which has no window; keep one of the two",
            });
        }
        // hits / per_s > MAX_HITS_PER_SECOND, without division.
        let too_fast = u128::from(rate.hits) * 1_000_000_000
            > u128::from(MAX_HITS_PER_SECOND) * u128::from(rate.per_ns);
        if too_fast {
            self.errors.push(RuleError::OutOfRange {
                setting: "rate",
                text: rate.to_string(),
                why: format!("a token bucket gives at most {MAX_HITS_PER_SECOND} hits per second"),
            });
            return None;
        }
        let algorithm = Algorithm::token_bucket(rate, burst);
        if algorithm.is_none() {
            self.errors.push(RuleError::OutOfRange {
                setting: "burst",
                text: burst.to_string(),
                why: format!(
                    "at {rate} it would take longer than {} to fill; lower it",
                    DurationText(MAX_WINDOW_NS)
                ),
            });
        }
        Some(Limit {
            rate,
            period_ns,
            algorithm: algorithm?,
            unit: 1,
        })
    }

    /// Builds a window from the rate and its period as written.
    ///
    /// The window defaults to that period. The limit is `floor(hits * window / period)`, so `10r/s`
    /// with `window=1m` allows 600 hits. It must be 1 to 2 * 10^17. If it is 0, the error suggests
    /// the shortest window that holds one hit.
    ///
    /// The bucket defaults to the window, which gives a fixed window. Both are 1 ms to 400 days,
    /// and the bucket cannot exceed the window. There are `ceil(window / bucket)` buckets. If the
    /// bucket does not divide the window, the limit therefore applies over a longer time, and the
    /// rule gets a notice: `window=10s bucket=3s` counts 12 s.
    // defines: rule-3
    // spec: rule-4
    fn window(&mut self, written: WrittenRate, window: Option<DurationText>) -> Option<Limit> {
        let config = self.config;
        let WrittenRate { rate, period_ns } = written;
        let sliding = config.sliding.unwrap_or_default();
        let window_ns = match window {
            Some(window) => window.0,
            None => self.keep(bounded_period(rate, period_ns))?,
        };
        let bucket_ns = config.bucket.map_or(window_ns, |bucket| bucket.0);
        if bucket_ns > window_ns {
            self.errors.push(RuleError::OutOfRange {
                setting: "bucket",
                text: DurationText(bucket_ns).to_string(),
                why: format!(
                    "it is longer than window={}; leave bucket out for a fixed window",
                    DurationText(window_ns)
                ),
            });
            return None;
        }
        self.keep(check_calendar(window_ns, bucket_ns, sliding))?;
        // All tiers share the rule's counters, so the largest limit chooses their unit. An invalid
        // rate is skipped, since the check of the tiers reports it.
        let tier_rates = config
            .tiers
            .iter()
            .flat_map(|tiers| &tiers.rates.0)
            .filter_map(|(_, text)| Rate::parse_or_count(text, period_ns).ok());
        let unit = unit_for(tier_rates.chain([rate]), window_ns);
        let checked = limit_of(rate, window_ns, unit);
        let limit = self.keep(checked)?;
        let bucket_ns = self.coarsened(window_ns, bucket_ns, sliding);
        let counted_ns = window_ns.div_ceil(bucket_ns).saturating_mul(bucket_ns);
        if counted_ns != window_ns {
            self.notice(NoticeKind::WindowRoundedUp {
                window_ns,
                counted_ns,
            });
        }
        let algorithm = Algorithm::window(limit, window_ns, bucket_ns, sliding);
        Some(Limit {
            rate,
            period_ns,
            algorithm,
            unit,
        })
    }

    /// The bucket length to use, so that at most [`MAX_LIVE_BUCKETS`] count at once.
    ///
    /// `sliding=strict` and `weighted` count one more bucket than the window has. A bucket that is
    /// too fine is replaced, with a notice, by its smallest multiple that fits. A multiple up to
    /// twice that long is preferred if it divides the window. For example, `rate=1000r/h
    /// bucket=30s` would need 120 buckets, and uses 60 of 1 min.
    ///
    /// The result is part of the counter identity, so choosing differently restarts counters.
    // spec: rule-5
    fn coarsened(&mut self, window_ns: u64, bucket_ns: u64, sliding: Sliding) -> u64 {
        let most = match sliding {
            Sliding::Live => MAX_LIVE_BUCKETS,
            Sliding::Strict | Sliding::Weighted => MAX_LIVE_BUCKETS - 1,
        };
        if window_ns.div_ceil(bucket_ns) <= most {
            return bucket_ns;
        }
        // `least` is the smallest factor by which the bucket must grow for the window to fit.
        let least = window_ns.div_ceil(most).div_ceil(bucket_ns);
        // `least` can reach 540,000,000 (400 days in 1 ms buckets), so the search stops 4,096
        // multiples above it.
        let tried = least..=least.saturating_mul(2).min(least.saturating_add(4096));
        let even = tried.into_iter().find(|k| window_ns % (bucket_ns * k) == 0);
        let to_ns = bucket_ns * even.unwrap_or(least);
        self.notice(NoticeKind::BucketCoarsened {
            from_ns: bucket_ns,
            to_ns,
            window_ns,
        });
        to_ns
    }
}

/// Refuses the options that need all keys of a rule to share their periods.
fn check_periods(config: &RuleConfig, rate: WrittenRate, unit: Unit) -> Result<(), RuleError> {
    let is_fixed = "a calendar has fixed windows; remove bucket and sliding";
    let (second, why) = if config.bucket.is_some() {
        ("bucket", is_fixed)
    } else if config.sliding.is_some() {
        ("sliding", is_fixed)
    } else if config.pace == Some(PaceWord::Strict) {
        ("pace", "a calendar has no shares; use pace: fast or exact")
    } else if matches!(config.queue(), Ok(Some(_))) {
        (
            "queue",
            "a calendar renews too seldom to wait for; queue under a rule with a short rate",
        )
    } else if unit == Unit::Year && rate.period_ns != unit.nominal_ns() {
        (
            "rate",
            "years differ in length; write the rate per year, like 1000r/y",
        )
    } else {
        return Ok(());
    };
    Err(RuleError::Conflict {
        first: "window",
        second,
        why,
    })
}

/// Refuses a calendar month that is not a fixed window.
// spec: rule-36
fn check_calendar(window_ns: u64, bucket_ns: u64, sliding: Sliding) -> Result<(), RuleError> {
    let is_fixed = window_ns == bucket_ns && sliding == Sliding::Live;
    if is_fixed || ![window_ns, bucket_ns].contains(&CALENDAR_MONTH_NS) {
        return Ok(());
    }
    Err(RuleError::Conflict {
        first: "window",
        second: if window_ns == bucket_ns {
            "sliding"
        } else {
            "bucket"
        },
        why: "calendar_month is a fixed window; remove bucket and sliding",
    })
}

/// The duration by which `rate` is multiplied to get the limit: the window itself, or 30 days for a
/// calendar month, so that `1000r/mo` allows 1,000 hits in every month.
pub(crate) fn nominal_ns(rate: Rate, window_ns: u64) -> Result<u64, RuleError> {
    let month_ns = OverrideUnit::Month.window_ns();
    match window_ns {
        CALENDAR_MONTH_NS if rate.unit_ns() == month_ns => Ok(month_ns),
        CALENDAR_MONTH_NS => Err(RuleError::Conflict {
            first: "window",
            second: "rate",
            why: "months differ in length; write the rate per month, like 1000r/mo",
        }),
        // A `concurrency` rule keeps its number of slots as the hits of its rate.
        IN_FLIGHT_NS => Ok(rate.per_ns),
        _ => Ok(window_ns),
    }
}

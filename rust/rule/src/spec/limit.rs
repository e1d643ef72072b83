//! Validates a rule's rate, and builds its window or token bucket.
//!
//! A rule with `burst` is a token bucket. Any other rule counts hits in a *window*, which is
//! divided into *buckets* of time that expire one by one. The window `calendar_month` follows the
//! months of UTC instead of having one length.
//!
//! The methods record errors in the `Validator`, and return `None` if they cannot continue. A
//! *notice* is a warning that does not reject the rule. `CALENDAR_MONTH_NS` and `IN_FLIGHT_NS` are
//! not real lengths: they mark a calendar month and a `concurrency` rule.

use super::Validator;
use crate::duration::{DurationText, parse_duration_ns, shorten};
use crate::error::{NoticeKind, RuleError};
use crate::limits::{
    CALENDAR_MONTH_NS, IN_FLIGHT_NS, MAX_HITS_PER_SECOND, MAX_LIVE_BUCKETS, MAX_WINDOW_NS,
    MIN_BUCKET_NS,
};
use crate::meter::{limit_of, unit_for};
use crate::override_unit::OverrideUnit;
use crate::rate::{Rate, bounded_period};
use crate::rule::{Algorithm, Mode, Sliding};

impl Validator<'_> {
    /// Builds the rule's rate and algorithm. A mode that counts nothing needs no rate, and gets a
    /// placeholder.
    pub(super) fn limit(&mut self, mode: Mode, sliding: Sliding) -> Option<(Rate, Algorithm)> {
        let spec = self.spec;
        let used = mode.counts();
        let rate = match spec.rate.as_deref() {
            Some(text) => {
                if !used {
                    self.notice(NoticeKind::RateUnused { mode: mode.word() });
                }
                let parsed = Rate::parse_with_period(text);
                self.keep(parsed)
            }
            None if used => {
                self.errors.push(RuleError::Missing {
                    setting: "rate",
                    hint: "a rate like 100r/s, or concurrency; mode=disabled, deny and unlimited \
                           need none",
                });
                None
            }
            None => Some((Rate::UNUSED, Rate::UNUSED.per_ns)),
        };
        if let Some((_, period_ns)) = rate {
            self.period_ns = period_ns;
        }
        match spec.burst.as_deref() {
            Some(burst) => self.token_bucket(rate.map(|(rate, _)| rate), burst),
            None => self.window(rate, sliding),
        }
    }

    /// Builds a token bucket that holds `burst` hits. It has no window, so it excludes `window`,
    /// `bucket` and `sliding`.
    // spec: rule-6
    fn token_bucket(&mut self, rate: Option<Rate>, burst: &str) -> Option<(Rate, Algorithm)> {
        let spec = self.spec;
        let others = [
            ("window", &spec.window),
            ("bucket", &spec.bucket),
            ("sliding", &spec.sliding),
        ];
        for (second, text) in others {
            if text.is_some() {
                self.errors.push(RuleError::Conflict {
                    first: "burst",
                    second,
                    why: "burst= makes a token bucket, which has no window; keep one of the two",
                });
            }
        }
        let depth = self.integer("burst", burst);
        let rate = rate?;
        let depth = depth?;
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
        let algorithm = Algorithm::token_bucket(rate, depth);
        if algorithm.is_none() {
            self.errors.push(RuleError::OutOfRange {
                setting: "burst",
                text: shorten(burst),
                why: format!(
                    "at {rate} it would take longer than {} to fill; lower it",
                    DurationText(MAX_WINDOW_NS)
                ),
            });
        }
        Some((rate, algorithm?))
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
    fn window(&mut self, rate: Option<(Rate, u64)>, sliding: Sliding) -> Option<(Rate, Algorithm)> {
        let spec = self.spec;
        let before = self.errors.len();
        let window = self.duration("window", spec.window.as_deref());
        let bucket = self.duration("bucket", spec.bucket.as_deref());
        let (rate, period_ns) = rate?;
        // `duration` gives `None` for an invalid length too, which must not get the default.
        if self.errors.len() > before {
            return None;
        }
        let window_ns = match window {
            Some(window_ns) => window_ns,
            None => self.keep(bounded_period(rate, period_ns))?,
        };
        let bucket_ns = bucket.unwrap_or(window_ns);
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
        // Counters have 32 bits, so a larger limit is counted in a *unit* of several hits. All
        // tiers (the rule's other limits, selected by an attribute) share its counters, so the
        // largest limit chooses the unit. An entry with an empty value holds `limit_from`, and not
        // a rate. An invalid rate is skipped, since the check of the tiers reports it.
        let tier_rates = spec
            .tiers
            .iter()
            .flat_map(|tiers| &tiers.rates)
            .filter(|(value, _)| !value.is_empty())
            .filter_map(|(_, text)| Rate::parse_or_count(text, period_ns).ok());
        self.unit = unit_for(tier_rates.chain([rate]), window_ns);
        let checked = limit_of(rate, window_ns, self.unit);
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
        Some((rate, algorithm))
    }

    /// Parses the length of a window or a bucket, if it is given.
    fn duration(&mut self, setting: &'static str, text: Option<&str>) -> Option<u64> {
        let text = text?;
        let ns = self.keep(parse_duration_ns(setting, text))?;
        self.keep(bounded(setting, text, ns))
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

/// Checks that the length of a window or a bucket is in range.
fn bounded(setting: &'static str, text: &str, ns: u64) -> Result<u64, RuleError> {
    if (MIN_BUCKET_NS..=MAX_WINDOW_NS).contains(&ns) {
        return Ok(ns);
    }
    Err(RuleError::OutOfRange {
        setting,
        text: shorten(text),
        why: format!(
            "it is {} to {}",
            DurationText(MIN_BUCKET_NS),
            DurationText(MAX_WINDOW_NS)
        ),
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

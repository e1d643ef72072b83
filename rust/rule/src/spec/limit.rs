//! Validates a rule's rate, and builds its window or token bucket.

use super::{Validator, calendar};
use crate::duration::{DurationText, parse_duration_ns, shorten};
use crate::error::{NoticeKind, RuleError};
use crate::limits::{MAX_HITS_PER_SECOND, MAX_LIVE_BUCKETS, MAX_WINDOW_NS, MIN_BUCKET_NS};
use crate::meter::{limit_of, unit_for};
use crate::rate::{Rate, bounded_period};
use crate::rule::{Algorithm, Mode, Sliding};

impl Validator<'_> {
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

    // spec: rule-3, rule-4, rule-5
    fn window(&mut self, rate: Option<(Rate, u64)>, sliding: Sliding) -> Option<(Rate, Algorithm)> {
        let spec = self.spec;
        let before = self.errors.len();
        let window = self.duration("window", spec.window.as_deref());
        let bucket = self.duration("bucket", spec.bucket.as_deref());
        let (rate, period_ns) = rate?;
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
        self.keep(calendar::check(window_ns, bucket_ns, sliding))?;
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

    /// The bucket length to use. If the window would need more than [`MAX_LIVE_BUCKETS`], this is
    /// the smallest multiple of `bucket_ns` that fits, with a notice. A multiple up to twice that
    /// long is preferred if it divides the window.
    // spec: rule-5
    fn coarsened(&mut self, window_ns: u64, bucket_ns: u64, sliding: Sliding) -> u64 {
        let most = match sliding {
            Sliding::Live => MAX_LIVE_BUCKETS,
            Sliding::Strict | Sliding::Weighted => MAX_LIVE_BUCKETS - 1,
        };
        if window_ns.div_ceil(bucket_ns) <= most {
            return bucket_ns;
        }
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

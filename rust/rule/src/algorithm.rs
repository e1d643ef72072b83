//! The rate-limiting algorithms: their parameters, printed form and identity.
//!
//! A rule counts hits either in a window of time, which is divided into buckets that expire one by
//! one, or in a token bucket. This module only holds the parameters that validation has produced.
//! The arithmetic that admits a request is in `gabion-admit`.
//!
//! This is the only module of the crate that names the variants of [`Algorithm`].

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::duration::DurationText;
use crate::limits::{MAX_WINDOW_NS, MIN_BUCKET_NS, MIN_TOKEN_EPOCH_NS};
use crate::rate::Rate;

/// How the buckets of a window are summed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Sliding {
    /// The last `window / bucket` buckets, rounded up, including the current partial one. The
    /// oldest hits are forgotten up to one bucket early.
    #[default]
    Live,
    /// One more closed bucket, counted in full: the hits that a member knows of stay within the
    /// limit in any window, but it may deny early.
    Strict,
    /// One more closed bucket, prorated by how much of it is still inside the window.
    Weighted,
}

impl Sliding {
    /// The configuration keyword.
    pub fn word(self) -> &'static str {
        match self {
            Sliding::Live => "live",
            Sliding::Strict => "strict",
            Sliding::Weighted => "weighted",
        }
    }
}

/// A rate-limiting algorithm with validated parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// At most `limit` hits in `window_ns`. The window is fixed when `bucket_ns == window_ns`.
    Window {
        /// Hits, at least 1; in [`crate::Rule::unit`]s, each of several hits, if the rule has a
        /// limit beyond 32 bits.
        limit: u32,
        /// The length of the window, in ns.
        window_ns: u64,
        /// The length of one bucket, in ns.
        bucket_ns: u64,
        /// How the buckets are summed.
        sliding: Sliding,
    },
    /// `burst` hits at once when idle, then `hits` per `per_ns`.
    TokenBucket {
        /// Hits in `per_ns`; the two are in lowest terms.
        hits: u64,
        /// Nanoseconds.
        per_ns: u64,
        /// The capacity in hits, at least 1.
        burst: u32,
        /// The *epoch*, which is the span of time by which members replicate hits. It is a power of
        /// two of milliseconds, at least 1 s and at least the time the bucket needs to fill, so the
        /// hits of two epochs ago have drained.
        epoch_ns: u64,
    },
}

impl Algorithm {
    /// The number of buckets in the window, rounded up; 1 for a token bucket.
    pub fn buckets(&self) -> u64 {
        match *self {
            Algorithm::Window {
                window_ns,
                bucket_ns,
                ..
            } => window_ns.div_ceil(bucket_ns.max(1)),
            Algorithm::TokenBucket { .. } => 1,
        }
    }

    /// The most hits that can be admitted at once.
    pub fn limit(&self) -> u32 {
        match *self {
            Algorithm::Window { limit, .. } => limit,
            Algorithm::TokenBucket { burst, .. } => burst,
        }
    }

    /// A token bucket with its rate in lowest terms and its epoch computed. `None` when it would
    /// take longer than [`MAX_WINDOW_NS`] to fill, or when a number is 0.
    ///
    /// For example, `10r/s` with a burst of 50 fills in 5 s, so its epoch is 8,192 ms.
    // spec: rule-6
    pub fn token_bucket(rate: Rate, burst: u32) -> Option<Algorithm> {
        let Rate { hits, per_ns } = rate.reduced();
        if hits == 0 || per_ns == 0 || burst == 0 {
            return None;
        }
        let fill_ns = fill_ns(hits, per_ns, burst);
        if fill_ns > MAX_WINDOW_NS {
            return None;
        }
        // `MIN_BUCKET_NS` is a millisecond, and `MIN_TOKEN_EPOCH_NS` a second.
        let epoch_ms = fill_ns
            .max(MIN_TOKEN_EPOCH_NS)
            .div_ceil(MIN_BUCKET_NS)
            .checked_next_power_of_two()?;
        let epoch_ns = epoch_ms.checked_mul(MIN_BUCKET_NS)?;
        Some(Algorithm::TokenBucket {
            hits,
            per_ns,
            burst,
            epoch_ns,
        })
    }

    /// A token bucket that fills in the same time, but whose capacity is `parts`. A window is
    /// returned unchanged.
    ///
    /// A bucket with tiers counts small
    /// fractions of its burst instead of hits, so that keys with different rates can share one
    /// refill rate.
    pub(crate) fn with_burst_in(self, parts: u32) -> Self {
        match self {
            Algorithm::Window { .. } => self,
            Algorithm::TokenBucket { epoch_ns, .. } => {
                let hits = parts.into();
                let per_ns = self.period_ns();
                let Rate { hits, per_ns } = Rate { hits, per_ns }.reduced();
                Algorithm::TokenBucket {
                    hits,
                    per_ns,
                    burst: parts,
                    epoch_ns,
                }
            }
        }
    }

    pub(crate) fn window(limit: u32, window_ns: u64, bucket_ns: u64, sliding: Sliding) -> Self {
        Algorithm::Window {
            limit,
            window_ns,
            bucket_ns,
            sliding,
        }
    }

    /// The length of the window, if it has one.
    pub fn window_ns(&self) -> Option<u64> {
        match *self {
            Algorithm::Window { window_ns, .. } => Some(window_ns),
            _ => None,
        }
    }

    /// The length of one bucket of the window, if it has one.
    pub fn bucket_ns(&self) -> Option<u64> {
        match *self {
            Algorithm::Window { bucket_ns, .. } => Some(bucket_ns),
            _ => None,
        }
    }

    /// How the buckets of the window are summed, if it has one.
    pub fn sliding(&self) -> Option<Sliding> {
        match *self {
            Algorithm::Window { sliding, .. } => Some(sliding),
            _ => None,
        }
    }

    /// The capacity, if it is a token bucket.
    pub fn burst(&self) -> Option<u32> {
        match *self {
            Algorithm::TokenBucket { burst, .. } => Some(burst),
            _ => None,
        }
    }

    /// The time in which [`Algorithm::limit`] hits are allowed: the window, or the time that a
    /// token bucket takes to fill, rounded up.
    pub fn period_ns(&self) -> u64 {
        match *self {
            Algorithm::Window { window_ns, .. } => window_ns,
            Algorithm::TokenBucket {
                hits,
                per_ns,
                burst,
                ..
            } => fill_ns(hits, per_ns, burst),
        }
    }

    /// The tag and the numbers that go into the identity of a rule's counters.
    ///
    /// A tag is one byte that names the algorithm. The `identity` module uses tags 5 to 8 for other
    /// things, so a new algorithm must skip them. A token bucket's rate and burst enter only
    /// through its epoch. Without `with_epoch`, its identity therefore survives any change of
    /// either.
    // spec: rule-11, bkt-1
    pub(crate) fn identity_fields(&self, with_epoch: bool) -> (u8, Vec<u64>) {
        match *self {
            Algorithm::Window {
                window_ns,
                bucket_ns,
                sliding,
                ..
            } => {
                let tag = match sliding {
                    Sliding::Live => 1,
                    Sliding::Strict => 2,
                    Sliding::Weighted => 3,
                };
                (tag, vec![window_ns, bucket_ns])
            }
            Algorithm::TokenBucket { epoch_ns, .. } => {
                (4, vec![if with_epoch { epoch_ns } else { 0 }])
            }
        }
    }

    /// The numbers that a rule's digest adds to its identity: the limit, or the rate and burst.
    pub(crate) fn digest_fields(&self) -> Vec<u64> {
        match *self {
            Algorithm::Window { limit, .. } => vec![limit.into()],
            Algorithm::TokenBucket {
                hits,
                per_ns,
                burst,
                ..
            } => vec![hits, per_ns, burst.into()],
        }
    }

    /// Writes the settings that follow the rate in a rule's one-line description. `limit` is a
    /// window's limit in hits, which can be too large for the variant's own field.
    pub(crate) fn write_settings(&self, f: &mut fmt::Formatter<'_>, limit: u64) -> fmt::Result {
        match *self {
            Algorithm::Window {
                window_ns,
                bucket_ns,
                sliding,
                ..
            } => {
                write!(f, " window={}", DurationText(window_ns))?;
                if bucket_ns != window_ns || sliding != Sliding::Live {
                    let bucket = DurationText(bucket_ns);
                    write!(f, " bucket={bucket} sliding={}", sliding.word())?;
                }
                write!(f, " (limit {limit})")
            }
            Algorithm::TokenBucket { burst, .. } => write!(f, " burst={burst}"),
        }
    }
}

/// The time that an empty token bucket takes to fill, rounded up. Saturates.
fn fill_ns(hits: u64, per_ns: u64, burst: u32) -> u64 {
    let ns = (u128::from(burst) * u128::from(per_ns)).div_ceil(u128::from(hits.max(1)));
    u64::try_from(ns).unwrap_or(u64::MAX)
}

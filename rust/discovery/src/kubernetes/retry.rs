//! Delays for retrying requests to the Kubernetes API server: capped exponential backoff with
//! jitter.
//!
//! Every member watches the same server, so all fail together when it restarts. Jitter keeps them
//! from retrying together. The generator is seeded, so that tests can repeat a run.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::time::Duration;

use crate::limits::{KUBE_MAX_RETRY_MS, KUBE_MIN_RETRY_MS};

/// A seeded random generator for delays.
#[derive(Debug)]
pub(super) struct Jitter(fastrand::Rng);

/// A random seed. fastrand's own comes from the clock, which members that start together share.
pub(super) fn random_seed() -> u64 {
    RandomState::new().build_hasher().finish()
}

impl Jitter {
    pub(super) fn new(seed: u64) -> Self {
        Jitter(fastrand::Rng::with_seed(seed))
    }

    /// The backoff after `failures` consecutive failures, counted from 1. It doubles each time, and
    /// jitter shortens it by up to half.
    ///
    /// The first failure gives 250 to 500 ms, the second 500 ms to 1 s, and the sixth and later
    /// ones 7.5 to 15 s.
    pub(super) fn pause(&mut self, failures: u32) -> Duration {
        let doubled = KUBE_MIN_RETRY_MS.saturating_mul(1 << failures.saturating_sub(1).min(16));
        let most = Duration::from_millis(doubled.min(KUBE_MAX_RETRY_MS));
        most.mul_f64(0.5 + self.0.f64() / 2.0)
    }

    /// A random integer less than `below`, which must be at least 1.
    pub(super) fn below(&mut self, below: u32) -> u32 {
        self.0.u32(..below)
    }

    /// `least`, and up to a tenth more. This adds jitter to a server's Retry-After, which must not
    /// be shortened.
    pub(super) fn beyond(&mut self, least: Duration) -> Duration {
        least + least.mul_f64(self.0.f64() / 10.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_bound_and_scatter() {
        let mut jitter = Jitter::new(7);
        let least = KUBE_MIN_RETRY_MS / 2;
        let most = KUBE_MAX_RETRY_MS;
        for failures in 1..=100 {
            let ms = jitter.pause(failures).as_millis();
            assert!((u128::from(least)..=u128::from(most)).contains(&ms), "{ms}");
            assert!(failures < 7 || ms >= u128::from(most) / 2, "{ms}");
        }
        let firsts: std::collections::BTreeSet<_> =
            (0..50).map(|seed| Jitter::new(seed).pause(9)).collect();
        assert!(firsts.len() > 45, "{}", firsts.len());
    }

    #[test]
    fn the_same_seed_draws_the_same() {
        let draws = |seed| {
            let mut jitter = Jitter::new(seed);
            (0..8).map(|_| jitter.pause(3)).collect::<Vec<_>>()
        };
        assert_eq!(draws(5), draws(5));
        assert_ne!(draws(5), draws(6));
    }
}

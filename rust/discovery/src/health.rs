//! Per-source statistics for status pages and metrics: peer count, staleness and error counts.
//!
//! Each source of peers, such as DNS or a file, updates a `Health` from its task, and the gossip
//! thread reads a clone of it. A failing source keeps its last peers, so the age of the last
//! confirmation and the error counts are what show the failure.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::time::Instant;

/// Sentinel for a value that has not been set.
const NONE: u64 = u64::MAX;

fn load(cell: &AtomicU64) -> Option<u64> {
    match cell.load(Ordering::Relaxed) {
        NONE => None,
        value => Some(value),
    }
}

/// A shared handle to the statistics of one source.
#[derive(Clone, Debug)]
pub struct Health(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    source: &'static str,
    began: Instant,
    peers: AtomicU64,
    /// Milliseconds from `began` until the peer set was last confirmed.
    fresh_ms: AtomicU64,
    errors: Mutex<BTreeMap<&'static str, u64>>,
}

/// A snapshot of a source's statistics.
#[derive(Clone, Debug, PartialEq)]
pub struct HealthView {
    /// `static`, `dns`, `file`, `kubernetes`, or the name of a custom source.
    pub source: &'static str,
    /// The size of the latest peer set; `None` before the first.
    pub peers: Option<u64>,
    /// Seconds since the peer set was last confirmed; `None` if it never was or cannot go stale.
    pub age_s: Option<f64>,
    /// Total failures by [kind](crate::DiscoveryError::kind).
    pub errors: Vec<(&'static str, u64)>,
}

impl Health {
    /// Empty statistics for `source`. The counters for `kinds` start at 0, so that monitoring sees
    /// their first increase.
    pub fn new(source: &'static str, kinds: &[&'static str]) -> Self {
        Health(Arc::new(Inner {
            source,
            began: Instant::now(),
            peers: AtomicU64::new(NONE),
            fresh_ms: AtomicU64::new(NONE),
            errors: Mutex::new(kinds.iter().map(|kind| (*kind, 0)).collect()),
        }))
    }

    /// Records the size of a new peer set.
    pub fn found(&self, peers: usize) {
        // Relaxed, here and below: these statistics synchronize nothing.
        self.0.peers.store(peers as u64, Ordering::Relaxed);
    }

    /// Records that the peer set is confirmed as current.
    pub fn fresh(&self) {
        let ms = self.0.began.elapsed().as_millis();
        let ms = u64::try_from(ms).unwrap_or(NONE - 1);
        self.0.fresh_ms.store(ms, Ordering::Relaxed);
    }

    /// Counts a failure.
    pub fn failed(&self, kind: &'static str) {
        let mut errors = self.0.errors.lock().unwrap_or_else(PoisonError::into_inner);
        let count = errors.entry(kind).or_default();
        *count = count.saturating_add(1);
    }

    /// Takes a snapshot.
    pub fn view(&self) -> HealthView {
        let errors = self.0.errors.lock().unwrap_or_else(PoisonError::into_inner);
        let now_ms = self.0.began.elapsed().as_millis();
        HealthView {
            source: self.0.source,
            peers: load(&self.0.peers),
            age_s: load(&self.0.fresh_ms)
                .map(|fresh_ms| now_ms.saturating_sub(u128::from(fresh_ms)) as f64 / 1e3),
            errors: errors.iter().map(|(kind, count)| (*kind, *count)).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn age_grows_until_the_peer_set_is_confirmed() {
        let health = Health::new("test", &[]);
        assert_eq!(health.view().age_s, None);
        assert_eq!(health.view().peers, None);
        health.fresh();
        health.found(3);
        tokio::time::advance(std::time::Duration::from_millis(2_500)).await;
        let view = health.clone().view();
        assert_eq!((view.source, view.peers), ("test", Some(3)));
        assert_eq!(view.age_s, Some(2.5));
        health.fresh();
        assert_eq!(health.view().age_s, Some(0.0));
    }

    #[test]
    fn failures_are_counted_by_kind() {
        let health = Health::new("test", &["c"]);
        health.failed("b");
        health.failed("a");
        health.failed("b");
        assert_eq!(health.view().errors, [("a", 1), ("b", 2), ("c", 0)]);
    }
}

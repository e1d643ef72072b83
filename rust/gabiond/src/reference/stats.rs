//! The statistics of envoyproxy/ratelimit under its dotted names, such as
//! `ratelimit.service.rate_limit.NAME.over_limit`. They only grow.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};
use std::time::Instant;

use gabion_admin::instance::ReloadRecord;
use gabion_pipeline::stats::{Cause, Tally};
use regex::{Captures, Regex};

/// How many series may be named after what requests contain, and how long such a name may be.
const DYNAMIC_SERIES_MAX: usize = 10_000;
const DYNAMIC_NAME_BYTES: usize = 2_048;
/// A slower call counts as taking this many milliseconds.
const RESPONSE_MS_MAX: usize = 10_001;
pub(super) const RESPONSE_TIME: &str = "ratelimit_server.ShouldRateLimit.response_time";

/// Counter values by name.
pub(super) type Totals = BTreeMap<String, u64>;

/// A counter without cache-line padding, since there are many.
#[derive(Debug, Default)]
pub(super) struct Count(AtomicU64);

impl Count {
    pub(super) fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The counters of one limit or domain.
#[derive(Debug, Default)]
pub(super) struct Series {
    total_hits: Count,
    over_limit: Count,
    near_limit: Count,
    within_limit: Count,
    shadow_mode: Count,
    pub(super) domain_not_found: Count,
    pub(super) total_negative_hits: Count,
}

#[derive(Debug)]
pub(crate) struct Stats {
    /// The share of a limit above which hits count as near it.
    near_ratio: f32,
    /// All series by name. Each limit caches its own series, so a decision usually takes this lock
    /// only for a name that contains values from the request.
    series: RwLock<HashMap<Arc<[u8]>, Arc<Series>>>,
    /// How many series have been requested for names from requests.
    dynamic: AtomicUsize,
    /// The requests that were admitted only because the service-wide `SHADOW_MODE` is on.
    pub(super) global_shadow_mode: Count,
    /// gRPC calls by their duration in whole milliseconds, which is the service's resolution.
    response_ms: Box<[Count]>,
}

/// Times a gRPC call until it is dropped.
pub(crate) struct Call {
    stats: &'static Stats,
    started: Instant,
}

impl Call {
    #[inline]
    pub(crate) fn start(stats: Option<&'static Stats>) -> Option<Call> {
        Some(Call {
            stats: stats?,
            started: Instant::now(),
        })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let ms = usize::try_from(self.started.elapsed().as_millis()).unwrap_or(usize::MAX);
        self.stats.response_ms[ms.min(RESPONSE_MS_MAX)].add(1);
    }
}

impl Stats {
    pub(super) fn new(near_ratio: f32) -> Self {
        Self {
            near_ratio,
            series: RwLock::default(),
            dynamic: AtomicUsize::new(0),
            global_shadow_mode: Count::default(),
            response_ms: (0..=RESPONSE_MS_MAX).map(|_| Count::default()).collect(),
        }
    }

    /// The series of a name from the configuration.
    pub(super) fn series(&self, name: &[u8]) -> Arc<Series> {
        let mut all = self.series.write().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry(name.into()).or_default())
    }

    /// The series of a name from a request; `None` if there is no room for it.
    pub(super) fn dynamic(&self, name: &[u8]) -> Option<Arc<Series>> {
        let known = self.series.read().ok()?.get(name).cloned();
        if known.is_some() {
            return known;
        }
        if name.len() > DYNAMIC_NAME_BYTES {
            return None;
        }
        if self.dynamic.fetch_add(1, Relaxed) >= DYNAMIC_SERIES_MAX {
            return None;
        }
        Some(self.series(name))
    }

    /// Counts `hits` that brought a counter to `used`.
    ///
    /// The hits are divided by where they fall. With a limit of 10 and a ratio of 0.8, five hits
    /// that take a counter from 7 to 12 are two near the limit (the ninth and tenth) and two over
    /// it. None counts as within the limit, since the call as a whole was not.
    pub(super) fn count(&self, series: &Series, hits: u64, used: u64, limit: u32, shadow: bool) {
        // The service computes the threshold in 32-bit floats and rounds it down.
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss
        )]
        let near = (limit as f32 * self.near_ratio) as u64;
        let before = used.saturating_sub(hits);
        let limit = u64::from(limit);
        series.total_hits.add(hits);
        if used > near {
            series
                .near_limit
                .add(used.min(limit).saturating_sub(before.max(near)));
        }
        if used <= limit {
            series.within_limit.add(hits);
            return;
        }
        let over = used - before.max(limit);
        series.over_limit.add(over);
        if shadow {
            series.shadow_mode.add(over);
        }
    }

    /// The number of gRPC calls by their duration in milliseconds.
    pub(super) fn response_times(&self) -> BTreeMap<u32, u64> {
        let counts = (0..).zip(self.response_ms.iter().map(Count::get));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// Every counter's total since the start.
    pub(super) fn counters(&self, tally: &Tally, reloads: &ReloadRecord) -> Totals {
        // The load at the start counts as a successful one, beside the reloads. A call without a
        // domain or descriptors is that service's `service_error`.
        let invalid = tally.of_cause(Cause::NoDomain) + tally.of_cause(Cause::NoDescriptors);
        let mut all = BTreeMap::from(
            [
                ("ratelimit.service.config_load_success", reloads.done + 1),
                ("ratelimit.service.config_load_error", reloads.refused),
                (
                    "ratelimit.service.global_shadow_mode",
                    self.global_shadow_mode.get(),
                ),
                (
                    "ratelimit.service.call.should_rate_limit.service_error",
                    invalid,
                ),
                (
                    "ratelimit_server.ShouldRateLimit.total_requests",
                    self.response_times().values().sum(),
                ),
            ]
            .map(|(name, count)| (name.to_owned(), count)),
        );
        // Copied first, so that no decision waits while names are formatted.
        let copy = self
            .series
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        for (name, series) in copy {
            let mut counters = vec![
                ("domain_not_found", &series.domain_not_found),
                ("total_negative_hits", &series.total_negative_hits),
            ];
            // A series shows these two only once they are above 0, and the others once it has hits.
            counters.retain(|(_, count)| count.get() > 0);
            if series.total_hits.get() > 0 {
                counters.extend([
                    ("total_hits", &series.total_hits),
                    ("over_limit", &series.over_limit),
                    ("near_limit", &series.near_limit),
                    ("within_limit", &series.within_limit),
                    ("shadow_mode", &series.shadow_mode),
                ]);
            }
            let name = sanitize(&name);
            for (counter, count) in counters {
                // Two names can become the same when they are sanitised, so their counts are added.
                let total = all
                    .entry(format!("ratelimit.service.rate_limit.{name}.{counter}"))
                    .or_default();
                *total = count.get().saturating_add(*total);
            }
        }
        all
    }
}

/// Replaces statsd's separators, control characters and the dots of IPv4 addresses.
fn sanitize(name: &[u8]) -> String {
    static IPV4: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"([0-9]{1,3}\.){3}[0-9]{1,3}").expect("a valid pattern"));
    let name =
        String::from_utf8_lossy(name).replace(|c: char| ":|".contains(c) || c.is_control(), "_");
    IPV4.replace_all(&name, |ip: &Captures<'_>| ip[0].replace('.', "_"))
        .into_owned()
}

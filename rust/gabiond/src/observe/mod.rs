//! Observes decisions for sampling, the denial log and traces, without locking or allocating.
//!
//! A decision calls [`Observer::begin`], then [`Observer::saw`] for each verdict that is sampled,
//! denied or logged, and then [`Observer::end`]. One decision in `observe.sample` is sampled, which
//! feeds the latency histogram and the list of the busiest keys. Denials are queued, and written to
//! the log later by [`Observer::drain`].

mod denials;
mod traces;
mod values;

use std::time::{Duration, Instant};

use gabion::runtime::{DECISIONS_TARGET, Gate, OwnWords, VerdictLine};
use gabion_admit::Reading;
use gabion_driver::monotonic_ns;
use gabion_observe::masking::Disclosure;
use gabion_observe::sampling::text::Formatter;
use gabion_observe::sampling::{KeySample, KeySketches, Latency, Samples, TopKeys, is_due};
use gabion_pipeline::stats::Said;
use gabion_rule::{CounterIdentity, Key};

use crate::config::Observe;
use crate::protocol::RateLimitDescriptor;
use denials::Denials;
pub use traces::{Call, Traces};
pub(crate) use values::Before;
pub use values::{Counted, Values, Verdict};

/// How often to call [`Observer::drain`].
pub const DRAIN_EVERY: Duration = Duration::from_millis(100);

/// Samples and logs decisions. One observer lasts for the whole process, across reloads.
#[derive(Debug)]
pub struct Observer {
    samples: Samples,
    denials: Denials,
    traces: Option<Traces>,
}

/// A decision in progress, with its start time if it is sampled. Pass it to [`Observer::end`].
#[must_use]
#[derive(Debug)]
pub struct Watch(Option<Instant>);

/// One rule's verdict on one descriptor of a request.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// The name of the rule or limit override.
    pub rule: &'a str,
    /// The rule's domain.
    pub domain: &'a str,
    /// The identity of the rule's counters.
    pub identity: &'a CounterIdentity,
    /// The key of the counter.
    pub key: Key,
    /// The counter's reset generation, a number that each reset by an operator raises.
    pub era: u32,
    /// The entries that form the key: the whole descriptor, or those that the rule selects.
    pub entries: &'a [(&'a [u8], &'a [u8])],
    /// The request's descriptor.
    pub descriptor: &'a RateLimitDescriptor,
    /// The verdict.
    pub said: Said,
    /// The request's cost in hits.
    pub hits: u64,
    /// The counter's state at the decision.
    pub reading: Reading,
    /// Nanoseconds until a denied request may be retried.
    pub wait_ns: u64,
    /// Cluster time, nanoseconds.
    pub now_ns: u64,
    /// The rule's denial log throttle.
    pub gate: &'a Gate,
    /// The rule's custom log message and fields.
    pub log: OwnWords<'a>,
}

/// Whether the log filter has `gabion::decisions=debug`.
#[inline]
pub(crate) fn decision_log_enabled() -> bool {
    tracing::enabled!(target: DECISIONS_TARGET, tracing::Level::DEBUG)
}

impl Watch {
    #[inline]
    pub(crate) fn new(is_sampled: bool) -> Self {
        Self(is_sampled.then(Instant::now))
    }

    /// Whether this decision is sampled.
    #[inline]
    pub fn looks(&self) -> bool {
        self.0.is_some()
    }
}

impl Default for Observer {
    fn default() -> Self {
        Self::new(&Observe::default())
    }
}

impl Observer {
    /// Creates an observer that exports no traces.
    pub fn new(settings: &Observe) -> Self {
        let values_shown = settings.values != Disclosure::Hashed;
        let mut samples = Samples::private(settings.sample, values_shown, settings.keys);
        if settings.values == Disclosure::Shown {
            samples.formatter = settings.values.formatter();
        }
        Self {
            samples,
            denials: Denials::new(settings.denials_per_second),
            traces: None,
        }
    }

    /// Sets the trace exporter.
    pub fn tracing_to(mut self, traces: Option<Traces>) -> Self {
        self.traces = traces;
        self
    }

    /// The trace exporter, if enabled.
    pub fn traces(&self) -> Option<&Traces> {
        self.traces.as_ref()
    }

    /// Starts a decision and chooses whether to sample it.
    #[inline]
    pub fn begin(&self) -> Watch {
        Watch::new(is_due(self.samples.every))
    }

    /// Records one verdict of a decision.
    #[inline]
    pub fn saw(&self, watch: &Watch, seen: &Seen<'_>) {
        if watch.looks()
            && let Some(keys) = &self.samples.keys
        {
            // Each sample stands for `every` decisions, which is its weight.
            let sample = KeySample {
                identity: seen.identity,
                key: seen.key,
                generation: seen.era,
                hits: seen.hits,
                limit: seen.reading.limit,
                over: seen.said != Said::Allowed,
                weight: self.samples.every,
            };
            keys.record(&sample, monotonic_ns(), || {
                let (text, _hash) = self.formatter().entries(seen.entries.iter().copied());
                text
            });
        }
        if seen.said != Said::Allowed {
            self.denials
                .note(seen.gate, seen.now_ns, || self.log_line(seen));
        }
        if decision_log_enabled() {
            self.log_line(seen).log_decision();
        }
    }

    fn log_line(&self, seen: &Seen<'_>) -> VerdictLine {
        let verdict = (seen.said, seen.hits, seen.reading, seen.wait_ns);
        let counter = (seen.rule, seen.domain, seen.entries);
        let line = VerdictLine::new(counter, verdict, seen.log, &self.samples.formatter);
        // The id identifies the key even where its values are masked or hashed.
        line.with_id(seen.key)
    }

    /// The formatter of descriptors, which hashes their values if so configured.
    pub(crate) fn formatter(&self) -> &Formatter {
        &self.samples.formatter
    }

    /// Ends a decision, recording its latency if it is sampled.
    #[inline]
    pub fn end(&self, watch: Watch) {
        if let Some(start) = watch.0 {
            self.samples.latency.record(start.elapsed());
        }
    }

    /// How long sampled decisions took.
    pub fn latency(&self) -> &Latency {
        &self.samples.latency
    }

    /// One in this many decisions is sampled.
    pub fn sample_every(&self) -> u32 {
        self.samples.every
    }

    /// Up to `most` of the busiest keys of a rule's counters in reset generation `era`; `None` if
    /// key sampling is off.
    pub fn top(&self, identity: &CounterIdentity, era: u32, most: usize) -> Option<TopKeys> {
        let keys = self.samples.keys.as_ref()?;
        Some(keys.top(identity, era, most, monotonic_ns()))
    }

    pub(crate) fn samples(&self) -> &Samples {
        &self.samples
    }

    /// The number of key samples that were dropped.
    pub fn samples_dropped(&self) -> u64 {
        self.samples.keys.as_ref().map_or(0, KeySketches::dropped)
    }

    /// The number of keys currently tracked.
    pub fn keys_held(&self) -> usize {
        self.samples
            .keys
            .as_ref()
            .map_or(0, |keys| keys.held(monotonic_ns()))
    }

    /// How many denials were logged, and how many were suppressed.
    pub fn denials_logged(&self) -> (u64, u64) {
        self.denials.counts()
    }

    /// Writes the queued denials to the log.
    pub fn drain(&self) {
        self.denials.write();
    }
}

//! Observes decisions for sampling, the denial log and traces, without locking or allocating.

mod decisions;
mod denials;
mod own_words;
mod traces;
mod values;

use std::time::{Duration, Instant};

use gabion::admit::Reading;
use gabion::driver::monotonic_ns;
use gabion::rule::{CounterIdentity, Key};
use gabion::sampling::text::Formatter;
use gabion::sampling::{is_due, KeySample, KeySketches, Samples};
use gabion::table::RawMem;

pub use denials::Gate;
pub use gabion::sampling::{KeyUse, Latency, TopKeys, BOUNDS_NS, HALF_LIFE_S};
pub use traces::{Call, Traces};

use crate::config::Observe;
use crate::protocol::RateLimitDescriptor;
use crate::tally::Said;
pub(crate) use decisions::{are_shown as decisions_are_shown, TARGET as DECISIONS_TARGET};
use denials::Denials;
pub(crate) use denials::TARGET as DENIALS_TARGET;
pub(crate) use own_words::SHOWN;
pub use own_words::{OwnWords, Take};
pub use values::{Counted, Values, Verdict};

/// How often queues are emptied.
pub const DRAIN_EVERY: Duration = Duration::from_millis(100);

/// Watches decisions; lives as long as the process, over reloads.
#[derive(Debug)]
pub struct Observer {
    samples: Samples,
    denials: Denials,
    traces: Option<Traces>,
}

/// One decision that is going on; [`Observer::end`] takes it.
#[must_use]
#[derive(Debug)]
pub struct Watch(Option<Instant>);

/// What one rule said about one descriptor of a request.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// Name of the rule, or of the limit that the request brought.
    pub rule: &'a str,
    /// Its domain.
    pub domain: &'a str,
    /// Its counters.
    pub identity: &'a CounterIdentity,
    /// Which of them.
    pub key: Key,
    /// The reset era it is of.
    pub era: u32,
    /// What the rule counts by: the descriptor, or what it picks of it.
    pub entries: &'a [(&'a [u8], &'a [u8])],
    /// What was asked about.
    pub descriptor: &'a RateLimitDescriptor,
    /// What the rule said.
    pub said: Said,
    /// Hits the request asked for.
    pub hits: u64,
    /// The counter at that moment.
    pub reading: Reading,
    /// Nanoseconds until a denied request may come again.
    pub wait_ns: u64,
    /// Cluster time, nanoseconds.
    pub now_ns: u64,
    /// The rule's share of the denial log.
    pub gate: &'a Gate,
    /// What the rule wants the log to say.
    pub log: OwnWords<'a>,
}

impl Watch {
    /// Whether this decision is looked at closely.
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
    /// Watches as configured.
    pub fn new(settings: &Observe) -> Self {
        let memory = settings.keys.then(|| RawMem::private(KeySketches::BYTES));
        Self {
            samples: Samples {
                every: settings.sample,
                formatter: Formatter::new(settings.values_shown),
                latency: Latency::default(),
                keys: memory.and_then(Result::ok).map(KeySketches::new),
            },
            denials: Denials::new(settings.denials_per_second),
            traces: None,
        }
    }

    /// The same observer, which sends traces, too.
    pub fn tracing_to(mut self, traces: Option<Traces>) -> Self {
        self.traces = traces;
        self
    }

    /// Where calls are traced; `None`: nowhere.
    pub fn traces(&self) -> Option<&Traces> {
        self.traces.as_ref()
    }

    /// A decision begins.
    #[inline]
    pub fn begin(&self) -> Watch {
        Watch(is_due(self.samples.every).then(Instant::now))
    }

    /// Looks at one charge of a decision.
    #[inline]
    pub fn saw(&self, watch: &Watch, seen: &Seen<'_>) {
        if watch.looks() {
            if let Some(keys) = &self.samples.keys {
                let sample = KeySample {
                    identity: seen.identity,
                    key: seen.key,
                    generation: seen.era,
                    hits: seen.hits,
                    limit: seen.reading.limit,
                    over: seen.said != Said::Allowed,
                    weight: self.samples.every,
                };
                let text = || {
                    self.samples
                        .formatter
                        .entries(seen.entries.iter().copied())
                        .0
                };
                keys.record(&sample, monotonic_ns(), text);
            }
        }
        if seen.said != Said::Allowed {
            self.denials.note(seen, &self.samples.formatter);
        }
        if decisions::are_shown() {
            decisions::show(seen, &self.samples.formatter);
        }
    }

    /// How descriptors are shown.
    pub(crate) fn shower(&self) -> &Formatter {
        &self.samples.formatter
    }

    /// The decision is over.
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

    /// One in so many decisions is looked at closely.
    pub fn sample_every(&self) -> u32 {
        self.samples.every
    }

    /// The most used keys of some counters in an era; `None` when keys are not sampled.
    pub fn top(&self, identity: &CounterIdentity, era: u32, most: usize) -> Option<TopKeys> {
        let keys = self.samples.keys.as_ref()?;
        Some(keys.top(identity, era, most, monotonic_ns()))
    }

    pub(crate) fn samples(&self) -> &Samples {
        &self.samples
    }

    /// Key samples that found no room.
    pub fn samples_dropped(&self) -> u64 {
        self.samples.keys.as_ref().map_or(0, KeySketches::dropped)
    }

    /// Keys held now.
    pub fn keys_held(&self) -> usize {
        self.samples
            .keys
            .as_ref()
            .map_or(0, |keys| keys.held(monotonic_ns()))
    }

    /// Denials that were written to the log, and those that were thinned out.
    pub fn denials_logged(&self) -> (u64, u64) {
        self.denials.counts()
    }

    /// Writes the queued denials to the log.
    pub fn drain(&self) {
        self.denials.write();
    }
}

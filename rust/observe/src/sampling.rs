//! Samples decisions, since reading the clock twice and formatting a key would slow every request
//! down. Recording never locks or allocates, and several processes can share the memory.

pub(crate) mod disclosure;
mod keys;
mod latency;
mod sampler;
pub mod text;

use gabion_table::RawMem;

use crate::values::{SERIES_DEFAULT, ValueCounts};
pub use keys::{HALF_LIFE_S, KEYS_PER_RULE, KeySample, KeySketches, KeyUse, TopKeys};
pub use latency::{BOUNDS_NS, Latency};
pub use sampler::is_due;

/// By default, one decision in this many is sampled.
pub const EVERY_DEFAULT: u32 = 16;

/// The samples of one limiter.
#[derive(Debug)]
pub struct Samples {
    /// One decision in this many is sampled.
    pub every: u32,
    /// Turns keys into text.
    pub formatter: text::Formatter,
    /// The durations.
    pub latency: Latency,
    /// The busiest keys, if they are tracked.
    pub keys: Option<KeySketches>,
    /// The verdicts of rules with `metric_values`. These count every decision, and not a sample.
    pub values: ValueCounts,
}

impl Samples {
    /// Samples in the memory of this process. They include the busiest keys if `keys` is set and
    /// their memory can be allocated. Without `values_shown`, the texts of keys have hashes for
    /// values.
    pub fn private(every: u32, values_shown: bool, keys: bool) -> Self {
        let memory = keys.then(|| RawMem::private(KeySketches::BYTES));
        Self {
            every,
            formatter: text::Formatter::new(values_shown),
            latency: Latency::default(),
            keys: memory.and_then(Result::ok).map(KeySketches::new),
            values: ValueCounts::private(SERIES_DEFAULT),
        }
    }

    /// Whether the busiest networks of clients are sampled too. A network shows an address, so it
    /// is not sampled if values are hashed.
    pub fn lists_networks(&self) -> bool {
        self.keys.is_some() && self.formatter.shows_values()
    }
}

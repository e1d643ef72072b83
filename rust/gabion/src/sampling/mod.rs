//! Samples of decisions: their duration and their keys. Recording never locks or allocates, and
//! several processes can share the memory.

mod keys;
mod latency;
mod sampler;
pub mod text;

pub use keys::{KeySample, KeySketches, KeyUse, TopKeys, HALF_LIFE_S, KEYS_PER_RULE, KEY_RULES};
pub use latency::{Latency, BOUNDS_NS};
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
}

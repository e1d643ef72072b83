//! Differential testing: a simulated cluster and a textbook limiter get the same arrivals.
//!
//! [`Trial`] operates a cluster as its users would and records the answers. [`Workload`] generates
//! traffic and operations from a seed. spec: bnd-12

mod trial;
mod workload;

use gabion_oracle::Policy;
use gabion_rule::{Algorithm, Sliding};

pub use trial::Trial;
pub use workload::Workload;

/// The oracle's policy for a rule, from its configured numbers alone.
pub(crate) fn policy(algorithm: &Algorithm) -> Policy {
    match *algorithm {
        Algorithm::Window {
            limit,
            window_ns,
            bucket_ns,
            sliding,
        } => Policy::Window {
            limit,
            bucket_ns,
            buckets: window_ns.div_ceil(bucket_ns) + u64::from(sliding == Sliding::Strict),
            weighted: sliding == Sliding::Weighted,
        },
        Algorithm::TokenBucket {
            hits,
            per_ns,
            burst,
            ..
        } => Policy::TokenBucket {
            rate: hits as f64 * 1e9 / per_ns as f64,
            burst,
        },
    }
}

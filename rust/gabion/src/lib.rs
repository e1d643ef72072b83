//! A distributed rate limiter. Each process decides from its own memory, and gossips its counts to
//! the others over UDP. The nginx module and gabiond are built on this crate.
//!
//! ```
//! let limiter = gabion::Limiter::per_key("100r/m")?;
//! let decision = limiter.check_key("alice");
//! assert_eq!((decision.is_allowed(), decision.remaining()), (true, Some(99)));
//! # Ok::<(), gabion::Error>(())
//! ```
//!
//! A policy describes token buckets, sliding windows, tiers and conditions. Members of a
//! [`Cluster`] that have the same rules share their counts:
//!
//! ```
//! use gabion::{Cluster, Limiter};
//!
//! let policy = "
//! limits:
//! - {name: uploads, domain: api, descriptors: [{key: user}], rate: 1r/h, burst: 50}";
//! let mut cluster = Cluster::new("127.0.0.1:0".parse()?);
//! cluster.peers.listed.push("127.0.0.1:7946".parse()?);
//! # cluster.peers.listed.clear();
//! let limiter = Limiter::builder(policy).cluster(cluster).build()?;
//!
//! assert!(limiter.check_n(&[("user", "alice")], 50).is_allowed());
//! assert!(limiter.check(&[("user", "alice")]).retry_after().is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The `tower` feature, on by default, adds `RateLimitLayer`. The `kubernetes` feature adds peer
//! discovery through the API server. The modules are for writing adapters; start at [`pipeline`].

#![forbid(unsafe_code)]

pub mod admin;
pub mod cluster;
pub mod control;
pub mod explain;
pub mod files;
pub mod instance;
#[cfg(feature = "tower")]
mod layer;
mod limiter;
pub mod metrics;
pub mod sampling;
pub mod settings;
pub mod specs;
pub mod status;

pub use cluster::Cluster;
pub use gabion_admit::headers::Families;
pub use gabion_driver::ClusterId;
#[cfg(feature = "tower")]
pub use layer::{RateLimit, RateLimitLayer};
pub use limiter::{Builder, Decision, Error, Limiter};

pub use gabion_admit as admit;
pub use gabion_discovery as discovery;
pub use gabion_driver as driver;
pub use gabion_node as node;
pub use gabion_pipeline as pipeline;
pub use gabion_pipeline::stats;
pub use gabion_pump as pump;
pub use gabion_rule as rule;
pub use gabion_table as table;
pub use gabion_wire as wire;

//! A distributed rate limiter. Each process decides from its own memory, and gossips its counts to
//! the others over UDP. The nginx and Envoy modules and gabiond are built on this crate.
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
//! - {name: uploads, by: user, rate: 1r/h, burst: 50}";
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
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `exact` | On | `Limiter::check_async`, which `pace: exact`, `concurrency` and `reserve` need |
//! | `tower` | On | `RateLimitLayer` and `AdminService` |
//! | `axum`, `tonic`, `tower-http` | On | Their bodies; axum's full path and peer address |
//! | `tonic-server` | Off | tonic's peer address |
//! | `kubernetes` | Off | `KubernetesPeers`, and `discovery.kubernetes` for a proxy |
//! | `lookup-url` | Off | An HTTP client, for a `lookup` with a `url` |

#![forbid(unsafe_code)]

// The layers of this crate, from the top. A module uses only those in the layers below it.
//
// 1. `layer`: the tower middleware and the admin service.
// 2. `limiter`: `Limiter`, its request path, and `proxy`, on which the Envoy module runs.
// 3. `runtime`: starts, reloads and stops a member, also for gabiond. Beside it, `config` reads the
//    settings that all adapters share.
// 4. `cluster` starts gossip, and `in_flight` keeps what a running request holds.
// 5. `exact`, `specs`, `deferrable` and `http_request`, which use no other module.
//
// The rest is in other crates, which the adapters import directly:
//
// - gabion-admin: the admin API, status, metrics, usage exports and the console.
// - gabion-observe: sampling, masking, events and history.
// - gabion-lists: the sources, formats and copies of lookups.
// - gabion-support: file reading and watching, log throttles and locks.
// - gabion-rule, -admit, -table and -pipeline: policies, limit arithmetic, counters and decisions.
// - gabion-wire, -node, -pump, -driver and -discovery: gossip, and finding peers.

#[cfg(feature = "tower")]
mod layer;
mod limiter;

pub use gabion_admit::headers::Families;
#[cfg(feature = "kubernetes")]
pub use gabion_discovery::KubernetesPeers;
pub use gabion_discovery::{PeerAddress, PeerDiscovery};
pub use gabion_driver::ClusterId;
pub use gabion_node::Tunables;
pub use gabion_pipeline::stats::RuleCounts;
pub use gabion_rule::Denial;
pub use gabion_wire::KeyRing;

#[doc(inline)]
pub use cluster::{Cluster, Peers};
#[cfg(feature = "tower")]
pub use layer::{AdminService, QueueTime, RateLimit, RateLimitLayer, ResponseBody, peer_ip};
#[cfg(feature = "exact")]
pub use limiter::{Admission, Guard};
pub use limiter::{Builder, Decision, Limiter};
#[doc(inline)]
pub use runtime::Error;

// What follows is for adapters: the two modules and gabiond. Start at `runtime`, or for a
// new proxy at `proxy`, which needs only the feature `exact`.
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod deferrable;
#[doc(hidden)]
pub mod exact;
#[doc(hidden)]
pub mod http_request;
#[doc(hidden)]
pub mod in_flight;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod specs;

#[cfg(feature = "exact")]
#[doc(hidden)]
pub use limiter::{proxy, remote};

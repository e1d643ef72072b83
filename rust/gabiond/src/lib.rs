//! gabiond: an `envoy.service.ratelimit.v3` server that decides locally against the cluster-wide
//! count.
//!
//! The crate holds the configuration file, the gRPC service and the HTTP servers, on top of
//! [`gabion::runtime`]. A request is answered OVER_LIMIT only on a measured overflow, or when it
//! exceeds `max_descriptor_bytes`. Any other problem is answered OK, and counted by cause.
//!
//! Start with `cli`, which loads a `config` and calls `server`. The server binds the ports, and
//! starts a `member`: this process's part of the cluster, with its counters and gossip. A call then
//! arrives through `grpc`, `json` or `forward_auth`. `service` validates it and does any waiting,
//! `engine` decides it by the active `policy`, and `answer` builds the response.
//!
//! `reload` replaces the policy while calls continue. `reference` and `xds` imitate
//! envoyproxy/ratelimit, so that gabiond can replace that service. `replay` is an offline tool,
//! which runs access logs through rules.
#![forbid(unsafe_code)]

mod abandonment;
pub mod admin;
mod answer;
mod bound;
pub mod cli;
pub mod codec;
pub mod config;
pub mod encode;
pub mod engine;
mod environment;
mod forward_auth;
mod grpc;
mod guard;
mod http_port;
pub mod json;
pub mod limits;
pub mod logging;
pub mod member;
mod memory;
mod metadata;
mod metrics;
pub mod net;
pub mod observe;
mod options;
pub mod overrides;
pub mod policy;
pub mod protocol;
mod reference;
pub mod reload;
mod reload_queue;
mod replay;
pub mod server;
pub mod service;
mod shown;
pub mod snapshot;
mod specs;
mod storage;
pub mod systemd;
pub mod tally;
pub mod tls;
mod xds;

/// The counter table as gabiond uses it: private memory of this process.
pub type Counters = gabion_table::Table<gabion_table::RawMem>;

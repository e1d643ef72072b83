//! gabiond: an `envoy.service.ratelimit.v3` server that decides locally against the cluster-wide
//! count.
//!
//! The crate holds the configuration file, the gRPC service and the HTTP servers, on top of
//! [`gabion::runtime`]. A request is answered OVER_LIMIT only on a measured overflow, or when it
//! exceeds `max_descriptor_bytes`. Any other problem is answered OK, and counted by cause.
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
pub mod orders;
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
pub type Counters = gabion::table::Table<gabion::table::RawMem>;

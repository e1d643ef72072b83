//! gabiond: an `envoy.service.ratelimit.v3` server that decides locally against the cluster-wide
//! count.
//!
//! The crate holds the configuration file, the gRPC service and the HTTP servers, on top of
//! [`gabion::remote`]. A request is answered OVER_LIMIT only on a measured overflow, or when it
//! exceeds `max_descriptor_bytes`. Any other problem is answered OK, and counted by cause.
//!
//! Start with `cli`, which loads a `config` and calls `server`. The server binds the ports, and
//! starts a `member`: this process's part of the cluster, with its counters and gossip. A call then
//! arrives through `grpc`, `json` or `forward_auth`. `service` validates it and does any waiting,
//! `translate` passes it to the limiter, `answer` builds the response from the limiter's findings,
//! and `leases` keeps what an admitted request holds.
//!
//! `requests` has the calls of applications, which `json` serves too. `declared` keeps the limits
//! that they state in code, and `application` runs a gabiond for the workers of one application.
//!
//! `reload` replaces the policy while calls continue. `reference` and `xds` imitate
//! envoyproxy/ratelimit, so that gabiond can replace that service. `replay` is an offline tool,
//! which runs access logs through rules.
#![forbid(unsafe_code)]

mod admin;
mod answer;
mod application;
mod bound;
pub mod cli;
mod codec;
pub mod config;
mod declared;
pub mod encode;
mod environment;
mod explain;
mod forward_auth;
mod grpc;
mod guard;
mod http_port;
mod json;
mod leases;
mod limits;
mod logging;
pub mod member;
mod memory;
mod metadata;
mod metrics;
pub mod net;
mod options;
pub mod overrides;
pub mod protocol;
mod reference;
mod reload;
mod reload_queue;
mod replay;
mod requests;
mod responder;
pub mod server;
mod service;
mod shown;
pub mod snapshot;
mod specs;
mod storage;
mod systemd;
mod tls;
mod traces;
mod translate;
mod xds;

/// The counter table as gabiond uses it: private memory of this process.
pub type Counters = gabion_table::Table<gabion_table::RawMem>;

//! Compatibility with envoyproxy/ratelimit, the reference service: its environment variables,
//! responses, debug port and statistics. Its file format is in `gabion::rule::reference`.

mod answer;
mod env;
mod headers;
mod http;
mod mapper;
mod process;
mod prometheus;
mod stats;
mod statsd;

pub(crate) use answer::{Active, Reference};
pub(crate) use http::Exporters;
pub(crate) use process::{Alias, Process};
pub(crate) use stats::Call;

/// The log target of start-up warnings, which no `LOG_LEVEL` hides.
const TARGET: &str = "gabiond::reference";

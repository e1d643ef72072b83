//! Compatibility with envoyproxy/ratelimit, the reference service: its environment variables,
//! responses, debug port and statistics. Its file format is in `gabion_rule::reference`.
//!
//! With these, gabiond can replace that service without changes to a deployment or its dashboards.
//! `process` reads the variables at the start, through `env`. For each decision, `answer` and
//! `headers` rewrite the native response, and count it in `stats`. `http` exports those statistics
//! through `prometheus` and `statsd`, which rename them with `mapper`.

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

//! gabiond's own settings and ports, as in the manual's section Reference by adapter.

mod config;
mod envoy_calls;
pub(crate) mod forward_auth;
mod framing;
mod generated;
mod json_calls;
mod large_requests;
mod listeners;
pub(crate) mod protocol;
mod real_proxies;
pub(crate) mod transport;

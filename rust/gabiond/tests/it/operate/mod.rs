//! Clusters, security, sizing, monitoring, reloads and state, as in the manual's section Operate.

mod capacity;
mod cluster;
mod credentials;
mod default_state;
pub(crate) mod deploy;
mod lifecycle;
pub(crate) mod load;
mod log_lines;
mod memory;
mod notify;
mod reload;
mod reload_soak;
mod state_file;
mod stored;
mod tls;
mod traces;
mod unmatched;

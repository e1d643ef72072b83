//! Clusters, security, sizing, monitoring, reloads and state, as in the manual's section Operate.

mod admin_reachability;
mod capacity;
mod cost;
mod credentials;
mod default_state;
mod draining;
mod failures;
mod gossip;
mod health;
mod lifecycle;
mod monitoring;
mod passwords;
mod realip;
pub(crate) mod released_names;
mod reloads;
mod retention;
pub(crate) mod state_file;
mod token_file;
pub(crate) mod upgrade;

//! Small services that several crates share. Nothing here knows about requests or counters.

#![forbid(unsafe_code)]

pub mod admin_token;
#[cfg(feature = "client")]
pub mod client;
pub mod files;
pub mod heap;
pub mod prose;
pub mod state_directory;
pub mod sync;
pub mod throttle;
pub mod watch;

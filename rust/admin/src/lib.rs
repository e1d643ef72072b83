//! What operators see of a member, and how they command it: the admin API, metrics and the console.
//!
//! An adapter describes its member as an [`instance::Instance`]. [`metrics`] and [`status`] render
//! that view, and [`api`] answers HTTP requests with it. Nothing here listens on a socket, so nginx,
//! Envoy, gabiond and the library can each serve the same pages in their own way.
//!
//! Unstable. Use the crate `gabion`, which re-exports the items that stay compatible.

#![doc(hidden)]
#![forbid(unsafe_code)]

pub mod adapter;
pub mod api;
pub mod control;
pub mod exact;
pub mod explain;
pub mod instance;
pub mod metrics;
pub mod preview;
pub mod queues;
pub mod reader;
pub mod reply;
pub mod slots;
pub mod status;
pub mod survey;
pub mod usage_csv;

//! What operators see of a member, and how they command it: the admin API, metrics and the console.
//!
//! An adapter describes its member as an [`instance::Instance`]. [`metrics`] and [`status`] render
//! that view, and [`api`] answers HTTP requests with it. Nothing here listens on a socket, so
//! nginx, Envoy, gabiond and the library can each serve the same pages in their own way.
//!
//! The modules form layers. Each uses only the modules that are listed before it:
//!
//! - The member's state: [`reply`] (the JSON types of the API), [`slots`], [`control`],
//!   [`instance`], [`exact`], [`queues`], [`survey`], [`explain`], [`preview`] and [`metrics`].
//! - The HTTP interface: `service` has the `Admin` trait, requests, responses and access control.
//!   [`reader`] decides what a caller may see, and [`status`] renders the snapshot for that caller.
//! - What the handlers share: `keys` finds the counter that an operator means, and `peers` asks the
//!   other members.
//! - The handlers: `writes` for the POST routes, and `pages`, `usage` and `console` for the GET
//!   routes.
//! - The entry point: [`api`] routes a request to its handler.

#![forbid(unsafe_code)]

pub mod api;
mod console;
pub mod control;
pub mod exact;
pub mod explain;
pub mod instance;
mod keys;
pub mod metrics;
mod pages;
mod peers;
pub mod preview;
pub mod queues;
pub mod reader;
pub mod reply;
mod service;
pub mod slots;
pub mod status;
pub mod survey;
mod usage;
mod writes;

pub use usage::csv as usage_csv;

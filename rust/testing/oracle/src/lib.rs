//! A textbook single rate limiter, and a checker that compares a cluster's answers with it.
//!
//! A test records requests, answers and reported bounds in a [`History`] and calls
//! [`History::check`]. A test that waits for replication can instead check each answer against a
//! [`Counter`]. Exact rules are held to the stricter [`exact::ExactHistory`]. The crate has no
//! dependencies, so it shares no code with the product.
#![forbid(unsafe_code)]

mod check;
mod counter;
pub mod exact;
mod history;
mod limiter;
mod summary;

pub use counter::Counter;
pub use history::{BoundReport, Charge, History, Request};
pub use limiter::{Policy, Rule};
pub use summary::{Finding, Kind, Summary};

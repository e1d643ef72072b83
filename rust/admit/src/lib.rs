//! The arithmetic of a verdict: window sums, token buckets, remaining quota, reset and retry times.
//!
//! Everything here is a pure function of integers that neither overflows nor panics, so every
//! member computes the same answer. The counters themselves are in `gabion-table`, which calls this
//! crate to interpret them.
//!
//! The clauses cited as `spec: adm-N` are in `docs/spec/admission.md`, those cited as
//! `spec: pace-N` in `docs/spec/pacing.md`.

#![forbid(unsafe_code)]

mod calendar;
mod divide;
mod gcra;
pub mod headers;
pub mod limits;
mod pacing;
mod plan;
#[cfg(test)]
mod tests;
mod verdict;
mod window;

pub use gcra::{GcraPlan, Refusal};
pub use pacing::{Crowd, Pacing};
pub use plan::Plan;
pub use verdict::{retry_after_seconds, Outcome, Reading, Verdict};
pub use window::WindowPlan;

//! The arithmetic of a verdict: window sums, token buckets, remaining quota, reset and retry times.
//!
//! It is pure, uses only integers, and neither overflows nor panics for a validated rule, so every
//! member computes the same answer from the same inputs. [`Plan`] is the entry point. *Local* hits
//! are the hits that this member admitted, and *remote* hits are the sum over its peers.

#![forbid(unsafe_code)]

mod calendar;
mod divide;
pub mod exact;
mod gcra;
pub mod headers;
pub mod limits;
mod pacing;
pub mod period;
mod plan;
pub mod queue;
#[cfg(test)]
mod tests;
mod verdict;
mod window;

pub use gcra::{GcraPlan, Refusal};
pub use pacing::Pacing;
pub use plan::Plan;
pub use verdict::{Outcome, Reading, Verdict, retry_after_seconds};
pub use window::WindowPlan;

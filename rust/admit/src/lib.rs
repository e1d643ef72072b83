//! The arithmetic of a verdict: window sums, token buckets, remaining quota, reset and retry times.
//!
//! The arithmetic is pure, uses only integers, and neither overflows nor panics for a validated
//! rule, so every member computes the same answer from the same inputs. The counters themselves are
//! in `gabion-table`, which calls this crate to interpret them. The crate also divides a limit
//! among members (pacing) and formats response headers.
//!
//! A *hit* is a unit of cost, by default one per request. *Local* hits are those that this member
//! admitted, and *remote* hits are the sum over all other members. [`Plan`] is the entry point: it
//! is either a [`WindowPlan`] or a token bucket ([`GcraPlan`]), and both yield a [`Verdict`].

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

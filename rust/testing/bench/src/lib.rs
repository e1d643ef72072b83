//! Benchmarks that check Gabion's performance targets, with a table or JSON as output.
//!
//! Every figure is measured in the current run, and alternatives are measured interleaved. A figure
//! that cannot be measured is reported as missing. Subjects are production code with production
//! settings, unless the figure's name states a difference.
#![forbid(unsafe_code)]
// The last bits of a double do not matter in a benchmark figure.
#![allow(clippy::cast_precision_loss)]

mod callgrind;
pub mod core;
pub mod cost;
mod error;
pub mod gossip;
pub mod limits;
pub mod nginx;
pub mod policies;
pub mod replay;
pub mod report;
mod rig;
pub mod served;
mod site;
mod system;

pub use error::BenchError;

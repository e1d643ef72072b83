//! Open-loop load for gRPC and HTTP, with reports.
//!
//! The offered rate never follows the responses, memory is bounded by [`limits`], and every request
//! appears in the report. No code is shared with the server under load.
#![forbid(unsafe_code)]
// Floats are used for reported figures, where the last bits do not matter.
#![allow(clippy::cast_precision_loss)]

pub mod cli;
pub mod client;
pub mod limits;
pub mod mix;
pub mod progress;
pub mod report;
pub mod rls;
pub mod run;
pub mod schedule;
pub mod target;
pub mod template;

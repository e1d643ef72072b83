//! The integration tests, in one binary so that they are linked once.
#![allow(clippy::unwrap_used)]

mod accuracy;
mod bans;
mod bound;
mod exact;
mod faults;
mod hostile;
mod in_flight;
mod key_reset;
mod one_limiter;
mod pacing;
mod plants;
mod queues;
mod scenarios;
mod shrink;
mod slots;
mod year;

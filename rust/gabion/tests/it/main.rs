//! The library as a service embeds it.
#![allow(clippy::unwrap_used)] // a test fails by panicking

mod common;
mod counter_keys;
mod exact;
mod layer;
mod limiter;
mod lists;
mod manual;
mod proxy;
mod queues;
mod runtime;
mod slots;
mod watch;

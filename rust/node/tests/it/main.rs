//! The integration tests, in one binary so that they are linked once.
#![allow(clippy::cast_possible_truncation, clippy::unwrap_used)]

#[path = "../net/mod.rs"]
mod net;

mod allowlist;
mod batching;
mod bound;
mod capacity;
mod commands;
mod compaction;
mod converge;
mod crashes;
mod deferral;
mod detours;
mod grants_model;
mod links;
mod moved_grants;
mod names;
mod ordinals;
mod recalls;
mod repair;
mod retention;
mod rollout;
mod scenarios;
mod sessions;
mod spread;
mod stops;
mod time;
mod tombstones;
mod trust;
mod witnesses;

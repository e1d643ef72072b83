//! The integration tests, in one binary so that they are linked once.
#![allow(clippy::unwrap_used)]

mod adapter;
mod applications;
mod common;
mod migrate;
mod operate;
mod reference;
mod replay;
mod start;
mod tasks;

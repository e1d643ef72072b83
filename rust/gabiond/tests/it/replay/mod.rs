//! `gabiond replay`, which runs access logs through rules.

mod doubts;
mod formats;
pub(crate) mod logs;
mod many;
pub(crate) mod verdicts;

//! The behaviour that all adapters share, as in the manual's section Reference.

mod admin;
mod calendar;
mod control;
mod delay;
mod dry_run;
mod events;
mod exact;
mod exports;
mod local;
pub(crate) mod lookups;
mod overdraft;
mod pacing;
mod plain;
mod responses;
mod rule_options;
mod status;
mod values;
mod windows;

//! The behaviour that all adapters share, as in the manual's section Reference.

mod admin;
mod cli;
mod decisions;
mod docs;
mod events;
pub(crate) mod exact;
mod exports;
pub(crate) mod lookups;
mod metrics;
mod oracle;
mod pacing;
mod policy;
mod prices;
mod refunds;
mod regressions;
mod resets_and_flags;
mod terminal;

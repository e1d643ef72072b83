//! What a member records about its traffic, for operators and for invoices.
//!
//! The modules form layers, from the bottom:
//!
//! 1. [`sampling`] turns keys into text, and finds the busiest keys. [`credential`], [`masking`] and
//!    [`seal`] keep the secrets in that text out of logs, pages and gossip.
//! 2. [`history`] remembers the last day, and [`billing`] remembers who was a customer.
//! 3. [`events`] logs and posts what has happened. It owns the history and the customers' names.
//! 4. [`denied`] records a denial in all of these.
//!
//! Unstable. Use the crate `gabion`, which re-exports the items that stay compatible.

#![doc(hidden)]
#![forbid(unsafe_code)]

pub mod billing;
pub mod causes;
pub mod cost;
pub mod credential;
pub mod denied;
pub mod events;
pub mod history;
pub mod key_id;
pub mod masking;
pub mod overrides;
pub mod recorder;
pub mod sampling;
pub mod seal;
mod stages;
pub mod unmatched;
pub mod zero_hits;

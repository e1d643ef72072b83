//! What a member records about its traffic, for operators and for invoices.
//!
//! A member's request path calls this crate around each decision, and its admin API reads what was
//! recorded.
//!
//! The modules form layers, and each uses only the layers below it. From the bottom:
//!
//! 1. `stages` and `words` help to lay out shared memory.
//! 2. [`sampling`] turns keys into text, and finds the busiest keys. [`credential`] recognises
//!    secrets in that text, and [`key_id`] names a key without it. [`overrides`] chooses the
//!    counter of a limit override.
//! 3. [`masking`] and [`seal`] keep those secrets out of logs, pages and gossip. [`causes`],
//!    [`cost`], [`unmatched`] and [`zero_hits`] explain requests that were not limited as meant.
//! 4. [`history`] remembers the last day, and its [`timeline`] the totals of that day. [`values`]
//!    counts verdicts by value, and [`verdict_log`] logs them.
//! 5. [`billing`] remembers who was a customer.
//! 6. [`events`] logs and posts what has happened. It owns the history and the customers' names.
//! 7. [`denied`] records a denial in the history, and the start of a ban as an event.
//! 8. [`recorder`] is what a request path calls. It passes a decision to all the others.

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
pub mod timeline;
pub mod unmatched;
pub mod values;
pub mod verdict_log;
mod words;
pub mod zero_hits;

//! What a member records about its traffic, for operators and for invoices.
//!
//! A request path calls [`recorder`], which passes a decision on. Each of these layers uses only
//! the later ones: [`denied`], [`events`], [`billing`], [`history`], [`masking`], [`sampling`].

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

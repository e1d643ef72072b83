//! Reads access logs, and merges their requests in time order.
//!
//! A line passes through these modules in turn: `source` reads and decompresses it, `lines` and
//! `wrapper` unwrap it, `format` splits it with `template` or `json`, and `attributes` packs what
//! the rules read into a record. `merge` and `pending` put the records in order, and `skipped`
//! accounts for the other lines.

mod attributes;
mod client;
mod format;
mod json;
mod lines;
mod merge;
mod pending;
mod skipped;
mod source;
mod template;
mod time;
mod wrapper;

pub(super) use attributes::{
    Attributes, Binding, is_address, is_forwarded, last_hop, nginx_variable, unpack,
};
pub(super) use client::ClientFrom;
pub(super) use format::is_built_in;
pub(super) use merge::{Input, Logs};

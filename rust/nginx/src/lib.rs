//! `ngx_http_gabion_module`: rate limiting inside nginx workers.
//!
//! Workers decide requests from counters in shared memory zones. One worker at a time holds a lease
//! and replicates the counters by gossip.
//!
//! Internal errors admit the request, and no panic unwinds into nginx. A configuration is applied
//! entirely or not at all. All `unsafe` code is in [`ffi`], which needs the `ngx-module` feature;
//! the rest builds without nginx.
//!
//! [`settings`], [`words`] and [`level`] parse directives, and [`catalog`] binds the rules to
//! variables and zones. [`zone`] is the shared memory, and [`gossip`] the thread that replicates
//! it. [`admin`], [`report`] and [`prometheus`] show its state.
#![deny(unsafe_code)]

mod addresses;
pub mod admin;
#[cfg(feature = "ngx-module")]
mod after_access;
pub mod answer;
pub mod board;
pub mod body;
pub mod catalog;
mod cost;
#[cfg(feature = "ngx-module")]
mod drain;
pub mod error;
#[cfg(feature = "ngx-module")]
mod evaluate;
mod events;
mod exact;
mod explain;
#[cfg(feature = "ngx-module")]
#[allow(unsafe_code)] // the interface to nginx
pub mod ffi;
pub mod flavour;
pub mod gossip;
mod health;
pub mod key_text;
pub mod lease;
pub mod level;
#[cfg(feature = "ngx-module")]
mod limit_req;
pub mod limits;
pub mod lines;
#[cfg(feature = "ngx-module")]
mod lint;
pub mod mailbox;
#[cfg(feature = "ngx-module")]
mod network;
#[cfg(feature = "ngx-module")]
mod newer_limits;
pub mod orders;
#[cfg(feature = "ngx-module")]
mod pause;
#[cfg(feature = "ngx-module")]
mod presence;
pub mod prometheus;
#[cfg(feature = "ngx-module")]
mod relay;
pub mod report;
#[cfg(feature = "ngx-module")]
mod reported;
#[cfg(feature = "ngx-module")]
mod retention;
pub mod settings;
pub mod shared;
#[cfg(feature = "ngx-module")]
mod slots;
pub mod state;
#[cfg(feature = "ngx-module")]
mod stock;
mod survey;
pub mod truth;
pub mod words;
pub mod zone;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if a panic has poisoned it. The module catches panics and keeps running.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! `ngx_http_gabion_module`: rate limiting inside nginx workers.
//!
//! Workers decide requests from counters in shared memory zones. One worker at a time holds a lease
//! and replicates the counters by gossip.
//!
//! Internal errors admit the request, and no panic unwinds into nginx. A configuration is applied
//! entirely or not at all. All `unsafe` code is in `ffi`, which needs the `ngx-module` feature;
//! the rest builds without nginx.
//!
//! [`config`] parses the directives and builds the rules, and `request` decides by them, from the
//! counters in `memory`. `leader` replicates those counters, `reload` carries them to new workers,
//! and `admin` shows them.
#![deny(unsafe_code)]
// Without nginx, only the unit tests call most of this code.
#![cfg_attr(not(feature = "ngx-module"), allow(dead_code, unused_imports))]

mod admin;
pub mod config;
#[cfg(feature = "ngx-module")]
#[allow(unsafe_code)] // the interface to nginx
mod ffi;
mod leader;
pub mod limits;
mod memory;
mod reload;
mod request;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if a panic has poisoned it. The module catches panics and keeps running.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

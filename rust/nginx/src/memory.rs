//! The shared memory of the workers.

pub(crate) mod board;
pub(crate) mod commands;
pub(crate) mod events;
pub(crate) mod shared;
#[cfg(feature = "ngx-module")]
pub(crate) mod slots;
pub(crate) mod zone;

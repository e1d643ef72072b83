//! Keeps counts and waiting requests while old and new workers run side by side.

#[cfg(feature = "ngx-module")]
pub(crate) mod newer_limits;
#[cfg(feature = "ngx-module")]
pub(crate) mod pause;
#[cfg(feature = "ngx-module")]
pub(crate) mod presence;
#[cfg(feature = "ngx-module")]
pub(crate) mod relay;
#[cfg(feature = "ngx-module")]
pub(crate) mod retention;

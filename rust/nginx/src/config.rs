//! Parses the directives, and builds and checks the rules of one configuration.

pub(crate) mod addresses;
#[cfg(feature = "ngx-module")]
pub(crate) mod after_access;
pub(crate) mod body;
pub(crate) mod catalog;
pub(crate) mod cost;
pub(crate) mod error;
pub(crate) mod flavour;
pub mod level;
#[cfg(feature = "ngx-module")]
pub(crate) mod limit_req;
#[cfg(feature = "ngx-module")]
pub(crate) mod lint;
pub mod settings;
#[cfg(feature = "ngx-module")]
pub(crate) mod stock;
pub mod words;

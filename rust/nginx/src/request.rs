//! Decides one request, and describes the decision in variables, headers and the log.

pub(crate) mod answer;
#[cfg(feature = "ngx-module")]
pub(crate) mod evaluate;
pub(crate) mod lines;
#[cfg(feature = "ngx-module")]
pub(crate) mod network;
#[cfg(feature = "ngx-module")]
pub(crate) mod reported;
pub(crate) mod truth;

//! The one worker that runs gossip, and how the other workers reach it.

#[cfg(feature = "ngx-module")]
pub(crate) mod drain;
pub(crate) mod exact;
pub(crate) mod gossip;
pub(crate) mod health;
pub(crate) mod lease;
pub(crate) mod mailbox;
pub(crate) mod state;
pub(crate) mod survey;

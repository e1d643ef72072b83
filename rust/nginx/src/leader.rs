//! The one worker that runs gossip, and how the other workers reach it.
//!
//! That worker is the *leader*. It holds a lease in shared memory, and runs the *driver*: the
//! library's thread that exchanges counts with peers, saves the state file and asks keys' owners.

#[cfg(feature = "ngx-module")]
pub(crate) mod drain;
pub(crate) mod exact;
pub(crate) mod gossip;
pub(crate) mod health;
pub(crate) mod lease;
pub(crate) mod mailbox;
pub(crate) mod state;
pub(crate) mod survey;

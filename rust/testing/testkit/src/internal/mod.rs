//! Shared with this workspace's tests only. Unstable: anything here can change in any release.

mod clock;
mod retries;
mod webhook;

pub use clock::ShiftedClock;
pub use retries::retry_after_stall;
pub use webhook::Webhook;

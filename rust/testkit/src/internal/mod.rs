//! Shared with this workspace's tests only. Unstable: anything here can change in any release.

mod retries;

pub use retries::retry_after_stall;

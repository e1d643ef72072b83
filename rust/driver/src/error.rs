//! Errors in starting a driver. A running driver recovers from its own errors.

use std::io;

use thiserror::Error;

/// Why a driver could not start. Nothing is running or bound, and local decisions still work.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The thread could not be created.
    #[error("cannot create the gossip thread: {0}; raise the limit on threads")]
    Thread(io::Error),
    /// The event loop could not be created.
    #[error("cannot create the gossip event loop: {0}; raise the limit on open files")]
    Runtime(io::Error),
}

/// Why a cluster id is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ClusterIdError {
    /// It is empty.
    #[error("the cluster id is empty; write a name such as `edge-eu`, or a number")]
    Empty,
    /// It looks like a number, but is not a valid 64-bit one.
    #[error(
        "`{text}` is not a number from 0 to 18446744073709551615 (0xffffffffffffffff); a name must \
         not start with 0x or consist of digits only"
    )]
    NotANumber {
        /// The rejected text.
        text: String,
    },
}

//! Why a figure could not be measured.

use thiserror::Error;

/// Why a measurement failed. Child processes and temporary folders are cleaned up regardless.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BenchError {
    /// A required program is missing or failed.
    #[error("{program}: {what}")]
    Tool {
        /// The program.
        program: String,
        /// What happened, and what to do.
        what: String,
    },
    /// A component of Gabion failed to start.
    #[error("{part} did not start: {why}")]
    Start {
        /// The component.
        part: &'static str,
        /// Its error message.
        why: String,
    },
    /// A precondition of the measurement does not hold, so the result would be meaningless.
    #[error("the measurement is void: {0}")]
    Void(String),
    /// A member or another child process failed.
    #[error(transparent)]
    Local(#[from] gabion_testkit::LocalError),
    /// An I/O error.
    #[error("the system: {0}")]
    Io(#[from] std::io::Error),
    /// A gRPC call failed.
    #[error("gRPC: {0}")]
    Status(#[from] tonic::Status),
    /// A gRPC connection failed.
    #[error("gRPC connection: {0}")]
    Transport(#[from] tonic::transport::Error),
}

impl BenchError {
    /// Wraps a component's start-up error, for `map_err`.
    pub(crate) fn start<E: std::fmt::Display>(part: &'static str) -> impl FnOnce(E) -> BenchError {
        move |e| BenchError::Start {
            part,
            why: e.to_string(),
        }
    }
}

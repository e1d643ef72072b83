//! Why a scenario could not be carried out.

/// An error that aborted a scenario. Its namespaces and processes have already been removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LabError {
    /// The program is in the machine's own network. Nothing was changed; start it by
    /// `tools/netlab`.
    #[error(
        "this is not a network of its own (it has the interface {0}); run ./tools/netlab, which \
         makes one"
    )]
    Outside(String),
    /// A tool that sets up the network failed, or is not there.
    #[error("`{command}` failed: {what}")]
    Tool {
        /// The whole command.
        command: String,
        /// Its output, or advice.
        what: String,
    },
    /// A wait timed out.
    #[error("not within {seconds} s: {what}")]
    Late {
        /// The condition, and the last state observed.
        what: String,
        /// For how long.
        seconds: u64,
    },
    /// An unexpected response, or a plan that the load generator rejects.
    #[error("{0}")]
    Odd(String),
    /// A member did not start, or ended.
    #[error(transparent)]
    Local(#[from] gabion_testkit::LocalError),
    /// An I/O error.
    #[error("the system: {0}")]
    Io(#[from] std::io::Error),
    /// A gRPC error.
    #[error("gRPC: {0}")]
    Status(Box<tonic::Status>),
}

impl From<tonic::Status> for LabError {
    fn from(status: tonic::Status) -> LabError {
        LabError::Status(Box::new(status))
    }
}

impl LabError {
    /// Wraps any message, for use with `map_err`.
    pub(crate) fn odd(why: impl std::fmt::Display) -> LabError {
        LabError::Odd(why.to_string())
    }
}

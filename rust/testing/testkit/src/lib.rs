//! Runs gabiond, nginx and Envoy as child processes for tests, benchmarks and the demo.
//!
//! A child ends when its owner is dropped, and a failed start reports the end of the child's log.
//! The crate depends on neither gRPC nor the code under test.
#![forbid(unsafe_code)]

mod assert;
mod clock;
pub mod cluster;
mod dir;
pub mod envoy;
pub mod envoy_config;
pub mod http;
pub mod kubernetes;
pub mod member;
pub mod nginx;
pub mod port;
pub mod process;
pub mod procfs;
pub mod raw;
mod retries;
pub mod token;
pub mod upstream;
pub mod wait;
mod webhook;

use std::path::{Path, PathBuf};

pub use assert::AssertText;
pub use clock::ShiftedClock;
pub use dir::{RunDir, Scratch};
pub use retries::retry_after_stall;
pub use webhook::Webhook;

/// Why part of a local cluster failed. Processes that were already started stop on drop.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A file could not be written or read.
    #[error("{path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A program could not be started. Install or build it.
    #[error("cannot start {program}: {source}; {fix}")]
    Start {
        /// The program.
        program: PathBuf,
        /// The I/O error.
        source: std::io::Error,
        /// What to do.
        fix: &'static str,
    },
    /// A child ended, or was not ready in time.
    #[error("{name} {what}; the end of its log:\n{log}")]
    Child {
        /// The child's name.
        name: String,
        /// What happened.
        what: String,
        /// The end of its log.
        log: String,
    },
    /// An unexpected response.
    #[error("{from}: {what}")]
    Answer {
        /// The sender of the response.
        from: String,
        /// What is wrong with it.
        what: String,
    },
}

impl LocalError {
    /// For `map_err` on file operations.
    pub fn file(path: &Path) -> impl FnOnce(std::io::Error) -> LocalError + '_ {
        move |source| LocalError::File {
            path: path.to_owned(),
            source,
        }
    }

    fn answer(from: &str, what: impl std::fmt::Display) -> LocalError {
        LocalError::Answer {
            from: from.to_owned(),
            what: what.to_string(),
        }
    }
}

/// The root of the source tree this was built from.
pub fn source_root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(3).unwrap_or(here).to_owned()
}

/// The folder with the last release's gabiond and nginx module, which `tools/releases.sh` builds.
///
/// # Panics
///
/// If the test was not started by a script that builds that release.
pub fn last_release() -> PathBuf {
    let hint = "RELEASE_BUILD is not set: use ./tools/oracle or ./tools/suite upgrades";
    std::env::var_os("RELEASE_BUILD").expect(hint).into()
}

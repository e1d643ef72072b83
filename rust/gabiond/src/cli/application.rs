//! `gabiond app`: the commands with which the packages run [an application's
//! gabiond](crate::application). Users do not type them.

use std::path::PathBuf;

use crate::application::{Application, Worker};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Validate the policy and the variables.
    Check {
        name: String,
        #[arg(long)]
        policy: Option<PathBuf>,
    },
    /// Add a worker, start gabiond unless it runs, and print the path of its socket.
    Join {
        name: String,
        pid: i32,
        #[arg(long)]
        policy: Option<PathBuf>,
    },
    /// Remove a worker. After the last, stop gabiond and wait until it has saved its counts.
    Leave { name: String, pid: i32 },
    /// Serve until no worker is left.
    Serve { name: String },
}

impl Command {
    pub(super) fn run(self) -> Result<String, String> {
        match self {
            Command::Check { name, policy } => {
                Application::named(&name)?.check(policy.as_deref())?;
            }
            Command::Join { name, pid, policy } => {
                let socket = Application::named(&name)?.join(&Worker { pid, policy })?;
                return Ok(format!("{}\n", socket.display()));
            }
            Command::Leave { name, pid } => Application::named(&name)?.leave(pid)?,
            Command::Serve { name } => Application::named(&name)?.serve()?,
        }
        Ok(String::new())
    }
}

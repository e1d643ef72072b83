//! Processes: running tools, pinning to a core, CPU time and memory.

use std::ffi::OsStr;
use std::fs::read_to_string;
use std::process::Command;

use gabion_testkit::process::without_settings;
use gabion_testkit::procfs;

use crate::BenchError;

/// The first or the last of the cores that this process may use.
#[derive(Clone, Copy)]
pub(crate) enum Core {
    Server,
    Client,
}

impl Core {
    /// A command that runs `program` on this core only.
    pub(crate) fn command(self, program: impl AsRef<OsStr>) -> Result<Command, BenchError> {
        let status = read_to_string("/proc/self/status")?;
        let list = status
            .lines()
            .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let mut cores = list.unwrap_or("0").trim().split([',', '-']);
        let core = match self {
            Core::Server => cores.next(),
            Core::Client => cores.next_back(),
        };
        let mut command = without_settings("taskset");
        command.arg("-c").args(core).arg(program);
        Ok(command)
    }
}

/// Runs a tool that must succeed; returns its standard output and standard error.
pub(crate) fn output(command: &mut Command) -> Result<String, BenchError> {
    let what = match command.output() {
        Ok(output) => {
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text).into_owned();
            if output.status.success() {
                return Ok(text);
            }
            format!("{}: {text}", output.status)
        }
        Err(error) => format!("{error}; tools/bench installs it"),
    };
    let program = format!("{command:?}");
    Err(BenchError::Tool { program, what })
}

/// CPU seconds, user and system, that the live threads of these processes have used.
pub(crate) fn cpu_seconds(pids: &[u32]) -> Result<f64, BenchError> {
    let seconds = |pid: &u32| match procfs::threads(*pid, "").cpu_ns {
        0 => Err(BenchError::Void(format!("process {pid} has no CPU time"))),
        ns => Ok(ns as f64 / 1e9),
    };
    pids.iter().map(seconds).sum()
}

/// The most resident memory this process ever had, bytes.
pub(crate) fn resident_most_bytes() -> Result<u64, BenchError> {
    let bytes = procfs::status(std::process::id(), "VmHWM:").map(|kib| kib * 1024);
    bytes.ok_or_else(|| BenchError::Void("cannot read /proc/self/status".to_owned()))
}

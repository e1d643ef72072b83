//! What the system says about processes: memory and CPU time.

use gabion_testkit::procfs;

use crate::BenchError;

/// CPU seconds (user and system, all threads) that a process has used.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64, BenchError> {
    let seconds = procfs::cpu_ticks(pid).map(|ticks| ticks as f64 / 100.0);
    seconds.ok_or_else(|| BenchError::Void(format!("cannot read /proc/{pid}/stat")))
}

/// The most resident memory this process ever had, bytes.
pub(crate) fn resident_most_bytes() -> Result<u64, BenchError> {
    let bytes = procfs::status(std::process::id(), "VmHWM:").map(|kib| kib * 1024);
    bytes.ok_or_else(|| BenchError::Void("cannot read /proc/self/status".to_owned()))
}

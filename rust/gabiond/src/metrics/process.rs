//! The standard Prometheus `process_*` metrics. Those that the system cannot supply are omitted.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use gabion_admin::metrics::Page;

pub(super) fn write(page: &mut Page<'_, '_>, started: SystemTime) -> fmt::Result {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    page.cpu_seconds(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9)?;
    // The file starts with the virtual size and the resident size, both in pages.
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let mut pages = pages.split(' ').map_while(|word| word.parse::<u64>().ok());
    let page_bytes = rustix::param::page_size() as u64;
    if let Some(size) = pages.next() {
        page.gauge(
            "process_virtual_memory_bytes",
            "Virtual memory",
            size.saturating_mul(page_bytes),
        )?;
    }
    if let Some(resident) = pages.next() {
        page.gauge(
            "process_resident_memory_bytes",
            "Resident memory",
            resident.saturating_mul(page_bytes),
        )?;
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        // Reading the directory holds one of them open.
        let open = (files.count() as u64).saturating_sub(1);
        page.gauge("process_open_fds", "Open file descriptors", open)?;
    }
    if let Some(most) = getrlimit(Resource::Nofile).current {
        page.gauge("process_max_fds", "File descriptors that may be open", most)?;
    }
    let threads = std::fs::read_dir("/proc/self/task").map_or(0, |tasks| tasks.count() as u64);
    page.gauge("process_threads", "Threads", threads)?;
    let since = started.duration_since(UNIX_EPOCH).unwrap_or_default();
    page.gauge(
        "process_start_time_seconds",
        "Unix time at which the process started",
        since.as_secs_f64(),
    )
}

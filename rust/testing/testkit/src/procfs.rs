//! What Linux reports about a process. The results are empty once it has exited.

use std::fs::read_to_string;

/// The process ids of its children.
pub fn children(pid: u32) -> Vec<u32> {
    let list = read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    list.split_whitespace().flat_map(str::parse).collect()
}

/// A number in `/proc/PID/status`, such as `VmRSS:`. Sizes are in KiB.
pub fn status(pid: u32, label: &str) -> Option<u64> {
    let text = read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    value.split_whitespace().next()?.parse().ok()
}

/// What some threads have used.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Their CPU time.
    pub cpu_ns: u64,
    /// How often they have slept.
    pub wake_ups: u64,
}

/// The usage of the threads whose names start with `prefix`.
pub fn threads(pid: u32, prefix: &str) -> Usage {
    let mut usage = Usage::default();
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    for task in tasks.flatten() {
        let read = |name| read_to_string(task.path().join(name)).unwrap_or_default();
        if read("comm").starts_with(prefix) {
            let id = task.file_name().to_string_lossy().parse().unwrap_or(0);
            let cpu_ns = read("schedstat")
                .split(' ')
                .next()
                .and_then(|ns| ns.parse().ok());
            usage.cpu_ns += cpu_ns.unwrap_or(0);
            usage.wake_ups += status(id, "voluntary_ctxt_switches:").unwrap_or(0);
        }
    }
    usage
}

/// User and system time of all its threads, in ticks of 10 ms.
pub fn cpu_ticks(pid: u32) -> Option<u64> {
    parse_ticks(&read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Sums fields 14 and 15. Field 2, the name, may contain spaces and parentheses.
fn parse_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

#[test]
fn cpu_time_and_memory_are_parsed() {
    let stat = "7 (a) b) 1) S 1 7 7 0 -1 4194304 100 0 0 0 31 11 0 0 20 0 1 0 5 0 0";
    assert_eq!(parse_ticks(stat), Some(42));
    assert_eq!(parse_ticks("7 (x) S 1"), None);
    assert!(status(std::process::id(), "VmHWM:") > Some(100));
}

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

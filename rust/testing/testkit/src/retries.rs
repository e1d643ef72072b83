//! Retries for the few tests that a stalled machine can fail. Each one is printed, and all tests of
//! a program share one small allowance, so a regression that looks like a stall still fails.

use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};

const RETRIES_PER_PROGRAM: usize = 4;

/// Repeats `attempt` while it returns evidence of a stall. Any other failure must panic.
///
/// # Panics
/// The test program has used up its retries.
#[track_caller]
pub fn retry_after_stall<T>(attempt: impl FnMut() -> Result<T, String>) -> T {
    static USED: AtomicUsize = AtomicUsize::new(0);
    // Unlike `eprintln!`, this bypasses the harness, which hides the output of a test that passes.
    let report = |line: &str| drop(writeln!(std::io::stderr(), "{line}"));
    match retry(&USED, report, attempt) {
        Ok(value) => value,
        Err(stall) => panic!("over {RETRIES_PER_PROGRAM} retries in this test program: {stall}"),
    }
}

fn retry<T>(
    used: &AtomicUsize,
    mut report: impl FnMut(&str),
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Result<T, String> {
    loop {
        let stall = match attempt() {
            Ok(value) => return Ok(value),
            Err(stall) => stall,
        };
        let number = used.fetch_add(1, Ordering::Relaxed) + 1;
        if number > RETRIES_PER_PROGRAM {
            return Err(stall);
        }
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("a test");
        report(&format!(
            "RETRY {number} of {RETRIES_PER_PROGRAM}: {test}: {stall}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_share_the_allowance_and_each_retry_is_reported() {
        let used = AtomicUsize::new(0);
        let mut lines = Vec::new();
        let mut stalling = |stalls: usize| {
            let mut results = std::iter::repeat_n(Err("slow".to_owned()), stalls);
            let report = |line: &str| lines.push(line.to_owned());
            retry(&used, report, || results.next().unwrap_or(Ok(())))
        };
        assert_eq!(stalling(3), Ok(()));
        assert_eq!(stalling(2), Err("slow".to_owned()));
        assert_eq!(stalling(0), Ok(()));
        assert_eq!(lines.len(), 4);
        assert!(lines[3].starts_with("RETRY 4 of 4: ") && lines[3].ends_with(": slow"));
    }
}

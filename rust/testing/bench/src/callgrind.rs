//! Counts the instructions and simulated cache misses of a running server, once it is warm.

use std::path::Path;
use std::process::Command;

use crate::BenchError;
use crate::report::{Bar, Figure};
use crate::system::output;

/// More than a proxy with one worker has.
const THREADS_MAX: usize = 64;

/// valgrind's arguments for a run that counts nothing until [`instrument`] switches it on.
/// The simulated caches have a common server's sizes, so the counts do not depend on the host.
pub(crate) fn arguments(profile: &Path) -> [String; 8] {
    [
        "--tool=callgrind".to_owned(),
        "--instr-atstart=no".to_owned(),
        "--cache-sim=yes".to_owned(),
        "--I1=32768,8,64".to_owned(),
        "--D1=32768,8,64".to_owned(),
        "--LL=524288,8,64".to_owned(),
        "--separate-threads=yes".to_owned(),
        format!("--callgrind-out-file={}", profile.display()),
    ]
}

/// Switches the counting `on` or `off`.
pub(crate) fn instrument(pid: u32, state: &str) -> Result<(), BenchError> {
    output(Command::new("callgrind_control").args(["-i", state, &pid.to_string()]))?;
    Ok(())
}

/// Writes a profile of what a process does during `work`. The profiles are numbered from 1.
pub(crate) fn dump_after<T>(
    pid: u32,
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    let control =
        |order: &str| output(Command::new("callgrind_control").args([order, &pid.to_string()]));
    control("-z")?;
    let result = work()?;
    control("-d")?;
    Ok(result)
}

/// What one request takes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Work {
    pub(crate) instructions: f64,
    /// Those of the first-level caches, for code and data.
    misses: f64,
}

impl Work {
    /// That of the thread that served this many requests. The others follow the clock, so what they
    /// do depends on how busy the machine is.
    pub(crate) fn of_worker(profile: &Path, requests: u64) -> Result<Work, BenchError> {
        Work::of_busiest(profile, THREADS_MAX, requests)
    }

    /// That of the first thread, which in nginx serves the requests.
    pub(crate) fn of_main(profile: &Path, requests: u64) -> Result<Work, BenchError> {
        Work::of_busiest(profile, 1, requests)
    }

    fn of_busiest(profile: &Path, threads: usize, requests: u64) -> Result<Work, BenchError> {
        let mut most = Work::default();
        for thread in 1..=threads {
            let file = format!("{}-{thread:02}", profile.display());
            let Ok(text) = std::fs::read(file) else {
                continue;
            };
            let work = Work::of(&String::from_utf8_lossy(&text), requests);
            if work.instructions > most.instructions {
                most = work;
            }
        }
        if most.instructions == 0.0 {
            return Err(BenchError::Void("callgrind has counted nothing".to_owned()));
        }
        Ok(most)
    }

    /// Reads one thread's profile.
    fn of(profile: &str, requests: u64) -> Work {
        let mut work = Work::default();
        for (event, total) in fields(profile, "events:").zip(fields(profile, "totals:")) {
            let each = total.parse().unwrap_or(f64::NAN) / requests as f64;
            match event {
                "Ir" => work.instructions = each,
                "I1mr" | "D1mr" | "D1mw" => work.misses += each,
                _ => {}
            }
        }
        work
    }

    /// What it takes more than `base`. The target applies to the instructions.
    pub(crate) fn beyond(self, base: Work, name: &str, target: Option<Bar>) -> [Figure; 2] {
        let instructions = self.instructions - base.instructions;
        let misses = self.misses - base.misses;
        [
            Figure::new(name, instructions, "instructions", target),
            Figure::stated(name_of_misses(name), misses, "misses"),
        ]
    }
}

/// The name of the figure that goes with one of instructions.
pub(crate) fn name_of_misses(name: &str) -> String {
    format!("{name}, in the L1 caches")
}

fn fields<'p>(profile: &'p str, label: &str) -> impl Iterator<Item = &'p str> + use<'p> {
    let line = profile.lines().find_map(|line| line.strip_prefix(label));
    line.unwrap_or_default().split_whitespace()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_read_by_the_names_of_their_events() {
        let profile = "events: Ir Dr Dw I1mr D1mr D1mw ILmr\n0 5\ntotals: 900 70 80 10 20 30 7\n";
        let expected = Work {
            instructions: 90.0,
            misses: 6.0,
        };
        assert_eq!(Work::of(profile, 10), expected);
        assert!(Work::of_worker(Path::new("missing"), 10).is_err());
    }
}

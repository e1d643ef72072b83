//! Counts the instructions and simulated cache misses of a running server, once it is warm.

use std::path::Path;
use std::process::Command;

use crate::report::{Bar, Figure};
use crate::system::output;
use crate::BenchError;

/// valgrind's arguments for a run that counts nothing until [`instrument`] switches it on.
pub(crate) fn arguments(profile: &Path) -> [String; 4] {
    [
        "--tool=callgrind".to_owned(),
        "--instr-atstart=no".to_owned(),
        "--cache-sim=yes".to_owned(),
        format!("--callgrind-out-file={}", profile.display()),
    ]
}

/// Switches the counting `on` or `off`.
pub(crate) fn instrument(pid: u32, state: &str) -> Result<(), BenchError> {
    output(Command::new("callgrind_control").args(["-i", state, &pid.to_string()]))?;
    Ok(())
}

/// What one request takes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Work {
    instructions: f64,
    /// Those of the first-level caches, for code and data.
    misses: f64,
}

impl Work {
    /// Reads the profile of this many requests.
    pub(crate) fn of(profile: &str, requests: u64) -> Result<Work, BenchError> {
        let mut work = Work::default();
        for (event, total) in fields(profile, "events:").zip(fields(profile, "totals:")) {
            let each = total.parse().unwrap_or(f64::NAN) / requests as f64;
            match event {
                "Ir" => work.instructions = each,
                "I1mr" | "D1mr" | "D1mw" => work.misses += each,
                _ => {}
            }
        }
        if work.instructions > 0.0 {
            Ok(work)
        } else {
            Err(BenchError::Void("callgrind has counted nothing".to_owned()))
        }
    }

    /// What it takes more than `base`. The target applies to the instructions.
    pub(crate) fn beyond(self, base: Work, name: &str, target: Option<Bar>) -> [Figure; 2] {
        let instructions = self.instructions - base.instructions;
        let misses = self.misses - base.misses;
        [
            Figure::new(name, instructions, "instructions", target),
            Figure::stated(format!("{name}, in the L1 caches"), misses, "misses"),
        ]
    }
}

fn fields<'p>(profile: &'p str, label: &str) -> impl Iterator<Item = &'p str> {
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
        assert_eq!(Work::of(profile, 10).unwrap(), expected);
        assert!(Work::of("events: Ir\ntotals: 0\n", 10).is_err());
    }
}

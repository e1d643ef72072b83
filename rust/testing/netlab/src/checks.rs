//! The results of one scenario, as text or JSON. A failed check is recorded and the scenario goes
//! on.

use serde::Serialize;

/// One line of a report.
#[derive(Clone, Debug, Serialize)]
pub struct Line {
    /// What was measured.
    pub what: String,
    /// What was found.
    pub found: String,
    /// Whether the check passed; `None` for a plain measurement.
    pub holds: Option<bool>,
}

/// All lines of one scenario.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Checks {
    /// In the order of the scenario.
    pub lines: Vec<Line>,
    /// Why the scenario was skipped, if it was.
    pub not_run: Option<String>,
}

/// How a scenario ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Every check passed.
    Holds,
    /// A check failed, or the scenario could not finish.
    Fails,
    /// Skipped for lack of a prerequisite.
    NotRun,
}

impl Checks {
    /// Records a measurement without checking it.
    pub fn fact(&mut self, what: impl Into<String>, found: impl ToString) {
        self.add(what.into(), found.to_string(), None);
    }

    /// Records a check and the observed value.
    pub fn holds(&mut self, what: impl Into<String>, holds: bool, found: impl ToString) {
        self.add(what.into(), found.to_string(), Some(holds));
    }

    /// A count that must be zero.
    pub(crate) fn none(&mut self, what: &str, count: u64) {
        self.holds(what, count == 0, count);
    }

    /// Records a duration.
    pub(crate) fn took(&mut self, what: impl Into<String>, time: std::time::Duration) {
        self.fact(what, format!("{} ms", time.as_millis()));
    }

    /// A number that must lie in a range, both ends included.
    pub fn within(&mut self, what: impl Into<String>, found: u64, least: u64, most: u64) {
        let shown = format!("{found} ({least} to {most})");
        self.add(what.into(), shown, Some((least..=most).contains(&found)));
    }

    /// Marks the scenario as skipped.
    pub fn not_run(&mut self, why: impl Into<String>) {
        self.not_run = Some(why.into());
    }

    /// The outcome, assuming that the scenario ran without error.
    pub fn end(&self) -> End {
        match (self.failures(), &self.not_run) {
            (0, None) => End::Holds,
            (0, Some(_)) => End::NotRun,
            _ => End::Fails,
        }
    }

    /// How many checks failed.
    pub fn failures(&self) -> usize {
        let failed = self.lines.iter().filter(|line| line.holds == Some(false));
        failed.count()
    }

    fn add(&mut self, what: String, found: String, holds: Option<bool>) {
        self.lines.push(Line { what, found, holds });
    }
}

impl std::fmt::Display for Checks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.lines {
            let mark = match line.holds {
                None => "     ",
                Some(true) => "holds",
                Some(false) => "FAILS",
            };
            writeln!(f, "  {mark}  {}: {}", line.what, line.found)?;
        }
        match &self.not_run {
            Some(why) => writeln!(f, "  not run: {why}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checks_that_fail_are_failures() {
        let mut checks = Checks::default();
        checks.fact("seed", 7);
        checks.within("admitted", 100, 100, 101);
        assert_eq!((checks.failures(), checks.end()), (0, End::Holds));
        checks.within("admitted", 102, 100, 101);
        checks.within("admitted", 99, 100, 101);
        checks.holds("alive", false, "ended");
        assert_eq!((checks.failures(), checks.end()), (3, End::Fails));
        let shown = checks.to_string();
        assert!(
            shown.contains("FAILS  admitted: 102 (100 to 101)"),
            "{shown}"
        );
        let mut checks = Checks::default();
        checks.not_run("no other release");
        assert_eq!(checks.end(), End::NotRun);
        assert_eq!(checks.to_string(), "  not run: no other release\n");
    }
}

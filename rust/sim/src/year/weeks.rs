//! The figures of each week, and their growth since the first.

use std::fmt;

use gabion_oracle::Finding;

use super::tenants::RULE_NAMES;
use super::WEEK;
use crate::clock::WORLD_UNIX_NS;

/// The target: how many times its value in the first week a figure may have in the last.
pub const GROWTH_MAX: f64 = 1.2;
/// Errors within the default error budget count as this much, since the first week can have none.
const ERROR_FLOOR_PERCENT: f64 = 1.0;

#[derive(Clone, Copy, Default)]
pub(super) struct Mean {
    sum: u64,
    count: u64,
}

impl Mean {
    pub(super) fn add(&mut self, value: u64) {
        self.sum += value;
        self.count += 1;
    }

    fn get(self) -> f64 {
        self.sum as f64 / self.count.max(1) as f64
    }
}

/// The answers of one rule.
#[derive(Clone, Copy, Default)]
pub(super) struct Answers {
    requests: u64,
    admitted: u64,
    ideal: u64,
    /// The sum of the errors in Remaining, each as a share of the limit.
    remaining_error: f64,
}

impl Answers {
    pub(super) fn add(&mut self, admitted: bool, ideal: bool, remaining_error: f64) {
        self.requests += 1;
        self.admitted += u64::from(admitted);
        self.ideal += u64::from(ideal);
        self.remaining_error += remaining_error;
    }
}

/// What has been measured in the current week.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) memory_bytes: Mean,
    pub(super) cells: Mean,
    pub(super) origins: Mean,
    pub(super) tombstones: Mean,
    pub(super) catch_up_ns: Mean,
    pub(super) catch_up_bytes: Mean,
    pub(super) refusals: u64,
    pub(super) rules: [Answers; RULE_NAMES.len()],
}

impl Tally {
    pub(super) fn week(&self, number: u64) -> Week {
        let percent = |part: f64, whole: u64| 100.0 * part / whole.max(1) as f64;
        Week {
            number,
            memory_kib: self.memory_bytes.get() / 1_024.0,
            cells: self.cells.get(),
            origins: self.origins.get(),
            tombstones: self.tombstones.get(),
            catch_up_ms: self.catch_up_ns.get() / 1e6,
            catch_up_kib: self.catch_up_bytes.get() / 1_024.0,
            admitted_percent: self
                .rules
                .map(|rule| percent(rule.admitted as f64 - rule.ideal as f64, rule.ideal)),
            remaining_percent: self
                .rules
                .map(|rule| percent(rule.remaining_error, rule.requests)),
            refusals: self.refusals,
        }
    }
}

/// One week. Sizes are means over the members that left, and catch-up over those that joined.
#[derive(Clone, Debug, PartialEq)]
pub struct Week {
    /// From 1.
    pub number: u64,
    /// A member's cell store, forwarding buffers and tombstones.
    pub memory_kib: f64,
    /// Cells that a member holds.
    pub cells: f64,
    /// Origins that a member knows.
    pub origins: f64,
    /// Tombstones that a member holds.
    pub tombstones: f64,
    /// Time from a member's start until it is ready.
    pub catch_up_ms: f64,
    /// What it receives in that time.
    pub catch_up_kib: f64,
    /// By rule: how much more the cluster admitted than a single limiter; negative if less.
    pub admitted_percent: [f64; RULE_NAMES.len()],
    /// By rule: the mean distance of Remaining from the truth, against the limit.
    pub remaining_percent: [f64; RULE_NAMES.len()],
    /// Counts and tombstones that members refused for lack of capacity.
    pub refusals: u64,
}

impl Week {
    /// The column titles of a displayed week.
    pub const HEADING: &str =
        "week  memory KiB    cells origins tombstones  catch-up ms      KiB  \
        admitted % (month year bucket hour)  Remaining %  refusals";
}

/// The largest of the rules' errors, in either direction.
fn worst(errors: &[f64]) -> f64 {
    errors.iter().fold(0.0, |most, error| error.abs().max(most))
}

impl fmt::Display for Week {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:4} {:11.1} {:8.0} {:7.0} {:10.0} {:12.1} {:8.1} ",
            self.number,
            self.memory_kib,
            self.cells,
            self.origins,
            self.tombstones,
            self.catch_up_ms,
            self.catch_up_kib
        )?;
        for percent in self.admitted_percent {
            write!(f, " {percent:+8.2}")?;
        }
        let remaining = worst(&self.remaining_percent);
        write!(f, " {remaining:12.3} {:9}", self.refusals)
    }
}

/// How one figure developed.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// What was measured.
    pub name: &'static str,
    /// The unit of the three values.
    pub unit: &'static str,
    /// In the first week.
    pub first: f64,
    /// In the last week.
    pub last: f64,
    /// In the week in which it was highest.
    pub worst: f64,
    /// The last week against the first, if [`GROWTH_MAX`] applies to this figure.
    pub ratio: Option<f64>,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Every week, in order.
    pub weeks: Vec<Week>,
    /// Wrong answers, oldest first.
    pub findings: Vec<Finding>,
    /// Members that left or crashed.
    pub past_members: u64,
}

impl Outcome {
    /// Each figure in the first, the last and the worst week.
    pub fn growth(&self) -> Vec<Growth> {
        // Figures with a floor have a target, and count as at least that floor in their ratio.
        let of = |name, unit, floor: Option<f64>, figure: fn(&Week) -> f64| {
            let values: Vec<f64> = self.weeks.iter().map(figure).collect();
            let [first, last] = [values.first(), values.last()].map(|v| *v.unwrap_or(&f64::NAN));
            Growth {
                name,
                unit,
                first,
                last,
                worst: worst(&values),
                ratio: floor.map(|floor| last.max(floor) / first.max(floor)),
            }
        };
        let (size, error) = (Some(0.0), Some(ERROR_FLOOR_PERCENT));
        vec![
            of("memory", "KiB", size, |w| w.memory_kib),
            of("cells", "cells", None, |w| w.cells),
            of("origins", "origins", None, |w| w.origins),
            of("tombstones", "tombstones", None, |w| w.tombstones),
            of("catch-up time", "ms", size, |w| w.catch_up_ms),
            of("catch-up bytes", "KiB", size, |w| w.catch_up_kib),
            of("error in admissions", "%", error, |w| {
                worst(&w.admitted_percent)
            }),
            of("error in Remaining", "%", error, |w| {
                worst(&w.remaining_percent)
            }),
        ]
    }

    /// Counts and tombstones that members refused for lack of capacity.
    pub fn refusals(&self) -> u64 {
        self.weeks.iter().map(|week| week.refusals).sum()
    }

    /// The targets that were missed, in words.
    pub fn misses(&self) -> Vec<String> {
        let grown = self.growth().into_iter().filter_map(|growth| {
            let ratio = growth.ratio.filter(|ratio| *ratio > GROWTH_MAX)?;
            Some(format!("{} grew {ratio:.2} x", growth.name))
        });
        let refused = self.weeks.iter().find(|week| week.refusals > 0);
        let refused = refused.map(|week| {
            let (count, number) = (self.refusals(), week.number);
            format!("{count} counts or tombstones refused, from week {number}")
        });
        let wrong = gabion_oracle::Kind::ALL.into_iter().filter_map(|kind| {
            let mut found = self.findings.iter().filter(|found| found.kind == kind);
            let first = found.next()?;
            let day = (first.at_ns - WORLD_UNIX_NS) as f64 * 7.0 / WEEK as f64;
            let (count, name) = (1 + found.count(), kind.name());
            Some(format!(
                "{count} x {name}, first after {day:.2} days ({})",
                first.detail
            ))
        });
        grown.chain(refused).chain(wrong).collect()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} past members", self.past_members)?;
        writeln!(f, "{:31} first week  last week worst week", "")?;
        for g in self.growth() {
            write!(f, "{:20} {:10}", g.name, g.unit)?;
            write!(f, " {:10.2} {:10.2} {:10.2}", g.first, g.last, g.worst)?;
            match g.ratio {
                Some(ratio) => writeln!(f, " {ratio:7.2} x")?,
                None => writeln!(f)?,
            }
        }
        self.misses()
            .iter()
            .try_for_each(|miss| writeln!(f, "MISSED: {miss}"))
    }
}

//! The figures of each week, and their growth since the first.

use std::fmt;

use gabion_oracle::{Finding, Kind};

use super::DAY;
use super::tenants::RULE_NAMES;
use crate::clock::WORLD_UNIX_NS;

/// The target: how many times its value in the first week a figure may have in the last.
pub const GROWTH_MAX: f64 = 1.2;
/// Errors within the default error budget count as this much, since the first week can have none.
const ERROR_FLOOR_PERCENT: f64 = 1.0;
/// The first week in which the token bucket has used all its slots: 16 of 6.2 days. Its history
/// grows until then. spec: bkt-2
pub const FULL_WEEK: usize = 16;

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
    pub(super) counts: [Mean; 3],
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
            counts: self.counts.map(Mean::get),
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
    /// Counts held before a deployment: of windows, of bucket slots, and bucket checkpoints.
    pub counts: [f64; 3],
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
    pub const HEADING: &str = "     store  counts held:                       catch-up:     \
        admitted against one limiter, %: Remaining\n\
        week   KiB windows   slots checkp. origins tombs.    ms    KiB   \
        month    year  bucket    hour   error % refusals";
}

/// The largest of the rules' errors, in either direction.
fn worst(errors: &[f64]) -> f64 {
    errors.iter().fold(0.0, |most, error| error.abs().max(most))
}

impl fmt::Display for Week {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:4} {:5.0}", self.number, self.memory_kib)?;
        for counts in self.counts {
            write!(f, " {counts:7.0}")?;
        }
        write!(f, " {:7.0} {:6.0}", self.origins, self.tombstones)?;
        write!(f, " {:5.0} {:6.1}", self.catch_up_ms, self.catch_up_kib)?;
        for percent in self.admitted_percent {
            write!(f, " {percent:+7.2}")?;
        }
        let remaining = worst(&self.remaining_percent);
        write!(f, " {remaining:9.3} {:8}", self.refusals)
    }
}

/// What a figure is held to.
#[derive(Clone, Copy)]
enum Target {
    /// Nothing. It explains another figure.
    None,
    /// The first week. Lower values count as this one.
    Flat(f64),
    /// [`FULL_WEEK`] too, since it includes the history of token buckets.
    Plateau,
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
    /// The last week against the first, unless the figure only explains another.
    pub ratio: Option<f64>,
    /// For a figure that includes bucket history: the worst week after [`FULL_WEEK`] against that
    /// week, if the run went past it.
    pub plateau_ratio: Option<f64>,
    fills: bool,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Every week, in order.
    pub weeks: Vec<Week>,
    /// Wrong answers, oldest first.
    pub findings: Vec<Finding>,
    /// Members that serve between deployments.
    pub members: usize,
    /// Members that left or crashed.
    pub past_members: u64,
    /// The size of each member's table.
    pub table_kib: f64,
}

impl Outcome {
    /// Each figure in the first, the last and the worst week.
    pub fn growth(&self) -> Vec<Growth> {
        use Target::{Flat, Plateau};
        let of = |name, unit, target, figure: &dyn Fn(&Week) -> f64| {
            let values: Vec<f64> = self.weeks.iter().map(figure).collect();
            let [first, last] = [values.first(), values.last()].map(|v| *v.unwrap_or(&f64::NAN));
            let fills = matches!(target, Plateau);
            Growth {
                name,
                unit,
                first,
                last,
                worst: worst(&values),
                ratio: match target {
                    Target::None => None,
                    Flat(floor) => Some(last.max(floor) / first.max(floor)),
                    Plateau => Some(last / first),
                },
                plateau_ratio: (fills && values.len() > FULL_WEEK)
                    .then(|| worst(&values[FULL_WEEK..]) / values[FULL_WEEK - 1]),
                fills,
            }
        };
        // A deployment may leave an origin or a tombstone for each of its old and new members.
        let entries = Flat(2.0 * self.members as f64);
        let error = Flat(ERROR_FLOOR_PERCENT);
        vec![
            of("store and table", "KiB", Plateau, &|w| {
                w.memory_kib + self.table_kib
            }),
            of("store", "KiB", Plateau, &|w| w.memory_kib),
            of("counts of windows", "counts", Target::None, &|w| {
                w.counts[0]
            }),
            of("counts of slots", "counts", Target::None, &|w| w.counts[1]),
            of("checkpoints", "counts", Target::None, &|w| w.counts[2]),
            of("origins", "origins", entries, &|w| w.origins),
            of("tombstones", "tombstones", entries, &|w| w.tombstones),
            of("catch-up time", "ms", Flat(0.0), &|w| w.catch_up_ms),
            of("catch-up bytes", "KiB", Plateau, &|w| w.catch_up_kib),
            of("error in admissions", "%", error, &|w| {
                worst(&w.admitted_percent)
            }),
            of("error in Remaining", "%", error, &|w| {
                worst(&w.remaining_percent)
            }),
        ]
    }

    /// Counts and tombstones that members refused for lack of capacity.
    pub fn refusals(&self) -> u64 {
        self.weeks.iter().map(|week| week.refusals).sum()
    }

    /// What went wrong, in words. Figures that include bucket history are held to their plateau.
    pub fn faults(&self) -> Vec<String> {
        let grown = self.growth().into_iter().filter_map(|growth| {
            let (ratio, week) = match growth.fills {
                true => (growth.plateau_ratio?, FULL_WEEK),
                false => (growth.ratio?, 1),
            };
            let name = growth.name;
            (ratio > GROWTH_MAX).then(|| format!("{name} grew {ratio:.2} x after week {week}"))
        });
        let refused = self.weeks.iter().find(|week| week.refusals > 0);
        let refused = refused.map(|week| {
            let (count, number) = (self.refusals(), week.number);
            format!("{count} counts or tombstones refused, from week {number}")
        });
        let wrong = Kind::ALL.into_iter().filter_map(|kind| {
            let mut found = self.findings.iter().filter(|found| found.kind == kind);
            let first = found.next()?;
            let day = (first.at_ns - WORLD_UNIX_NS) as f64 / DAY as f64;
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
        let titles = "first week  last week worst week last/first    plateau";
        writeln!(f, "{:31} {titles}", "")?;
        for g in self.growth() {
            write!(f, "{:20} {:10}", g.name, g.unit)?;
            write!(f, " {:10.2} {:10.2} {:10.2}", g.first, g.last, g.worst)?;
            for ratio in g.ratio.into_iter().chain(g.plateau_ratio) {
                write!(f, " {ratio:8.2} x")?;
            }
            writeln!(f)?;
        }
        self.faults()
            .iter()
            .try_for_each(|fault| writeln!(f, "FAILS: {fault}"))
    }
}

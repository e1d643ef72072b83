//! Figures and how they are shown.

use std::io::Write;
use std::path::Path;

use serde::Serialize;

/// One measured figure.
#[derive(Clone, Debug, Serialize)]
pub struct Figure {
    /// What was measured, and under which conditions.
    pub name: String,
    /// The value; `None` when it could not be measured.
    pub value: Option<f64>,
    /// Unit of the value.
    pub unit: &'static str,
    /// The target, such as `<= 250`; `None` for an informational figure.
    pub bar: Option<String>,
    /// Whether the target holds; `None` without a target.
    pub holds: Option<bool>,
}

/// A performance target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bar {
    /// At most this.
    AtMost(f64),
    /// At least this.
    AtLeast(f64),
    /// Exactly this.
    Exactly(f64),
}

impl Figure {
    /// A figure with or without a target.
    pub(crate) fn new(
        name: impl Into<String>,
        value: f64,
        unit: &'static str,
        target: Option<Bar>,
    ) -> Figure {
        match target {
            Some(target) => Figure::barred(name, value, unit, target),
            None => Figure::stated(name, value, unit),
        }
    }

    /// An informational figure, without a target.
    pub fn stated(name: impl Into<String>, value: f64, unit: &'static str) -> Figure {
        Figure {
            name: name.into(),
            value: Some(value),
            unit,
            bar: None,
            holds: None,
        }
    }

    /// A figure checked against a target.
    pub fn barred(name: impl Into<String>, value: f64, unit: &'static str, bar: Bar) -> Figure {
        let (text, holds) = match bar {
            Bar::AtMost(max) => (format!("<= {}", plain(max)), value <= max),
            Bar::AtLeast(min) => (format!(">= {}", plain(min)), value >= min),
            #[allow(clippy::float_cmp)] // counts
            Bar::Exactly(want) => (format!("= {}", plain(want)), value == want),
        };
        let (bar, holds) = (Some(text), Some(holds));
        Figure {
            name: name.into(),
            value: Some(value),
            unit,
            bar,
            holds,
        }
    }

    /// A figure that could not be measured: its target does not hold.
    pub fn missing(name: impl Into<String>, why: &impl std::fmt::Display) -> Figure {
        let bar = Some(format!("not measured: {why}"));
        Figure {
            name: name.into(),
            value: None,
            unit: "",
            bar,
            holds: Some(false),
        }
    }
}

fn plain(value: f64) -> String {
    if value.abs() >= 1e6 {
        format!("{value:.3e}")
    } else {
        format!("{}", (value * 1e4).round() / 1e4)
    }
}

fn shown(value: f64) -> String {
    match value.abs() {
        v if v >= 1e9 => format!("{value:.3e}"),
        v if v >= 100.0 || v.fract() == 0.0 => format!("{value:.0}"),
        v if v >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}

/// All figures of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    figures: Vec<Figure>,
}

impl Report {
    /// Adds a figure and prints it at once, so that a long run shows its progress.
    pub fn add(&mut self, figure: Figure) {
        let value = figure.value.map_or_else(|| "-".to_owned(), shown);
        let verdict = match figure.holds {
            Some(true) => "holds",
            Some(false) => "FAILS",
            None => "",
        };
        let bar = figure.bar.as_deref().unwrap_or("");
        println!(
            "{:<66} {value:>10} {:<14} {bar:<12} {verdict}",
            figure.name, figure.unit
        );
        let _ = std::io::stdout().flush();
        self.figures.push(figure);
    }

    /// Adds the figures of one measurement, or its error as a missing figure.
    pub fn take(&mut self, name: &str, figures: Result<Vec<Figure>, crate::BenchError>) {
        match figures {
            Ok(figures) => figures.into_iter().for_each(|figure| self.add(figure)),
            Err(why) => self.add(Figure::missing(name, &why)),
        }
    }

    /// How many targets do not hold.
    pub fn failures(&self) -> usize {
        self.figures
            .iter()
            .filter(|figure| figure.holds == Some(false))
            .count()
    }

    /// Fails if no benchmark ran, or one could not finish.
    pub fn check_complete(&self) -> Result<(), crate::BenchError> {
        let why = match self.figures.iter().find(|figure| figure.value.is_none()) {
            Some(figure) => format!("{} did not finish", figure.name),
            None if self.figures.is_empty() => "no benchmark is selected; see --help".to_owned(),
            None => return Ok(()),
        };
        Err(crate::BenchError::Void(why))
    }

    /// Writes all figures as a JSON list.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_json(&self, path: &Path) -> std::io::Result<()> {
        let text = serde_json::to_string_pretty(&self.figures).map_err(std::io::Error::other)?;
        std::fs::write(path, text + "\n")
    }
}

/// The value below which `share` (0 to 1) of the samples lie; `None` for no samples. Sorts them.
pub fn percentile<T: Ord + Copy>(samples: &mut [T], share: f64) -> Option<T> {
    samples.sort_unstable();
    let last = samples.len().checked_sub(1)?;
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // within 0..=last
    let at = (share.clamp(0.0, 1.0) * last as f64).round() as usize;
    samples.get(at).copied()
}

/// The median; NaN, which misses every target, if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_holds_at_its_edge_and_fails_beyond_it() {
        let holds = |value, bar| Figure::barred("x", value, "", bar).holds;
        assert_eq!(holds(250.0, Bar::AtMost(250.0)), Some(true));
        assert_eq!(holds(250.1, Bar::AtMost(250.0)), Some(false));
        assert_eq!(holds(0.85, Bar::AtLeast(0.85)), Some(true));
        assert_eq!(holds(0.84, Bar::AtLeast(0.85)), Some(false));
        assert_eq!(holds(1000.0, Bar::Exactly(1000.0)), Some(true));
        assert_eq!(holds(1001.0, Bar::Exactly(1000.0)), Some(false));
        assert_eq!(holds(f64::NAN, Bar::AtMost(1.0)), Some(false));
    }

    #[test]
    fn what_was_not_measured_is_a_failure_and_shows_why() {
        let mut report = Report::default();
        assert!(report.check_complete().is_err());
        report.add(Figure::stated("size", 3.0, "bytes"));
        assert!(report.check_complete().is_ok());
        report.take("speed", Err(crate::BenchError::Void("no room".to_owned())));
        assert!(report.check_complete().is_err());
        assert_eq!(report.failures(), 1);
        assert!(
            report.figures[1]
                .bar
                .as_deref()
                .unwrap()
                .contains("no room")
        );
        assert_eq!(report.figures[1].value, None);
    }

    #[test]
    fn percentiles_are_of_the_samples() {
        let mut samples: Vec<u32> = (0..=100).rev().collect();
        assert_eq!(percentile(&mut samples, 0.99), Some(99));
        assert_eq!(percentile(&mut samples, 0.0), Some(0));
        assert_eq!(percentile(&mut samples, 1.0), Some(100));
        assert_eq!(percentile::<u32>(&mut [], 0.5), None);
    }
}

//! Holds the modules to what they add to a request today, in instructions and cache misses.

use crate::BenchError;
use crate::nginx::{self, NginxOptions};
use crate::policies::{self, Subject};
use crate::report::{Bar, Figure, Report};
use crate::served::envoy;

/// How far a count may rise above its record.
const TOLERANCE: f64 = 1.05;
/// A figure is the difference from a proxy without the module. The misses of that proxy alone vary
/// by this much between runs, which is more than the tolerance of a small figure.
const MISSES_NOISE: f64 = 35.0;

/// A figure's name, its instructions and its misses. A change that lowers a count updates its
/// record, and `docs/performance.md`. The gossip thread shares the simulated caches, and is busy
/// while keys return, so those figures have no record of misses.
type Record = (&'static str, f64, Option<f64>);

const OF_ENVOY: [Record; 3] = [
    ("added by the module", 11_700.0, Some(1_120.0)),
    ("added by the module, with headers", 16_970.0, Some(1_340.0)),
    ("added by the module, keys returned", 11_780.0, None),
];

const OF_NGINX: [Record; 5] = [
    ("added by the site, no headers", 5_480.0, Some(660.0)),
    ("added by the site", 6_860.0, Some(760.0)),
    (
        "added by the site, no headers, keys returned",
        5_480.0,
        None,
    ),
    // The state file needs a thread, and in a process with threads glibc's `malloc`, `recv` and
    // `writev` take about 145 more instructions for each request. The site pays that for its list.
    ("added by gabion_limit_req", 1_490.0, Some(235.0)),
    // A key's first hit in an interval takes 156 more instructions, and the clock decides how many
    // counted requests are such hits. The record is for a run in which most of them are.
    ("added by gabion_limit_req, keys returned", 1_620.0, None),
];

/// The seeds of the drawn policies that have a record.
const SEEDS: [u64; 3] = [1, 3, 4];

/// A policy's name, and its instructions in nginx and in Envoy.
const OF_POLICIES: [(&str, [f64; 2]); 12] = [
    ("one-rule", [2_320.0, 4_330.0]),
    ("three-rules", [5_920.0, 8_840.0]),
    ("ban", [6_590.0, 9_340.0]),
    ("new-window", [6_530.0, 11_050.0]),
    ("new-key", [4_850.0, 8_590.0]),
    ("concurrency", [3_950.0, 8_920.0]),
    ("paths", [3_670.0, 6_880.0]),
    ("denial", [11_550.0, 21_230.0]),
    ("queue", [2_860.0, 6_660.0]),
    ("drawn-1", [35_150.0, 40_570.0]),
    ("drawn-3", [18_870.0, 26_580.0]),
    ("drawn-4", [16_290.0, 24_740.0]),
];

/// The policies share one process and have few requests each. So the clock decides how many meet a
/// new window, which this factor allows for.
const POLICY_TOLERANCE: f64 = 1.15;
/// The heap's layout and the timers also move a count by this much, in nginx and in Envoy.
const POLICY_NOISE: [f64; 2] = [200.0, 1_500.0];

/// Counts both modules under callgrind. `options.only` can name `site` or `policies`.
pub async fn run(options: &NginxOptions, report: &mut Report) {
    let wanted = |group: &str| group.contains(options.only.as_deref().unwrap_or_default());
    if wanted("site") {
        let figures = nginx::site_instructions(options).await;
        report.take("nginx", figures.and_then(|all| held_to(&OF_NGINX, all)));
        let figures = envoy::instructions().await;
        report.take("Envoy", figures.and_then(|all| held_to(&OF_ENVOY, all)));
    }
    if wanted("policies") {
        for (column, subject) in [Subject::Nginx(options), Subject::Envoy]
            .into_iter()
            .enumerate()
        {
            let bar = |case: &str| {
                let (_, records) = OF_POLICIES.iter().find(|(name, _)| *name == case)?;
                let most = records[column] * POLICY_TOLERANCE + POLICY_NOISE[column];
                Some(Bar::AtMost(most.round()))
            };
            report.take("policies", policies::recorded(subject, &SEEDS, bar).await);
        }
    }
}

/// Gives the recorded figures their bars, and takes any other bar away.
fn held_to(records: &[Record], figures: Vec<Figure>) -> Result<Vec<Figure>, BenchError> {
    let mut figures = Vec::from_iter(figures.into_iter().map(|figure| Figure {
        bar: None,
        holds: None,
        ..figure
    }));
    for &(name, instructions, misses) in records {
        let of_misses = crate::callgrind::name_of_misses(name);
        let misses = misses.map(|misses| (&*of_misses, misses * TOLERANCE + MISSES_NOISE));
        for (name, most) in std::iter::once((name, instructions * TOLERANCE)).chain(misses) {
            let found = figures.iter_mut().find(|figure| figure.name == name);
            let Some((Some(value), figure)) = found.map(|figure| (figure.value, figure)) else {
                return Err(BenchError::Void(format!("there is no figure \"{name}\"")));
            };
            let bar = Bar::AtMost(most.round());
            *figure = Figure::barred(name, value, figure.unit, bar);
        }
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(instructions: f64, misses: f64) -> Vec<Option<bool>> {
        let figures = vec![
            Figure::stated("a", instructions, "instructions"),
            Figure::stated("a, in the L1 caches", misses, "misses"),
            Figure::barred("b", 9.0, "instructions", Bar::AtMost(1.0)),
        ];
        let figures = held_to(&[("a", 1_000.0, Some(100.0))], figures).unwrap();
        figures.iter().map(|figure| figure.holds).collect()
    }

    #[test]
    fn a_count_may_rise_by_a_twentieth_and_misses_also_by_their_noise() {
        assert_eq!(holds(1_050.0, 140.0), [Some(true), Some(true), None]);
        assert_eq!(holds(1_051.0, 90.0), [Some(false), Some(true), None]);
        assert_eq!(holds(900.0, 141.0), [Some(true), Some(false), None]);
    }

    #[test]
    fn a_record_without_its_figure_is_an_error() {
        assert!(held_to(&[("a", 1.0, None)], Vec::new()).is_err());
    }
}

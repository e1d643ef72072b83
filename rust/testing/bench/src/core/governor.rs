//! `Limiter::check_key` beside governor's, timed by the crate in `tools/runners/versus-governor`.
//!
//! That crate is built with Cargo's default release profile, and times the two in turns. The
//! table's lookup and charge, mostly cache misses, take half to three quarters of a check, so the
//! result follows the host's memory latency. The rest is chiefly the keyed 128-bit hash that all
//! members must agree on.

use std::path::Path;
use std::process::Command;

use gabion_testkit::Scratch;

use crate::report::{Bar, Figure};
use crate::system::output;
use crate::{BenchError, site};

/// The most time that a check may take, as a multiple of governor's.
fn ratio_max(threads: &str) -> f64 {
    if threads == "1" { 1.5 } else { 1.0 }
}

/// Runs `program`, and reports each of its cases.
///
/// # Errors
/// The program fails, or prints something else.
pub fn measure(program: &Path) -> Result<Vec<Figure>, BenchError> {
    let text = output(&mut Command::new(program))?;
    let case = |line: &str| {
        let [threads, algorithm, ours, theirs] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (ours, theirs): (f64, f64) = (ours.parse().ok()?, theirs.parse().ok()?);
        let name = format!("check_key, {algorithm}, {threads} thread(s)");
        let ratio = format!("{name}, against governor");
        Some([
            Figure::stated(name, ours, "ns"),
            Figure::barred(ratio, ours / theirs, "x", Bar::AtMost(ratio_max(threads))),
        ])
    };
    let cases: Option<Vec<_>> = text.lines().map(case).collect();
    let cases = cases.ok_or_else(|| BenchError::Void(format!("unexpected output: {text}")))?;
    let mut figures = Vec::from_iter(cases.into_iter().flatten());
    figures.extend(layer(program)?);
    Ok(figures)
}

/// What the tower layer adds to a request under an ordinary site's policy.
fn layer(program: &Path) -> Result<Vec<Figure>, BenchError> {
    let files = Scratch::new();
    let policy = files.file("policy.yaml", &site::policy(&files));
    let text = output(Command::new(program).arg(policy))?;
    let mut figures = Vec::new();
    for line in text.lines() {
        let Some((name, Ok(ns))) = line.split_once(": ").map(|(name, ns)| (name, ns.parse()))
        else {
            return Err(BenchError::Void(format!("unexpected output: {text}")));
        };
        figures.push(Figure::stated(
            format!("added by the layer: {name}"),
            ns,
            "ns",
        ));
    }
    Ok(figures)
}

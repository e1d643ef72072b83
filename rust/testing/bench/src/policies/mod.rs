//! The instructions that a rule's options, new clients and whole policies add to a request.

mod cases;
mod hosts;

use std::path::{Path, PathBuf};
use std::process::Command;

use gabion_testkit::Scratch;

use crate::BenchError;
use crate::callgrind::{self, Work};
use crate::report::{Bar, Figure};
use crate::system::output;
use cases::{Case, REQUESTS, Traffic};
pub use hosts::Subject;

/// Counts the fixed cases, and the policies of these seeds. `bar` must know each by its name.
pub(crate) async fn recorded(
    subject: Subject<'_>,
    seeds: &[u64],
    bar: impl Fn(&str) -> Option<Bar>,
) -> Result<Vec<Figure>, BenchError> {
    let mut cases = cases::fixed();
    cases.extend(seeds.iter().copied().map(cases::drawn));
    let added = count(subject, &cases, None).await?;
    let barred = |(case, added): (&Case, f64)| {
        let unknown = || BenchError::Void(format!("{} has no record", case.name));
        let bar = bar(&case.name).ok_or_else(unknown)?;
        Ok(Figure::barred(
            name_of(subject.name(), case),
            added,
            "instructions",
            bar,
        ))
    };
    cases.iter().zip(added).map(barred).collect()
}

/// Counts the policy of each seed, and each of its rules alone. `profiles` is a folder that keeps
/// callgrind's profiles.
///
/// # Errors
/// The subject does not run, or gives a wrong verdict.
pub async fn drawn(
    subject: Subject<'_>,
    seeds: &[u64],
    profiles: Option<&Path>,
) -> Result<Vec<Figure>, BenchError> {
    let cases = with_parts(seeds);
    let added = count(subject, &cases, profiles).await?;
    let (policies, _) = cases.split_at(seeds.len());
    Ok(compare(subject.name(), policies, &added, "instructions"))
}

/// As [`drawn`], in the library. `program` is the crate in `tools/runners/versus-governor`.
///
/// # Errors
/// The program fails, or prints something else.
pub fn drawn_in_library(program: &Path, seeds: &[u64]) -> Result<Vec<Figure>, BenchError> {
    let cases = with_parts(seeds);
    let files = Scratch::new();
    let policy = files.file("policy.yaml", &cases::policy(&cases, &files));
    let domains = cases.iter().map(|case| &case.name);
    let text = output(Command::new(program).arg(policy).args(domains))?;
    let times: Vec<f64> = text.lines().filter_map(|ns| ns.parse().ok()).collect();
    if times.len() != cases.len() {
        return Err(BenchError::Void(format!("unexpected output: {text}")));
    }
    Ok(compare("library", &cases[..seeds.len()], &times, "ns"))
}

/// The policy of each seed, and then each of their rules alone.
fn with_parts(seeds: &[u64]) -> Vec<Case> {
    let policies = Vec::from_iter(seeds.iter().copied().map(cases::drawn));
    let parts = Vec::from_iter(policies.iter().flat_map(Case::parts));
    [policies, parts].concat()
}

/// Sets each policy against the sum of its rules. `costs` are in the order of [`with_parts`].
fn compare(subject: &str, policies: &[Case], costs: &[f64], unit: &'static str) -> Vec<Figure> {
    let (of_policies, of_rules) = costs.split_at(policies.len());
    let mut of_rules = of_rules.iter();
    let mut figures = Vec::new();
    for (policy, &whole) in policies.iter().zip(of_policies) {
        figures.push(Figure::stated(name_of(subject, policy), whole, unit));
        let mut sum = 0.0;
        for (rule, &alone) in policy.rules.iter().zip(&mut of_rules) {
            figures.push(Figure::stated(format!("  {rule}"), alone, unit));
            sum += alone;
        }
        let name = "  the policy against the sum of its rules";
        figures.push(Figure::barred(name, whole / sum, "times", Bar::AtMost(1.1)));
    }
    figures
}

fn name_of(subject: &str, case: &Case) -> String {
    format!("{subject}: {}", case.name)
}

/// The instructions that each case adds to a request. All run in one process, each after two turns
/// that warm it up.
async fn count(
    subject: Subject<'_>,
    cases: &[Case],
    profiles: Option<&Path>,
) -> Result<Vec<f64>, BenchError> {
    let files = Scratch::new();
    let profile = profiles.unwrap_or(&files.0).join(subject.name());
    let all = [&cases::baselines()[..], cases].concat();
    let host = subject.start(&all, &files, &profile).await?;
    let mut connections = host.connect()?;
    callgrind::instrument(host.pid(), "on")?;
    let mut counts = Vec::new();
    for (dump, case) in (1..).zip(&all) {
        for turn in 0..2 {
            host.send(&mut connections, case, turn)?;
        }
        let denied = callgrind::dump_after(host.pid(), || host.send(&mut connections, case, 2))?;
        // gabiond has no call that it refuses without a rule.
        let is_denied = case.traffic == Traffic::Denied
            && (case.name != "refused" || !matches!(subject, Subject::Gabiond(_)));
        if denied != REQUESTS * u64::from(is_denied) {
            return Err(BenchError::Void(format!("{}: {denied} denials", case.name)));
        }
        let part = PathBuf::from(format!("{}.{dump}", profile.display()));
        counts.push(Work::of_worker(&part, REQUESTS)?.instructions);
    }
    let base = |case: &Case| counts[usize::from(case.traffic == Traffic::Denied)];
    let counted = cases.iter().zip(&counts[2..]);
    Ok(Vec::from_iter(
        counted.map(|(case, count)| count - base(case)),
    ))
}

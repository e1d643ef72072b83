//! gabiond's CPU time per decision and its latency, compared across builds and rule sets.

use std::fmt::Write as _;
use std::path::Path;

use gabion_testkit::RunDir;

use super::side::{compare, Comparison, Side};
use super::{load, single, ServedOptions};
use crate::limits::{MANY_RULES, MANY_RULES_COST_MAX, RATIO_ROUNDS};
use crate::report::{Bar, Figure};
use crate::BenchError;

/// A rule that admits all.
fn rule(name: &str, key: &str) -> String {
    format!(
        "- {{name: {name}, domain: bench, rate: 4000000000r/m, window: 60s, \
         descriptors: [{{key: {key}}}]}}\n"
    )
}

/// One rule that the request matches.
pub(super) fn one_rule() -> String {
    format!("response_headers: off\nlimits:\n{}", rule("bench", "key"))
}

/// Ten rules that it matches, and headers in every answer: all on one descriptor, or one on each.
fn matched_rules(descriptors: usize) -> String {
    let mut text = String::from("response_headers: always\nlimits:\n");
    for (i, key) in load::DESCRIPTOR_KEYS.iter().enumerate() {
        let key = if descriptors == 1 { "key" } else { key };
        // Another rate each: rules that are equal in all but their name would be one.
        let rate = (4_000_000_000 - i).to_string();
        text.push_str(&rule(&format!("bench{i}"), key).replace("4000000000", &rate));
    }
    text
}

/// The one rule among [`MANY_RULES`] of its domain.
fn many_rules() -> String {
    let mut text = one_rule();
    for i in 1..MANY_RULES {
        let _ = write!(text, "{}", rule(&format!("other{i}"), &format!("key{i}")));
    }
    text
}

/// Compares the build under test, running `config`, with `baseline` running one rule.
async fn against(
    options: &ServedOptions,
    baseline: &Path,
    name: &str,
    config: &str,
    descriptors: usize,
) -> Result<Comparison, BenchError> {
    let dir = RunDir::new("gabion-bench")?;
    let subject = single(&options.gabiond, &dir, "subject", config).await?;
    let baseline = single(baseline, &dir, "baseline", &one_rule()).await?;
    let sides = [
        Side::of(&subject).with_descriptors(descriptors),
        Side::of(&baseline),
    ];
    let mut result = compare([name, "baseline, 1 rule"], sides, RATIO_ROUNDS).await?;
    for (what, ratio) in [("CPU", result.cost), ("p99", result.p99)] {
        let name = format!("{name}: {what} against the baseline");
        result.figures.push(Figure::stated(name, ratio, "x"));
    }
    Ok(result)
}

/// One rule, against another build of gabiond.
pub async fn builds(options: &ServedOptions, baseline: &Path) -> Result<Vec<Figure>, BenchError> {
    let result = against(options, baseline, "1 rule", &one_rule(), 1).await?;
    Ok(result.figures)
}

/// One rule against itself. The ratios show the machine's noise.
pub async fn one(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    builds(options, &options.gabiond).await
}

/// Ten matching rules with headers, on ten descriptors and on one, against one rule.
pub async fn matched(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let mut all = Vec::new();
    for (name, n) in [("10 descriptors", 10), ("10 rules, 1 descriptor", 1)] {
        let result = against(options, &options.gabiond, name, &matched_rules(n), n).await?;
        all.extend(result.figures);
    }
    Ok(all)
}

/// One rule of many against one rule alone.
pub async fn many(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let name = format!("{MANY_RULES} rules");
    let mut result = against(options, &options.gabiond, &name, &many_rules(), 1).await?;
    let name = format!("{name}: cost of a request against 1 rule, median of pairs");
    result.require(&name, result.cost, Bar::AtMost(MANY_RULES_COST_MAX));
    Ok(result.figures)
}

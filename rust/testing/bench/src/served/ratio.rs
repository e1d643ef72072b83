//! gabiond's CPU time per decision and its latency, compared across builds and rule sets.

use std::fmt::Write as _;
use std::path::Path;

use gabion_server::protocol::{RateLimitRequest, descriptor, request};
use gabion_testkit::{RunDir, Scratch};

use super::side::{KEY, Side, Targets, compare};
use super::{ServedOptions, load, single};
use crate::limits::{
    BASELINE_CPU_RATIO_MAX, MANY_RULES, MANY_RULES_COST_MAX, RATIO_ROUNDS, RESIDENT_MB_MAX,
};
use crate::report::{Bar, Figure};
use crate::system::Core;
use crate::{BenchError, site};

/// A rule that admits all.
fn rule(name: &str, key: &str) -> String {
    format!(
        "- {{name: {name}, domain: bench, rate: 4000000000r/d, descriptors: [{{key: {key}}}]}}\n"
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
        // Rules that differ only in name would be merged, so each gets its own rate.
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

fn one_hit() -> RateLimitRequest {
    load::hits(KEY, 1)
}

/// Compares the build under test, running `config`, with `baseline` running one rule.
async fn against(
    options: &ServedOptions,
    baseline: &Path,
    name: &str,
    config: &str,
    call: RateLimitRequest,
    targets: Targets,
) -> Result<Vec<Figure>, BenchError> {
    let dir = RunDir::new("gabion-bench")?;
    let pinned = |program| Core::Server.command(program);
    let baseline = single(pinned(baseline)?, &dir, "baseline", &one_rule()).await?;
    let subject = single(pinned(&options.gabiond)?, &dir, "subject", config).await?;
    let sides = [Side::of(&subject, call), Side::of(&baseline, one_hit())];
    compare([name, "baseline"], sides, RATIO_ROUNDS, targets).await
}

/// One rule, against another build of gabiond. The targets assume that it is release 0.1.0.
pub async fn builds(options: &ServedOptions, baseline: &Path) -> Result<Vec<Figure>, BenchError> {
    let targets = Targets {
        cpu_ratio: Some(Bar::AtMost(BASELINE_CPU_RATIO_MAX)),
        p99_ratio: Some(Bar::AtMost(1.0)),
        resident_mb: Some(Bar::AtMost(RESIDENT_MB_MAX)),
    };
    against(
        options,
        baseline,
        "gabiond",
        &one_rule(),
        one_hit(),
        targets,
    )
    .await
}

/// One rule against itself. The ratios show the machine's noise.
pub async fn one(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let targets = Targets::default();
    against(
        options,
        &options.gabiond,
        "1 rule",
        &one_rule(),
        one_hit(),
        targets,
    )
    .await
}

/// An ordinary site's policy against one rule.
pub(super) async fn site(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let files = Scratch::new();
    let config = format!("response_headers: off\n{}", site::policy(&files));
    let attributes = [
        ("key", KEY),
        ("path", site::PATH),
        ("peer", "127.0.0.1"),
        ("forwarded", "198.51.100.17"),
    ];
    let call = request("bench", vec![descriptor(&attributes)]);
    against(
        options,
        &options.gabiond,
        "the site",
        &config,
        call,
        Targets::default(),
    )
    .await
}

/// Ten matching rules with headers, on ten descriptors and on one, against one rule.
pub async fn matched(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let mut all = Vec::new();
    for (name, n) in [("10 descriptors", 10), ("10 rules, 1 descriptor", 1)] {
        let (rules, targets) = (matched_rules(n), Targets::default());
        all.extend(
            against(
                options,
                &options.gabiond,
                name,
                &rules,
                load::hits(KEY, n),
                targets,
            )
            .await?,
        );
    }
    Ok(all)
}

/// One rule of many against one rule alone.
pub async fn many(options: &ServedOptions) -> Result<Vec<Figure>, BenchError> {
    let name = format!("{MANY_RULES} rules");
    let targets = Targets {
        cpu_ratio: Some(Bar::AtMost(MANY_RULES_COST_MAX)),
        ..Targets::default()
    };
    against(
        options,
        &options.gabiond,
        &name,
        &many_rules(),
        one_hit(),
        targets,
    )
    .await
}

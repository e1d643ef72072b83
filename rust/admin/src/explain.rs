//! Describes a previewed request as JSON: what each rule of its domain would do, or why the rule is
//! skipped.

use std::collections::HashMap;

use gabion_pipeline::bans::BanState;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Descriptor, Entry, Finding, Summary, standing_of};
use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::{Counted, Dropped, Matching, Miss, Mode, Rule, RuleIdx, RuleTable};
use serde_json::{Value, json};

use crate::reply::{Answer, AppliedRule, ExplainedDescriptor, ExplainedRule, SkippedRule};

/// The most rules that are listed as not applying to one descriptor.
const MISSES_MAX: usize = 1_000;

/// A request after [`gabion_pipeline::Batch::preview`].
pub(crate) struct Explanation<'a> {
    /// The active rules.
    pub rules: &'a RuleTable,
    /// The request's domain.
    pub domain: &'a [u8],
    /// Why selection skipped a rule, by descriptor and rule.
    pub skipped: &'a HashMap<(usize, RuleIdx), Dropped>,
    /// The result of the preview.
    pub summary: &'a Summary<'a>,
    /// Gives a rule's over-admission bound: how far the cluster may exceed the limit at present.
    pub bound: &'a dyn Fn(usize, &Rule) -> Value,
}

/// Writes entries as `key=value,key=value`.
pub fn text(entries: &[Entry<'_>]) -> String {
    let parts = Vec::from_iter(entries.iter().map(|&(key, value)| [key, value].join(&b'=')));
    String::from_utf8_lossy(&parts.join(&b',')).into_owned()
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Explanation<'_> {
    /// The whole explanation, from each [`Explanation::descriptor`] and the adapter's response.
    pub(crate) fn json<'h>(
        &self,
        descriptors: impl Iterator<Item = Value>,
        denied: bool,
        headers: impl Iterator<Item = Entry<'h>>,
    ) -> Value {
        let answer = Answer {
            code: if denied { "OVER_LIMIT" } else { "OK" }.to_owned(),
            headers: headers
                .map(|(name, value)| vec![lossy(name), lossy(value)])
                .collect(),
        };
        json!({
            "domain": lossy(self.domain),
            "descriptors": descriptors.collect::<Value>(),
            "answer": answer,
        })
    }

    /// Each rule of the domain against the descriptor at position `at`. `otherwise` is the reason
    /// given for a rule that matches and was not selected.
    pub(crate) fn descriptor(&self, at: usize, entries: &[Entry<'_>], otherwise: &str) -> Value {
        let mut rules = Vec::new();
        let mut missed = 0_usize;
        let misses = self.rules.explain(self.domain, entries);
        for ((rule, miss), index) in self.rules.rules().iter().zip(misses).zip(0..) {
            if rule.domain.as_bytes() != self.domain {
                continue;
            }
            let mut findings = self.summary.findings();
            // A finding is the pipeline's result for one rule and descriptor. Only a rule that
            // applies has one.
            let own = findings
                .find(|finding| finding.check.descriptor == at && finding.check.rule == index);
            if let Some(finding) = own {
                let applied = self.applies(rule, Descriptor(entries), finding);
                rules.push(ExplainedRule::Applied(Box::new(applied)));
                continue;
            }
            missed += 1;
            if missed > MISSES_MAX {
                continue;
            }
            // Either selection dropped the rule, as for a condition, or the rule never matched.
            let why = match self.skipped.get(&(at, index)) {
                Some(why) => Some(self.why_skipped(rule, index, *why, Descriptor(entries))),
                None => why_unmatched(rule, miss, entries),
            };
            rules.push(ExplainedRule::Skipped(SkippedRule {
                rule: rule.name.clone(),
                why: why.unwrap_or_else(|| otherwise.to_owned()),
                unknown: None,
            }));
        }
        let explained = ExplainedDescriptor {
            descriptor: text(entries),
            rules,
            rules_omitted: missed.saturating_sub(MISSES_MAX) as u64,
        };
        json!(explained)
    }

    /// Words the reason for which selection skipped a rule. A rule with `match: request` reads the
    /// request's attributes, including derived ones; other rules read the descriptor's entries.
    fn why_skipped(
        &self,
        rule: &Rule,
        index: RuleIdx,
        why: Dropped,
        descriptor: Descriptor<'_>,
    ) -> String {
        let table = self.rules;
        if rule.matching == Matching::Request {
            descriptor.with_attributes(table, |values| table.why_dropped(index, why, values))
        } else {
            table.why_dropped(index, why, &descriptor.entries())
        }
    }

    /// Describes a rule that applies, from the pipeline's `finding` for that rule.
    pub(crate) fn applies(
        &self,
        rule: &Rule,
        descriptor: Descriptor<'_>,
        finding: Finding<'_>,
    ) -> AppliedRule {
        let check = finding.check;
        let charge = finding.charge;
        let reading = &charge.verdict.reading;
        let over = finding.said() != Said::Allowed;
        // Pacing gives each member a share of the limit, which can run out before the limit does.
        let on_share = finding.shown().is_on_share() && check.mode.counts();
        let overdraft = check.overdraft.is_some() && check.mode.counts();
        // The counter does not decide for a key that is banned or exempted by hand, is unlimited,
        // or has a limit of 0. That reason then replaces the verdict below.
        let standing = standing_of(check).map(|why| match (over, check.mode) {
            (false, _) => format!("allows: {why}"),
            (true, Mode::DryRun) => format!("would deny: {why}, in a dry run"),
            (true, _) => format!("denies: {why}"),
        });
        // The first arm that matches wins, so special reasons come before the plain verdicts.
        let verdict = match (check.mode, over) {
            (Mode::Unlimited, _) => "allows: unlimited",
            (Mode::DryRun, _) if check.ban == BanState::Banned => {
                "would deny: banned, in a dry run"
            }
            _ if check.ban == BanState::Banned => "denies: banned",
            // `mode: quota` is a dry run, but an adapter may deny a request whose quotas are all
            // used up.
            (Mode::DryRun, true) if rule.quota && self.summary.denied_by_quotas => {
                "denies: every quota is used up"
            }
            (Mode::DryRun, true) if on_share => "would deny on this member's share: dry run",
            (Mode::DryRun, true) => "would deny: dry run",
            (_, true) if on_share => "denies on this member's share; the limit has room",
            // A request without a cost only asks whether any budget is left.
            (_, true) if overdraft && check.hits == 0 => "denies: the budget is spent",
            (_, true) if overdraft && charge.hits > 0 => "denies, and records the hits: overdraft",
            (_, true) if check.reserves() => "denies: the estimate does not fit",
            (_, true) if check.holds() => "denies: every slot is in use",
            (_, true) => "denies",
            (_, false) if check.reserves() => "allows, and reserves the hits until it is settled",
            (_, false) if check.holds() => "allows, and holds a slot until it ends",
            (_, false) if check.counted == Counted::Late => "charged: the response is known",
            (_, false) if check.counted == Counted::Read => {
                "allows; charged when the response is known"
            }
            (_, false) => "allows",
        };
        AppliedRule {
            rule: rule.name.clone(),
            r#as: rule.describe(),
            key: gabion_observe::key_id::id(check.key),
            counts_by: descriptor.with_key(self.rules, check.rule, text),
            hits: check.hits,
            limit: finding.limit(),
            used: reading.used,
            remaining: finding.shown().remaining_of(finding.limit()),
            reset_seconds: reading.reset_ns.div_ceil(1_000_000_000),
            verdict: standing.unwrap_or_else(|| verdict.to_owned()),
            tier_by: Some(rule.tiers.as_ref().map(|tiers| lossy(tiers.by()))),
            on_share: Some(on_share),
            overdraft: Some(overdraft),
            over_admission: Some((self.bound)(usize::from(check.rule), rule)),
            exact: None,
        }
    }
}

/// Why a rule does not match a descriptor; `None` if it does.
fn why_unmatched(rule: &Rule, miss: Option<Miss>, entries: &[Entry<'_>]) -> Option<String> {
    if entries.len() > MAX_DESCRIPTOR_ENTRIES {
        Some("the descriptor has too many entries to match".to_owned())
    } else if rule.mode == Mode::Disabled {
        Some(Miss::Disabled.to_string())
    // `miss` is about a descriptor's entries, by which such a rule does not match.
    } else if rule.matching == Matching::Request {
        None
    } else {
        miss.map(|miss| miss.to_string())
    }
}

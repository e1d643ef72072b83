//! Describes a previewed request as JSON: what each rule would do, and why.

use std::collections::HashMap;

use gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES;
use gabion_rule::{Counted, Dropped, Matching, Miss, Mode, Rule, RuleIdx, RuleTable};
use serde_json::{json, Value};

use crate::internal::masking::masked_description;
use crate::pipeline::bans::BanState;
use crate::pipeline::internal::standing_of;
use crate::pipeline::{Descriptor, Entry, Finding, Summary};
use crate::stats::Said;

/// The most rules that are listed as not applying to one descriptor.
pub const MISSES_MAX: usize = 1_000;

/// A request after [`crate::pipeline::Batch::preview`].
pub struct Explanation<'a> {
    /// The active rules.
    pub rules: &'a RuleTable,
    /// The request's domain.
    pub domain: &'a [u8],
    /// Why selection skipped a rule, by descriptor and rule.
    pub skipped: &'a HashMap<(usize, RuleIdx), Dropped>,
    /// The result of the preview.
    pub summary: &'a Summary<'a>,
    /// A rule's over-admission bound.
    pub bound: &'a dyn Fn(usize, &Rule) -> Value,
}

/// `key=value,key=value`.
pub fn text(entries: &[Entry<'_>]) -> String {
    let parts = Vec::from_iter(entries.iter().map(|&(key, value)| [key, value].join(&b'=')));
    String::from_utf8_lossy(&parts.join(&b',')).into_owned()
}

impl Explanation<'_> {
    /// The whole explanation, from each [`Explanation::descriptor`] and the adapter's response.
    pub fn json<'h>(
        &self,
        descriptors: impl Iterator<Item = Value>,
        denied: bool,
        headers: impl Iterator<Item = Entry<'h>>,
    ) -> Value {
        let headers =
            headers.map(|(name, value)| json!([name, value].map(String::from_utf8_lossy)));
        json!({
            "domain": String::from_utf8_lossy(self.domain),
            "descriptors": descriptors.collect::<Value>(),
            "answer": {
                "code": if denied { "OVER_LIMIT" } else { "OK" },
                "headers": headers.collect::<Value>(),
            },
        })
    }

    /// Each rule of the domain against the descriptor at position `at`. `otherwise` is the reason
    /// given for a rule that matches and was not selected.
    pub fn descriptor(&self, at: usize, entries: &[Entry<'_>], otherwise: &str) -> Value {
        let (table, descriptor) = (self.rules, Descriptor(entries));
        let (mut rules, mut missed) = (Vec::new(), 0);
        let all = table
            .rules()
            .iter()
            .zip(table.explain(self.domain, entries))
            .zip(0..);
        for ((rule, miss), index) in
            all.filter(|((rule, _), _)| rule.domain.as_bytes() == self.domain)
        {
            let is_own = |f: &Finding<'_>| f.check.descriptor == at && f.check.rule == index;
            if let Some(finding) = self.summary.findings().find(is_own) {
                rules.push(self.applies(rule, descriptor, finding));
                continue;
            }
            missed += 1;
            let picks = rule.matching == Matching::Request;
            let why = match (self.skipped.get(&(at, index)), miss) {
                _ if missed > MISSES_MAX => continue,
                (Some(why), _) if picks => descriptor
                    .with_attributes(table, |values| table.why_dropped(index, *why, values)),
                (Some(why), _) => table.why_dropped(index, *why, &descriptor.entries()),
                _ if entries.len() > MAX_DESCRIPTOR_ENTRIES => {
                    "the descriptor has too many entries to match".to_owned()
                }
                _ if rule.mode == Mode::Disabled => Miss::Disabled.to_string(),
                (None, Some(miss)) if !picks => miss.to_string(),
                _ => otherwise.to_owned(),
            };
            rules.push(json!({"rule": rule.name, "applies": false, "why": why}));
        }
        let omitted = missed.saturating_sub(MISSES_MAX);
        json!({"descriptor": text(entries), "rules": rules, "rules_omitted": omitted})
    }

    pub(crate) fn applies(
        &self,
        rule: &Rule,
        descriptor: Descriptor<'_>,
        finding: Finding<'_>,
    ) -> Value {
        let (check, charge) = (finding.check, finding.charge);
        let reading = &charge.verdict.reading;
        let over = finding.said() != Said::Allowed;
        let on_share = finding.shown().is_on_share() && check.mode.counts();
        let overdraft = check.overdraft.is_some() && check.mode.counts();
        let standing = standing_of(check).map(|why| match (over, check.mode) {
            (false, _) => format!("allows: {why}"),
            (true, Mode::DryRun) => format!("would deny: {why}, in a dry run"),
            (true, _) => format!("denies: {why}"),
        });
        let verdict = match (check.mode, over) {
            (Mode::Unlimited, _) => "allows: unlimited",
            (Mode::DryRun, _) if check.ban == BanState::Banned => {
                "would deny: banned, in a dry run"
            }
            _ if check.ban == BanState::Banned => "denies: banned",
            (Mode::DryRun, true) if rule.quota && self.summary.denied_by_quotas => {
                "denies: every quota is used up"
            }
            (Mode::DryRun, true) if on_share => "would deny on this member's share: dry run",
            (Mode::DryRun, true) => "would deny: dry run",
            (_, true) if on_share => "denies on this member's share; the limit has room",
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
        let tier = rule.tiers.as_ref();
        let tier = tier.map(|tiers| String::from_utf8_lossy(tiers.by()));
        let counts = descriptor.with_key(self.rules, check.rule, text);
        json!({
            "rule": rule.name,
            "applies": true,
            "as": masked_description(&self.rules.extensions(check.rule).describe(rule)),
            "key": crate::admin::known::id(check.key),
            "counts_by": counts,
            "tier_by": tier,
            "hits": check.hits,
            "limit": finding.limit(),
            "used": reading.used,
            "remaining": finding.shown().remaining_of(finding.limit()),
            "reset_seconds": reading.reset_ns.div_ceil(1_000_000_000),
            "on_share": on_share,
            "overdraft": overdraft,
            "verdict": standing.as_deref().unwrap_or(verdict),
            "over_admission": (self.bound)(usize::from(check.rule), rule),
        })
    }
}

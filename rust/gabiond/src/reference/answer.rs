//! Turns a native response into the reference service's, and counts it in that service's terms.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gabion::admit::Plan;
use gabion::pipeline::{Check, Finding, Summary};
use gabion::rule::reference::Entry;
use gabion::rule::{Mode, OverrideUnit, Rule, RuleIdx, RuleTable};
use gabion::stats::Said;
use prost_types::Struct;
use smallvec::SmallVec;

use super::stats::{Series, Stats};
use super::Process;
use crate::metadata;
use crate::policy::Policy;
use crate::protocol::{
    Code, DescriptorStatus, RateLimitDescriptor, RateLimitRequest, RateLimitResponse,
};

/// What one rule or limit override found for one descriptor.
#[derive(Clone, Copy)]
struct Outcome {
    descriptor: usize,
    rule: RuleIdx,
    hits: u64,
    /// The counter's value after this descriptor, had they all been charged one by one.
    used: u64,
    limit: u32,
    over: bool,
}

impl Outcome {
    fn of(finding: Finding<'_>, summary: &Summary<'_>) -> Self {
        let (own, reading) = (finding.check, finding.charge.verdict.reading);
        let (mut so_far, mut later) = (0u64, 0u64);
        for Finding { check, .. } in summary.findings() {
            if (check.rule, check.key) == (own.rule, own.key) {
                let sum = if check.descriptor > own.descriptor {
                    &mut later
                } else {
                    &mut so_far
                };
                *sum = sum.saturating_add(check.hits);
            }
        }
        let used = match !summary.denied || own.overdraft.is_some() {
            true => reading.used.saturating_sub(later).max(so_far),
            false => reading.used.saturating_add(so_far),
        };
        Self {
            descriptor: own.descriptor,
            rule: own.rule,
            hits: own.hits,
            used,
            limit: reading.limit,
            over: finding.said() != Said::Allowed
                && (later == 0 || used > u64::from(reading.limit)),
        }
    }
}

/// What responses need of a configuration with reference rules.
#[derive(Debug)]
pub(crate) struct Reference {
    /// By rule, followed by the units of limit overrides; `None` for a native rule.
    limits: Vec<Option<Limit>>,
    /// The configured domains, unless there are native rules, which leave the set open.
    domains: Option<BTreeSet<Box<[u8]>>>,
    global_shadow: bool,
    global_quota: bool,
    any_quota: bool,
}

#[derive(Debug)]
struct Limit {
    entry: Entry,
    /// `None` if the descriptor is unlimited or has no limit.
    plan: Option<Plan>,
    name: Bytes,
    metadata: Option<Struct>,
    series: OnceLock<Arc<Series>>,
}

impl Limit {
    fn new(entry: Entry, plan: Option<Plan>) -> Self {
        Self {
            entry,
            plan,
            name: Bytes::new(),
            metadata: None,
            series: OnceLock::new(),
        }
    }

    fn is_quota(&self) -> bool {
        self.entry.quota || self.entry.global_quota
    }

    fn is_exceeded(&self, outcome: &Outcome) -> bool {
        (outcome.over || self.entry.zero) && !self.entry.shadow
    }
}

impl Reference {
    /// `None` if neither the rules nor the environment are the reference service's.
    pub(crate) fn new(rules: &RuleTable) -> Option<Self> {
        let limit = |(rule, index): (&Rule, RuleIdx)| {
            let extensions = rules.extensions(index);
            let entry = extensions.reference?;
            let is_limited = rule.mode != Mode::Unlimited || entry.zero;
            Some(Limit {
                name: if entry.named {
                    rule.limiter.clone().into()
                } else {
                    Bytes::new()
                },
                metadata: extensions.metadata.as_deref().and_then(metadata::from_json),
                ..Limit::new(entry, is_limited.then(|| Plan::new(&rule.algorithm)))
            })
        };
        let mut limits: Vec<_> = rules
            .rules()
            .iter()
            .zip(0..=RuleIdx::MAX)
            .map(limit)
            .collect();
        let first = limits.iter().flatten().next().map(|limit| limit.entry);
        let first = first.or(Process::get().map(|_| Entry::default()))?;
        let mut global = Entry::default();
        (global.global_shadow, global.global_quota) = (first.global_shadow, first.global_quota);
        limits.extend(
            OverrideUnit::ALL
                .map(|unit| Some(Limit::new(global, Some(crate::overrides::plan(unit, 1))))),
        );
        let domains = rules
            .rules()
            .iter()
            .map(|rule| rule.domain.as_bytes().into());
        Some(Self {
            domains: limits
                .iter()
                .all(Option::is_some)
                .then(|| domains.collect()),
            global_shadow: global.global_shadow,
            global_quota: global.global_quota,
            any_quota: limits.iter().flatten().any(Limit::is_quota),
            limits,
        })
    }

    /// The service limits nothing in an unknown domain, not even by override.
    pub(crate) fn knows(&self, domain: &[u8]) -> bool {
        self.domains.as_ref().is_none_or(|all| all.contains(domain))
    }

    fn limit(&self, outcome: &Outcome) -> Option<&Limit> {
        self.limits.get(usize::from(outcome.rule))?.as_ref()
    }

    /// Applies `SHADOW_MODE` and `QUOTA_MODE` to limit overrides, which come after `rules` rules.
    pub(crate) fn relax_overrides(&self, rules: usize, checks: &mut [Check]) {
        if self.global_shadow || self.global_quota {
            let overrides = checks
                .iter_mut()
                .filter(|check| usize::from(check.rule) >= rules);
            overrides.for_each(|check| check.mode = Mode::DryRun);
        }
    }

    /// Denies a request whose quotas are all used up. The pipeline counts quotas as dry runs.
    pub(crate) fn enforce_quotas(&self, request: &RateLimitRequest, summary: &mut Summary<'_>) {
        if self.quotas_deny(request, summary) {
            (summary.denied, summary.enforced) = (true, summary.would_deny.take());
        }
    }

    /// Whether quotas deny a request that every limit admits.
    pub(crate) fn quotas_deny(&self, request: &RateLimitRequest, summary: &Summary<'_>) -> bool {
        let may_deny = !summary.denied && !self.global_shadow;
        may_deny && self.quotas_exhausted(summary, request.descriptors.len())
    }

    /// Whether a request has quotas and all of them are used up.
    fn quotas_exhausted(&self, summary: &Summary<'_>, descriptors: usize) -> bool {
        if !self.any_quota {
            return false;
        }
        // With QUOTA_MODE, a descriptor that matches nothing is a quota with room.
        let mut quotas = if self.global_quota { descriptors } else { 0 };
        let mut exceeded = 0;
        for finding in summary.findings() {
            let outcome = &Outcome::of(finding, summary);
            match self
                .limit(outcome)
                .filter(|limit| limit.is_quota() && !limit.entry.no_limit)
            {
                Some(Limit { plan: None, .. }) => quotas -= usize::from(self.global_quota),
                Some(limit) => {
                    quotas += usize::from(!self.global_quota);
                    exceeded += usize::from(limit.is_exceeded(outcome));
                }
                None => {}
            }
        }
        quotas > 0 && exceeded == quotas
    }

    /// The response to a decided request, which this also counts in the statistics.
    #[inline(never)]
    pub(crate) fn respond(
        &self,
        policy: &Policy,
        request: &RateLimitRequest,
        summary: &mut Summary<'_>,
        now_ns: u64,
    ) -> RateLimitResponse {
        let mut outcomes = SmallVec::<[Outcome; 16]>::new();
        outcomes.extend(
            summary
                .findings()
                .map(|finding| Outcome::of(finding, summary)),
        );
        self.enforce_quotas(request, summary);
        let mut response = policy.respond(request, summary);
        let process = Process::get();
        let stats = process.and_then(|process| process.stats.as_ref());
        let (mut denying, mut passed) = (None, Struct::default());
        for group in outcomes.chunk_by(|a, b| a.descriptor == b.descriptor) {
            let Some((outcome, limit)) = group.iter().find_map(|o| Some((o, self.limit(o)?)))
            else {
                continue;
            };
            let status = &mut response.statuses[outcome.descriptor];
            // A status that a native rule has a part in is left alone.
            if group.len() == 1 {
                limit.correct(status, policy, outcome, now_ns);
            }
            if limit.plan.is_none() {
                continue;
            }
            if let Some(stats) = stats {
                let series = limit.series(stats, policy, request, outcome);
                let most = if limit.entry.zero { 0 } else { outcome.limit };
                stats.count(
                    &series,
                    outcome.hits,
                    outcome.used,
                    most,
                    limit.entry.shadow,
                );
            }
            match (&limit.metadata, &response.dynamic_metadata) {
                _ if limit.is_exceeded(outcome) && limit.is_quota() => {}
                _ if limit.is_exceeded(outcome) => denying = Some(outcome.descriptor),
                (Some(own), Some(_)) => metadata::merge(&mut passed, own),
                _ => {}
            }
        }
        if let Some(fields) = &mut response.dynamic_metadata {
            metadata::finish_reference(fields, passed, process.is_some_and(|p| p.exact));
        }
        if let Some(process) = process {
            super::headers::add(process, denying, &mut response);
        }
        let Some(stats) = stats else { return response };
        let descriptors = request.descriptors.len();
        if self.global_shadow && (denying.is_some() || self.quotas_exhausted(summary, descriptors))
        {
            stats.global_shadow_mode.add(1);
        }
        if outcomes.is_empty() && !self.knows(&request.domain) {
            let series = stats
                .dynamic(&request.domain)
                .unwrap_or_else(|| stats.series(b"other"));
            series.domain_not_found.add(descriptors as u64);
        }
        response
    }
}

impl Limit {
    fn correct(
        &self,
        status: &mut DescriptorStatus,
        policy: &Policy,
        outcome: &Outcome,
        now_ns: u64,
    ) {
        let Some(plan) = &self.plan else {
            status.limit_remaining = if self.entry.no_limit { 0 } else { u32::MAX };
            return;
        };
        status.set_code(if self.is_exceeded(outcome) {
            Code::OverLimit
        } else {
            Code::Ok
        });
        let shown = &policy.shown[usize::from(outcome.rule)];
        let limit = status
            .current_limit
            .get_or_insert_with(|| shown.limit(outcome.limit));
        if Process::get().is_some()
            || self.entry.shadow
            || self.entry.global_shadow
            || self.is_quota()
        {
            let used = u32::try_from(outcome.used).unwrap_or(u32::MAX);
            status.limit_remaining = outcome.limit.saturating_sub(used);
        }
        if Process::get().is_some() {
            limit.name = self.name.clone();
        }
        if self.entry.zero {
            (limit.requests_per_unit, status.limit_remaining) = (0, 0);
        }
        if matches!(plan, Plan::Window(window) if window.closed == 0) {
            let seconds = plan.epoch_rest_ns(now_ns).div_ceil(1_000_000_000);
            status.duration_until_reset.get_or_insert_default().seconds =
                i64::try_from(seconds).unwrap_or(i64::MAX);
        }
    }

    fn series(
        &self,
        stats: &Stats,
        policy: &Policy,
        request: &RateLimitRequest,
        outcome: &Outcome,
    ) -> Arc<Series> {
        let (rule, descriptor) = (
            policy.rules.rule(outcome.rule),
            &request.descriptors[outcome.descriptor],
        );
        let is_static = |rule: &Rule| {
            let mut levels = rule.descriptors.iter().zip(&descriptor.entries);
            !self.entry.detailed && self.entry.measured == 0 && levels.all(|(a, b)| a.key == b.key)
        };
        let name = || stat_name(rule, self.entry, &request.domain, descriptor);
        let dynamic = (!rule.is_some_and(is_static)).then(|| stats.dynamic(&name()));
        dynamic.flatten().unwrap_or_else(|| {
            let name = || {
                rule.map_or(b"other.override".to_vec(), |rule| {
                    full_key(rule, self.entry)
                })
            };
            Arc::clone(self.series.get_or_init(|| stats.series(&name())))
        })
    }
}

/// The domain and the composite keys of a rule, joined with dots.
fn full_key(rule: &Rule, entry: Entry) -> Vec<u8> {
    let mut path = Vec::from_iter(entry.path(rule));
    path.iter_mut().for_each(|level| replace_dots(level));
    let parts = std::iter::once(rule.domain.clone().into_bytes()).chain(path);
    parts.collect::<Vec<_>>().join(&b'.')
}

/// Keeps the dots in a key or value from adding levels to a statistic's name, if so configured.
fn replace_dots(level: &mut [u8]) {
    if Process::get().is_some_and(|process| process.replaces_dots) {
        level
            .iter_mut()
            .filter(|byte| **byte == b'.')
            .for_each(|dot| *dot = b'_');
    }
}

/// The name of a statistic that depends on the request. A limit override has no rule.
fn stat_name(
    rule: Option<&Rule>,
    entry: Entry,
    domain: &[u8],
    descriptor: &RateLimitDescriptor,
) -> SmallVec<[u8; 512]> {
    let mut name = SmallVec::from_slice(domain);
    let any_shared = rule.is_some_and(|rule| rule.descriptors.iter().any(|level| level.shared));
    for (at, own) in descriptor.entries.iter().enumerate() {
        let start = name.len() + 1;
        let mut push = |parts: &[&[u8]]| parts.iter().for_each(|part| name.extend_from_slice(part));
        let has_value = || entry.detailed || entry.measured >> at & 1 == 1;
        let level = rule.and_then(|rule| rule.descriptors.get(at));
        push(&[b".", &own.key]);
        match level.filter(|level| level.shared || !has_value()) {
            Some(level) if level.key == own.key => push(&entry.composite(level, at)[1..]),
            Some(level) if level.key.contains(&b'*') => {
                push(&[b"_"]);
                push(&entry.composite(level, at));
            }
            _ if own.value.is_empty() && (any_shared || !entry.detailed) => {}
            _ => push(&[b"_", &own.value]),
        }
        replace_dots(&mut name[start..]);
    }
    name
}

/// The text of `/rlconfig`: one line for each limit.
pub(super) fn dump(policy: &Policy) -> String {
    let limits = policy
        .reference
        .iter()
        .flat_map(|reference| &reference.limits);
    let mut text = String::new();
    for ((rule, shown), limit) in policy.rules.rules().iter().zip(&policy.shown).zip(limits) {
        let Some(Limit { entry, plan, .. }) = limit.as_ref().filter(|l| !l.entry.no_limit) else {
            continue;
        };
        let shown = plan.map(|_| shown.limit(0)).unwrap_or_default();
        let _ = writeln!(
            text,
            "{}: unit={} requests_per_unit={}, shadow_mode: {}, quota_mode: {}",
            String::from_utf8_lossy(&full_key(rule, *entry)),
            shown.unit().as_str_name(),
            if entry.zero {
                0
            } else {
                shown.requests_per_unit
            },
            entry.shadow,
            entry.quota,
        );
    }
    text
}

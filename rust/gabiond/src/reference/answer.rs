//! Turns a native response into the reference service's, and counts it in that service's terms.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gabion::admit::Plan;
use gabion::internal::masking::masked_value;
use gabion::pipeline::{InOrder, ReferenceMode, ReferenceRule, Summary};
use gabion::rule::reference::Entry;
use gabion::rule::{OverrideUnit, Rule, RuleIdx, RuleTable};
use gabion::sampling::text::Formatter;
use prost_types::Struct;
use smallvec::SmallVec;

use super::stats::{Series, Stats};
use super::Process;
use crate::metadata;
use crate::protocol::{
    Code, DescriptorStatus, RateLimitDescriptor, RateLimitRequest, RateLimitResponse,
};
use crate::shown::Shown;

/// The parts of the active policy that this module reads.
#[derive(Clone, Copy)]
pub(crate) struct Active<'p> {
    pub(crate) rules: &'p RuleTable,
    pub(crate) shown: &'p [Shown],
    pub(crate) process: Option<&'static Process>,
}

/// What one rule or limit override found for one descriptor.
#[derive(Clone, Copy)]
struct Outcome {
    descriptor: usize,
    rule: RuleIdx,
    hits: u64,
    is_refund: bool,
    limit: u32,
    found: InOrder,
}

/// What responses need of a configuration with reference rules.
#[derive(Debug)]
pub(crate) struct Reference {
    pub(crate) mode: ReferenceMode,
    /// In the order of [`ReferenceMode::rules`].
    limits: Vec<Option<Limit>>,
    /// The configured domains, unless there are native rules, which leave the set open.
    domains: Option<BTreeSet<Box<[u8]>>>,
}

#[derive(Debug)]
struct Limit {
    rule: ReferenceRule,
    /// `None` if the descriptor is unlimited or has no limit.
    plan: Option<Plan>,
    name: Bytes,
    metadata: Option<Struct>,
    series: OnceLock<Arc<Series>>,
}

impl Reference {
    /// `None` if neither the rules nor the environment are the reference service's.
    pub(crate) fn new(table: &RuleTable, process: Option<&Process>) -> Option<Self> {
        let mode = ReferenceMode::new(table, process.is_some())?;
        let calendar_months = process.is_some_and(|process| process.calendar_months);
        let limit = |(own, index): (&Option<ReferenceRule>, RuleIdx)| {
            let (own, rule) = ((*own)?, table.rule(index));
            let unit = || OverrideUnit::ALL[usize::from(index) - table.rules().len()];
            let plan = match rule {
                Some(rule) => Plan::new(&rule.algorithm),
                None => crate::overrides::plan(unit(), 1, calendar_months),
            };
            let name = rule.filter(|_| own.entry.named).map(|r| r.limiter.clone());
            let fields = rule.and_then(|_| table.extensions(index).metadata.as_deref());
            Some(Limit {
                rule: own,
                plan: own.is_limited.then_some(plan),
                name: name.unwrap_or_default().into(),
                metadata: fields.and_then(metadata::from_json),
                series: OnceLock::new(),
            })
        };
        let limits = Vec::from_iter(mode.rules().iter().zip(0..=RuleIdx::MAX).map(limit));
        let domains = table.rules().iter().map(|r| r.domain.as_bytes().into());
        let is_closed = limits.iter().all(Option::is_some);
        Some(Self {
            mode,
            limits,
            domains: is_closed.then(|| domains.collect()),
        })
    }

    /// The service limits nothing in an unknown domain, not even by override.
    pub(crate) fn knows(&self, domain: &[u8]) -> bool {
        self.domains.as_ref().is_none_or(|all| all.contains(domain))
    }

    /// The text of `/rlconfig`: one line for each limit.
    pub(super) fn dump(&self, policy: Active<'_>) -> String {
        let rules = policy.rules.rules().iter().zip(policy.shown);
        let mut text = String::new();
        for ((rule, shown), limit) in rules.zip(&self.limits) {
            let Some(limit) = limit.as_ref().filter(|limit| !limit.rule.entry.no_limit) else {
                continue;
            };
            let (entry, plan) = (&limit.rule.entry, limit.plan);
            let shown = plan.map(|_| shown.limit(0)).unwrap_or_default();
            let _ = writeln!(
                text,
                "{}: unit={} requests_per_unit={}, shadow_mode: {}, quota_mode: {}",
                String::from_utf8_lossy(&full_key(policy, rule, *entry)),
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

    fn limit(&self, outcome: &Outcome) -> Option<&Limit> {
        self.limits.get(usize::from(outcome.rule))?.as_ref()
    }

    /// Gives a response the reference service's statuses, headers and metadata, and counts it in
    /// the statistics. The verdict stays.
    #[inline(never)]
    pub(crate) fn adapt(
        &self,
        policy: Active<'_>,
        (request, summary): (&RateLimitRequest, &Summary<'_>),
        now_ns: u64,
        formatter: &Formatter,
        response: &mut RateLimitResponse,
    ) {
        let mut outcomes = SmallVec::<[Outcome; 16]>::new();
        outcomes.extend(summary.findings().map(|finding| Outcome {
            descriptor: finding.check.descriptor,
            rule: finding.check.rule,
            hits: finding.check.hits,
            is_refund: finding.check.refund,
            limit: finding.charge.verdict.reading.limit,
            found: InOrder::of(finding, summary),
        }));
        let process = policy.process;
        let stats = process.and_then(|process| process.stats.as_ref());
        let (mut denying, mut passed) = (None, Struct::default());
        for group in outcomes.chunk_by(|a, b| a.descriptor == b.descriptor) {
            let Some((outcome, limit)) = group.iter().find_map(|o| Some((o, self.limit(o)?)))
            else {
                continue;
            };
            let status = &mut response.statuses[outcome.descriptor];
            // A status that also involves a native rule is left unchanged.
            if group.len() == 1 {
                limit.correct(status, policy, outcome, now_ns);
            }
            if limit.plan.is_none() {
                continue;
            }
            if let Some(stats) = stats {
                let series = limit.series(stats, policy, request, outcome, formatter);
                let (entry, used) = (limit.rule.entry, outcome.found.used);
                let most = if entry.zero { 0 } else { outcome.limit };
                match outcome.is_refund {
                    true => series.total_negative_hits.add(outcome.hits),
                    false => stats.count(&series, outcome.hits, used, most, entry.shadow),
                }
            }
            let is_exceeded = limit.rule.is_exceeded(outcome.found);
            match (&limit.metadata, &response.dynamic_metadata) {
                _ if is_exceeded && limit.rule.is_quota() => {}
                _ if is_exceeded => denying = Some(outcome.descriptor),
                (Some(own), Some(_)) => metadata::merge(&mut passed, own),
                _ => {}
            }
        }
        if let Some(fields) = &mut response.dynamic_metadata {
            metadata::finish_reference(fields, passed, process.is_some_and(|p| p.exact));
        }
        if let Some(process) = process {
            super::headers::add(process, denying, response);
        }
        let Some(stats) = stats else { return };
        let (mode, descriptors) = (&self.mode, request.descriptors.len());
        if mode.is_shadow() && (denying.is_some() || mode.quotas_exhausted(summary, descriptors)) {
            stats.global_shadow_mode.add(1);
        }
        if outcomes.is_empty() && !self.knows(&request.domain) {
            let series = stats
                .dynamic(&request.domain)
                .unwrap_or_else(|| stats.series(b"other"));
            series.domain_not_found.add(descriptors as u64);
        }
    }
}

impl Limit {
    fn correct(
        &self,
        status: &mut DescriptorStatus,
        policy: Active<'_>,
        outcome: &Outcome,
        now_ns: u64,
    ) {
        let Some(plan) = &self.plan else {
            status.limit_remaining = if self.rule.entry.no_limit {
                0
            } else {
                u32::MAX
            };
            return;
        };
        status.set_code(if self.rule.is_exceeded(outcome.found) {
            Code::OverLimit
        } else {
            Code::Ok
        });
        let shown = &policy.shown[usize::from(outcome.rule)];
        let limit = status
            .current_limit
            .get_or_insert_with(|| shown.limit(outcome.limit));
        if policy.process.is_some()
            || self.rule.entry.shadow
            || self.rule.entry.global_shadow
            || self.rule.is_quota()
        {
            let used = u32::try_from(outcome.found.used).unwrap_or(u32::MAX);
            status.limit_remaining = outcome.limit.saturating_sub(used);
        }
        if policy.process.is_some() {
            limit.name = self.name.clone();
        }
        if self.rule.entry.zero {
            (limit.requests_per_unit, status.limit_remaining) = (0, 0);
        }
        if plan.is_fixed_window() {
            let seconds = plan.epoch_rest_ns(now_ns).div_ceil(1_000_000_000);
            status.duration_until_reset.get_or_insert_default().seconds =
                i64::try_from(seconds).unwrap_or(i64::MAX);
        }
    }

    fn series(
        &self,
        stats: &Stats,
        policy: Active<'_>,
        request: &RateLimitRequest,
        outcome: &Outcome,
        formatter: &Formatter,
    ) -> Arc<Series> {
        let (rule, descriptor) = (
            policy.rules.rule(outcome.rule),
            &request.descriptors[outcome.descriptor],
        );
        let is_static = |rule: &Rule| {
            let mut levels = rule.descriptors.iter().zip(&descriptor.entries);
            !self.rule.entry.detailed
                && self.rule.entry.measured == 0
                && levels.all(|(a, b)| a.key == b.key)
        };
        let name = || {
            stat_name(
                policy,
                rule,
                self.rule.entry,
                &request.domain,
                descriptor,
                formatter,
            )
        };
        let dynamic = (!rule.is_some_and(is_static)).then(|| stats.dynamic(&name()));
        dynamic.flatten().unwrap_or_else(|| {
            let name = || {
                rule.map_or(b"other.override".to_vec(), |rule| {
                    full_key(policy, rule, self.rule.entry)
                })
            };
            Arc::clone(self.series.get_or_init(|| stats.series(&name())))
        })
    }
}

/// The domain and the composite keys of a rule, joined with dots.
fn full_key(policy: Active<'_>, rule: &Rule, entry: Entry) -> Vec<u8> {
    let mut path = Vec::from_iter(entry.path(rule));
    path.iter_mut()
        .for_each(|level| replace_dots(policy, level));
    let parts = std::iter::once(rule.domain.clone().into_bytes()).chain(path);
    parts.collect::<Vec<_>>().join(&b'.')
}

/// Keeps the dots in a key or value from adding levels to a statistic's name, if so configured.
fn replace_dots(policy: Active<'_>, level: &mut [u8]) {
    if policy.process.is_some_and(|p| p.replaces_dots) {
        level
            .iter_mut()
            .filter(|byte| **byte == b'.')
            .for_each(|dot| *dot = b'_');
    }
}

/// The name of a statistic that depends on the request. A limit override has no rule.
fn stat_name(
    policy: Active<'_>,
    rule: Option<&Rule>,
    entry: Entry,
    domain: &[u8],
    descriptor: &RateLimitDescriptor,
    formatter: &Formatter,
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
            _ => match masked_value(formatter, (&own.key, &own.value)) {
                Some(masked) => push(&[b"_", masked.as_bytes()]),
                None => push(&[b"_", &own.value]),
            },
        }
        replace_dots(policy, &mut name[start..]);
    }
    name
}

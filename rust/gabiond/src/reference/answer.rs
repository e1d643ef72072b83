//! Turns a native response into envoyproxy/ratelimit's, and counts it in that service's terms. The
//! verdict stays, but the statuses, the headers and the metadata change.
//!
//! That service's rules form a tree, in which each level matches one entry of a descriptor. Its
//! statistics are named after the path, as `domain.key_value.key`. Most names follow from the
//! configuration, and are looked up once. The number of names that include a request's values is
//! bounded.
//!
//! Without a `Process`, gabiond merely serves the rule files, and changes less of the response.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use gabion_admit::Plan;
use gabion_observe::masking::{masked_value, random_literal};
use gabion_observe::sampling::text::Formatter;
use gabion_pipeline::{Finding, InOrder, ReferenceMode, ReferenceRule, Summary};
use gabion_rule::reference::Entry;
use gabion_rule::{ClusterTime, DescriptorPattern, OverrideUnit, Rule, RuleIdx, RuleTable};
use prost_types::Struct;
use smallvec::SmallVec;

use super::Process;
use super::stats::{Series, Stats};
use crate::metadata;
use crate::overrides::Multiple;
use crate::protocol::{
    Code, DescriptorStatus, RateLimit, RateLimitDescriptor, RateLimitRequest, RateLimitResponse,
};
use crate::shown::Shown;

/// The name of a statistic.
type Name = SmallVec<[u8; 512]>;

/// The parts of the active policy that this module reads.
#[derive(Clone, Copy)]
pub(crate) struct Active<'p> {
    pub(crate) rules: &'p RuleTable,
    /// The precomputed response fields of each rule and unit of limit overrides.
    pub(crate) shown: &'p [Shown],
    /// `None` if gabiond only serves that service's rule files, without its environment variables.
    /// Less of the response is then changed.
    pub(crate) process: Option<&'static Process>,
}

impl Active<'_> {
    /// Whether the month of a limit override is a calendar month.
    pub(crate) fn has_calendar_months(&self) -> bool {
        self.process.is_some_and(|process| process.calendar_months)
    }

    /// The override of several units that a descriptor has, if `rule` is the counter of overrides.
    #[inline]
    pub(crate) fn multiple(
        &self,
        request: &RateLimitRequest,
        descriptor: usize,
        rule: RuleIdx,
    ) -> Option<Multiple> {
        if self.rules.rule(rule).is_some() {
            return None;
        }
        let stated = request.descriptors.get(descriptor)?.limit?;
        Multiple::of(stated, self.has_calendar_months())
    }
}

/// What one rule or limit override found for one descriptor.
#[derive(Clone, Copy)]
struct Outcome {
    descriptor: usize,
    rule: RuleIdx,
    hits: u64,
    is_refund: bool,
    limit: u32,
    /// The counter as the reference service would have seen it. That service charges the
    /// descriptors one by one, while gabiond decides them together.
    found: InOrder,
}

impl Outcome {
    fn of(finding: Finding<'_>, summary: &Summary<'_>) -> Self {
        Self {
            descriptor: finding.check.descriptor,
            rule: finding.check.rule,
            hits: finding.check.hits,
            is_refund: finding.check.refund,
            limit: finding.charge.verdict.reading.limit,
            found: InOrder::of(finding, summary),
        }
    }
}

/// What responses need of a configuration with reference rules.
#[derive(Debug)]
pub(crate) struct Reference {
    /// How the pipeline decides these rules, with the service-wide shadow and quota modes.
    pub(crate) mode: ReferenceMode,
    /// One for each rule and unit of limit overrides; `None` for a native rule.
    limits: Vec<Option<Limit>>,
    /// The configured domains. It is `None` if there are native rules too, and every domain then
    /// counts as known.
    domains: Option<BTreeSet<Box<[u8]>>>,
}

/// What is precomputed for one reference rule, or for one unit of limit overrides.
#[derive(Debug)]
struct Limit {
    rule: ReferenceRule,
    /// `None` if the descriptor is unlimited or has no limit.
    plan: Option<Plan>,
    /// The name that the configuration gives the limit; empty if it has none.
    name: Bytes,
    /// The rule's own `metadata`, which a response carries if the limit is not exceeded.
    metadata: Option<Struct>,
    /// The statistics under the configured name, once they have been used.
    series: OnceLock<Arc<Series>>,
}

impl Reference {
    /// `None` if neither the rules nor the environment are the reference service's.
    pub(crate) fn new(table: &RuleTable, process: Option<&Process>) -> Option<Self> {
        let mode = ReferenceMode::new(table, process.is_some())?;
        let calendar_months = process.is_some_and(|process| process.calendar_months);
        let mut limits = Vec::new();
        for (rule, index) in mode.rules().iter().zip(0..=RuleIdx::MAX) {
            limits.push(rule.map(|rule| Limit::new(rule, table, index, calendar_months)));
        }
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
    pub(super) fn dump(&self, policy: Active<'_>, formatter: &Formatter) -> String {
        let rules = policy.rules.rules().iter().zip(policy.shown);
        let mut text = String::new();
        for ((rule, shown), limit) in rules.zip(&self.limits) {
            let Some(limit) = limit.as_ref().filter(|limit| !limit.rule.entry.no_limit) else {
                continue;
            };
            let entry = &limit.rule.entry;
            // A rule has its own number of requests, so the argument is only a fallback.
            let shown = match limit.plan {
                Some(_) => shown.limit(0),
                None => RateLimit::default(),
            };
            let _ = writeln!(
                text,
                "{}: unit={} requests_per_unit={}, shadow_mode: {}, quota_mode: {}",
                String::from_utf8_lossy(&full_key(policy, rule, *entry, formatter)),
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
    ///
    /// A descriptor without a limit has no statistics or metadata. `global_shadow_mode` counts the
    /// requests that only the service-wide shadow mode has admitted.
    #[inline(never)]
    pub(crate) fn adapt(
        &self,
        policy: Active<'_>,
        request: &RateLimitRequest,
        summary: &Summary<'_>,
        now: ClusterTime,
        formatter: &Formatter,
        response: &mut RateLimitResponse,
    ) {
        let mut outcomes = SmallVec::<[Outcome; 16]>::new();
        outcomes.extend(summary.findings().map(|found| Outcome::of(found, summary)));
        let process = policy.process;
        let stats = process.and_then(|process| process.stats.as_ref());
        // The last descriptor that is over its limit, and the metadata of the limits that are not.
        let mut denying = None;
        let mut passed = Struct::default();
        for group in outcomes.chunk_by(|a, b| a.descriptor == b.descriptor) {
            let Some((outcome, limit)) = group.iter().find_map(|o| Some((o, self.limit(o)?)))
            else {
                continue;
            };
            let status = &mut response.statuses[outcome.descriptor];
            // A status that also involves a native rule is left unchanged.
            if group.len() == 1 {
                let multiple = policy.multiple(request, outcome.descriptor, outcome.rule);
                limit.correct(status, policy, outcome, multiple, now);
            }
            if limit.plan.is_none() {
                continue;
            }
            if let Some(stats) = stats {
                let series = limit.series(stats, policy, request, outcome, formatter);
                limit.count(stats, &series, outcome);
            }
            if limit.rule.is_exceeded(outcome.found) {
                // One exceeded quota does not deny the request.
                if !limit.rule.is_quota() {
                    denying = Some(outcome.descriptor);
                }
            } else if let Some(fields) = &limit.metadata
                && response.dynamic_metadata.is_some()
            {
                metadata::merge(&mut passed, fields);
            }
        }
        if let Some(fields) = &mut response.dynamic_metadata {
            // `exact` means that gabiond was called as `ratelimit`, and must add no fields of its
            // own.
            metadata::finish_reference(fields, passed, process.is_some_and(|p| p.exact));
        }
        if let Some(process) = process {
            super::headers::add(process, denying, response);
        }
        let Some(stats) = stats else { return };
        let mode = &self.mode;
        let descriptors = request.descriptors.len();
        if mode.is_shadow() && (denying.is_some() || mode.quotas_exhausted(summary, descriptors)) {
            stats.global_shadow_mode.add(1);
        }
        // The client chooses the domain, so it is counted under `other` once the names run out.
        if outcomes.is_empty() && !self.knows(&request.domain) {
            let series = stats
                .dynamic(&request.domain)
                .unwrap_or_else(|| stats.series(b"other"));
            series.domain_not_found.add(descriptors as u64);
        }
    }
}

impl Limit {
    /// The limit of the rule at `index`. The units of limit overrides follow the rules.
    fn new(
        source: ReferenceRule,
        table: &RuleTable,
        index: RuleIdx,
        calendar_months: bool,
    ) -> Self {
        let mut name = Bytes::new();
        let mut fields = None;
        let plan = if let Some(rule) = table.rule(index) {
            if source.entry.named {
                name = rule.limiter.clone().into();
            }
            fields = table.rule(index).and_then(|rule| rule.metadata.as_deref());
            Plan::new(&rule.algorithm)
        } else {
            let unit = OverrideUnit::ALL[usize::from(index) - table.rules().len()];
            // Only the window of this plan is used, so its limit is a placeholder.
            crate::overrides::plan(unit, 1, calendar_months)
        };
        Self {
            rule: source,
            plan: source.is_limited.then_some(plan),
            name,
            metadata: fields.and_then(metadata::from_json),
            series: OnceLock::new(),
        }
    }

    /// Rewrites a descriptor's native status as the reference service would report it.
    fn correct(
        &self,
        status: &mut DescriptorStatus,
        policy: Active<'_>,
        outcome: &Outcome,
        multiple: Option<Multiple>,
        now: ClusterTime,
    ) {
        let Some(plan) = &self.plan else {
            // The service reports 0 for a descriptor without a limit, and the maximum for an
            // unlimited one.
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
        // A dry run's native status has no `current_limit`, but the service always reports one.
        let shown = &policy.shown[usize::from(outcome.rule)];
        let limit = status
            .current_limit
            .get_or_insert_with(|| shown.limit(outcome.limit));
        let mut rest_ns = plan.epoch_rest_ns(now);
        if let Some(multiple) = multiple {
            multiple.describe(limit);
            rest_ns = multiple.period.rest_ns(rest_ns);
        }
        if policy.process.is_some()
            || self.rule.entry.shadow
            || self.rule.entry.global_shadow
            || self.rule.is_quota()
        {
            // Report what would remain had the descriptors been charged one by one.
            let used = u32::try_from(outcome.found.used).unwrap_or(u32::MAX);
            status.limit_remaining = outcome.limit.saturating_sub(used);
        }
        if policy.process.is_some() {
            limit.name = self.name.clone();
        }
        // `zero` marks a configured `requests_per_unit` of 0.
        if self.rule.entry.zero {
            limit.requests_per_unit = 0;
            status.limit_remaining = 0;
        }
        // The service always reports the time to the end of the current window.
        if plan.is_fixed_window() {
            let seconds = rest_ns.div_ceil(1_000_000_000);
            status.duration_until_reset.get_or_insert_default().seconds =
                i64::try_from(seconds).unwrap_or(i64::MAX);
        }
    }

    fn count(&self, stats: &Stats, series: &Series, outcome: &Outcome) {
        if outcome.is_refund {
            series.total_negative_hits.add(outcome.hits);
            return;
        }
        let entry = self.rule.entry;
        let limit = if entry.zero { 0 } else { outcome.limit };
        stats.count(
            series,
            outcome.hits,
            outcome.found.used,
            limit,
            entry.shadow,
        );
    }

    /// The statistics for this outcome: under a dynamic name if it has one and there is room, and
    /// otherwise under the configured name.
    fn series(
        &self,
        stats: &Stats,
        policy: Active<'_>,
        request: &RateLimitRequest,
        outcome: &Outcome,
        formatter: &Formatter,
    ) -> Arc<Series> {
        let rule = policy.rules.rule(outcome.rule);
        let descriptor = &request.descriptors[outcome.descriptor];
        let entry = self.rule.entry;
        if !rule.is_some_and(|rule| has_static_name(rule, entry, descriptor)) {
            let name = stat_name(policy, rule, entry, &request.domain, descriptor, formatter);
            if let Some(series) = stats.dynamic(&name) {
                return series;
            }
        }
        let series = self.series.get_or_init(|| match rule {
            Some(rule) => stats.series(&full_key(policy, rule, entry, formatter)),
            None => stats.series(b"other.override"),
        });
        Arc::clone(series)
    }
}

/// Whether the name of a rule's statistics takes nothing from the descriptor. That needs a rule
/// without `detailed_metric` or `value_to_metric`, and no key that matched by a wildcard.
fn has_static_name(rule: &Rule, entry: Entry, descriptor: &RateLimitDescriptor) -> bool {
    let mut levels = rule.descriptors.iter().zip(&descriptor.entries);
    !entry.detailed && entry.measured == 0 && levels.all(|(level, sent)| level.key == sent.key)
}

/// The domain and the composite keys of a rule, joined with dots.
fn full_key(policy: Active<'_>, rule: &Rule, entry: Entry, formatter: &Formatter) -> Name {
    let mut name = Name::from_slice(rule.domain.as_bytes());
    for (depth, level) in rule.descriptors.iter().enumerate() {
        let start = name.len() + 1;
        append(&mut name, &[b".", &level.key]);
        append_configured(&mut name, entry.composite(level, depth), level, formatter);
        replace_dots(policy, &mut name[start..]);
    }
    name
}

/// Appends what follows the key in a level's composite key, without a credential.
fn append_configured(
    name: &mut Name,
    composite: [&[u8]; 4],
    level: &DescriptorPattern,
    formatter: &Formatter,
) {
    // The pieces are the key, `_` if a value follows, the value, and `*` for a wildcard. A
    // configured value that looks random may be an API key.
    let [_, separator, value, star] = composite;
    let masked = random_literal(level).and_then(|value| masked_value(formatter, (b"", value)));
    let value = masked.as_ref().map_or(value, |text| text.as_bytes());
    append(name, &[separator, value, star]);
}

/// Keeps the dots in a key or value from adding levels to a statistic's name, if so configured.
fn replace_dots(policy: Active<'_>, level: &mut [u8]) {
    if policy.process.is_some_and(|p| p.replaces_dots) {
        for dot in level.iter_mut().filter(|byte| **byte == b'.') {
            *dot = b'_';
        }
    }
}

/// The name of a statistic that depends on the request. A limit override has no rule.
///
/// For example, a rule for any `user` in the domain `edge` counts under `edge.user`. With
/// `detailed_metric`, a request of Ann's counts under `edge.user_ann`.
fn stat_name(
    policy: Active<'_>,
    rule: Option<&Rule>,
    entry: Entry,
    domain: &[u8],
    descriptor: &RateLimitDescriptor,
    formatter: &Formatter,
) -> Name {
    let mut name = Name::from_slice(domain);
    let any_shared = rule.is_some_and(|rule| rule.descriptors.iter().any(|level| level.shared));
    for (depth, sent) in descriptor.entries.iter().enumerate() {
        let start = name.len() + 1;
        let level = rule.and_then(|rule| rule.descriptors.get(depth));
        // `detailed_metric` puts the request's value into the name at every level, and
        // `value_to_metric` at the levels in the bit set `measured`. A level whose values share a
        // counter always keeps its configured value.
        let configured = level.filter(|level| {
            level.shared || !(entry.detailed || (entry.measured >> depth) & 1 == 1)
        });
        append(&mut name, &[b".", &sent.key]);
        match configured {
            Some(level) if level.key == sent.key => {
                append_configured(&mut name, entry.composite(level, depth), level, formatter);
            }
            // A key that matched by a wildcard is followed by the configured pattern.
            Some(level) if level.key.contains(&b'*') => {
                append(&mut name, &[b"_", &level.key]);
                append_configured(&mut name, entry.composite(level, depth), level, formatter);
            }
            // An empty value adds nothing. The exception is `detailed_metric` without a shared
            // level, where the next arm leaves a trailing `_`.
            _ if sent.value.is_empty() && (any_shared || !entry.detailed) => {}
            _ => match masked_value(formatter, (&sent.key, &sent.value)) {
                Some(masked) => append(&mut name, &[b"_", masked.as_bytes()]),
                None => append(&mut name, &[b"_", &sent.value]),
            },
        }
        replace_dots(policy, &mut name[start..]);
    }
    name
}

fn append(name: &mut Name, parts: &[&[u8]]) {
    for part in parts {
        name.extend_from_slice(part);
    }
}

//! Decides quotas and limit overrides as envoyproxy/ratelimit (the "reference") does.

use gabion_rule::reference::Entry;
use gabion_rule::{ClusterTime, Mode, OverrideUnit, RuleIdx, RuleTable};

use super::{Batch, Check, Finding, Store, Summary};
use crate::stats::Said;

/// The options of one rule from a reference configuration, or of a limit override.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReferenceRule {
    /// Its settings. `zero` is a limit of 0, `no_limit` a descriptor without `rate_limit`, and
    /// `shadow` and `quota` are its `shadow_mode` and `quota_mode`. The `global_` fields are the
    /// service-wide settings.
    pub entry: Entry,
    /// False if the descriptor is unlimited or has no limit.
    pub is_limited: bool,
}

impl ReferenceRule {
    /// Whether it is a quota, which is charged as a dry run so that it does not deny by itself.
    pub fn is_quota(&self) -> bool {
        self.entry.quota || self.entry.global_quota
    }

    /// Whether a descriptor is over this limit, outside `shadow_mode`. Anything but a refund
    /// exceeds a limit of 0.
    pub fn is_exceeded(&self, found: InOrder) -> bool {
        (found.over || self.entry.zero && !found.is_refund) && !self.entry.shadow
    }
}

/// A finding as it would be had the descriptors been charged one by one.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct InOrder {
    /// The counter's value after this descriptor.
    pub used: u64,
    /// Whether that is over the limit.
    pub over: bool,
    is_refund: bool,
}

impl InOrder {
    /// Computes it for one of the findings of `summary`. Descriptors that share a counter get one
    /// reading for all their hits, so the hits of later descriptors are left out here.
    ///
    /// If two descriptors charge 3 and 4 hits to a counter that had 10, both have a reading of 17.
    /// The first one's `used` is then 13.
    pub fn of(finding: Finding<'_>, summary: &Summary<'_>) -> Self {
        let own = finding.check;
        let reading = finding.charge.verdict.reading;
        let mut so_far = 0u64;
        let mut later = 0u64;
        for Finding { check, .. } in summary.findings() {
            if (check.rule, check.key) == (own.rule, own.key) && !check.refund {
                let is_later = check.descriptor > own.descriptor;
                let sum = if is_later { &mut later } else { &mut so_far };
                *sum = sum.saturating_add(check.hits);
            }
        }
        // The reading includes all of the request's hits if they were charged, and otherwise none.
        // A denied request is still charged if only quotas deny it, or if the rule has an
        // overdraft.
        let was_charged = !summary.denied || summary.denied_by_quotas || own.overdraft.is_some();
        let used = if own.refund {
            reading.used
        } else if was_charged {
            reading.used.saturating_sub(later).max(so_far)
        } else {
            reading.used.saturating_add(so_far)
        };
        // The verdict is on the sum, so an earlier descriptor may still have fitted.
        let over = finding.said() != Said::Allowed && (later == 0 || used > reading.limit.into());
        Self {
            used,
            over,
            is_refund: own.refund,
        }
    }
}

/// The options of the pipeline for a configuration with envoyproxy/ratelimit's rules. Its quotas
/// (rules in `quota_mode`) deny a request only if all that it meets are used up.
#[derive(Debug)]
pub struct ReferenceMode {
    /// By rule, followed by the units of limit overrides; `None` for a native rule.
    rules: Vec<Option<ReferenceRule>>,
    /// By configured rule: whether it has `mode: quota`. Unlike `rules`, it has no entries for
    /// overrides.
    quotas: Vec<bool>,
    /// Holds `SHADOW_MODE` and `QUOTA_MODE`.
    global: Entry,
    any_quota: bool,
}

impl ReferenceMode {
    /// `None` if there are no reference rules, unless the mode is `forced`. gabiond forces it when
    /// it is configured by the reference's environment variables.
    pub fn new(table: &RuleTable, forced: bool) -> Option<Self> {
        let rules = table.rules().iter().zip(0..=RuleIdx::MAX);
        let mut rules = Vec::from_iter(rules.map(|(rule, index)| {
            let entry = table.reference(index)?;
            let is_limited = rule.mode != Mode::Unlimited || entry.zero;
            Some(ReferenceRule { entry, is_limited })
        }));
        let mut entry = Entry::default();
        // Every reference rule carries the global settings, so the first one gives them.
        match rules.iter().flatten().next() {
            Some(first) => {
                entry.global_shadow = first.entry.global_shadow;
                entry.global_quota = first.entry.global_quota;
            }
            None if forced => {}
            None => return None,
        }
        let for_override = ReferenceRule {
            entry,
            is_limited: true,
        };
        // Each unit of time that an override can have is an extra rule, after the configured ones.
        rules.extend(OverrideUnit::ALL.map(|_| Some(for_override)));
        Some(Self {
            quotas: table.rules().iter().map(|rule| rule.quota).collect(),
            global: entry,
            any_quota: rules.iter().flatten().any(ReferenceRule::is_quota),
            rules,
        })
    }

    /// By rule, followed by the units of limit overrides; `None` for a native rule.
    pub fn rules(&self) -> &[Option<ReferenceRule>] {
        &self.rules
    }

    /// Whether `SHADOW_MODE` is set, under which the reference only reports denials.
    pub fn is_shadow(&self) -> bool {
        self.global.global_shadow
    }

    /// Whether a request with this many descriptors has quotas, and all of them are used up.
    pub fn quotas_exhausted(&self, summary: &Summary<'_>, descriptors: usize) -> bool {
        if !self.any_quota {
            return false;
        }
        // With QUOTA_MODE, a descriptor that matches nothing is a quota that is not used up. It has
        // no finding, so the count starts from all descriptors.
        let all_are_quotas = self.global.global_quota;
        let mut quotas = if all_are_quotas { descriptors } else { 0 };
        let mut exceeded = 0;
        for finding in summary.findings() {
            let Some(Some(rule)) = self.rules.get(usize::from(finding.check.rule)) else {
                continue;
            };
            if !rule.is_quota() || rule.entry.no_limit {
                continue;
            }
            if rule.is_limited {
                if !all_are_quotas {
                    quotas += 1;
                }
                if rule.is_exceeded(InOrder::of(finding, summary)) {
                    exceeded += 1;
                }
            } else if all_are_quotas {
                // An unlimited descriptor was counted above, but is no quota.
                quotas -= 1;
            }
        }
        quotas > 0 && exceeded == quotas
    }

    /// Makes limit overrides dry runs under `SHADOW_MODE` or `QUOTA_MODE`. An override is a check
    /// whose index lies beyond the configured rules.
    fn relax_overrides(&self, checks: &mut [Check]) {
        if self.global.global_shadow || self.global.global_quota {
            for check in checks {
                if usize::from(check.rule) >= self.quotas.len() {
                    check.mode = Mode::DryRun;
                }
            }
        }
    }

    fn has_quota_mode(&self, rule: RuleIdx) -> bool {
        self.quotas.get(usize::from(rule)) == Some(&true)
    }

    /// Denies an allowed request whose quotas are all used up. The first of them becomes the
    /// finding that the response describes.
    fn enforce_quotas(&self, summary: &mut Summary<'_>, descriptors: usize) {
        if !summary.denied && !self.is_shadow() && self.quotas_exhausted(summary, descriptors) {
            summary.denied = true;
            summary.denied_by_quotas = true;
            summary.enforced = summary.would_deny.take();
        }
    }
}

impl Batch {
    /// As [`Batch::decide`], in a `mode`, for a request with this many descriptors. `record` gets
    /// each finding, and whether the request's hits were withheld. They are not if only quotas deny
    /// it, since those are judged after charging.
    #[inline(always)]
    pub fn decide_in(
        &mut self,
        mode: Option<&ReferenceMode>,
        descriptors: usize,
        store: &impl Store,
        now: ClusterTime,
        mut record: impl FnMut(Finding<'_>, bool),
    ) -> Summary<'_> {
        if let Some(mode) = mode {
            mode.relax_overrides(&mut self.checks);
        }
        // The findings are recorded further down, once the quotas have been judged.
        let mut summary = self.decide(store, now, |_, _| {});
        let withheld = summary.denied;
        if let Some(mode) = mode {
            mode.enforce_quotas(&mut summary, descriptors);
        }
        let denying = if summary.denied_by_quotas { mode } else { None };
        for finding in summary.findings() {
            let mut check = *finding.check;
            let mut finding = finding;
            // A quota that denies the request counts as an enforced rule.
            if denying.is_some_and(|mode| mode.has_quota_mode(check.rule)) {
                check.mode = Mode::Enforce;
                finding.check = &check;
            }
            record(finding, withheld);
        }
        summary
    }

    /// As [`Batch::preview`], with the verdict of [`Batch::decide_in`].
    pub fn preview_in(
        &mut self,
        mode: Option<&ReferenceMode>,
        descriptors: usize,
        store: &impl Store,
        now: ClusterTime,
    ) -> Summary<'_> {
        let Some(mode) = mode else {
            return self.preview(store, now);
        };
        mode.relax_overrides(&mut self.checks);
        let mut summary = self.preview(store, now);
        mode.enforce_quotas(&mut summary, descriptors);
        summary
    }
}

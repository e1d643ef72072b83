//! What gabiond derives from one configuration, in order to translate and answer calls.

use std::sync::Arc;

use gabion::remote::{self, Findings};
use gabion_observe::sampling::text::Formatter;
use gabion_pipeline::Summary;
use gabion_rule::{OverrideUnit, RuleTable};

use crate::answer::Answer;
use crate::config::{Answers, ForwardAuth, Storage};
use crate::leases::lease_life_ns;
use crate::protocol::{RateLimitRequest, RateLimitResponse};
use crate::reference::{Active, Process, Reference};
use crate::requests::ImpliedKeys;
use crate::shown::Shown;

/// The limiter that decides gabiond's calls.
pub(crate) type Limiter = remote::Limiter<Responder>;

/// The protocol's side of one configuration. A reload replaces it together with the rules.
#[derive(Debug)]
pub struct Responder {
    pub(crate) rules: Arc<RuleTable>,
    /// The size limits of a request.
    pub(crate) bounds: Storage,
    /// Whether the table has counters for limit overrides.
    pub(crate) has_overrides: bool,
    /// What responses carry besides the verdict.
    pub(crate) answers: Answers,
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
    /// The keys of the rules that have no `match`, and so also apply to a request with more keys.
    pub(crate) implied_keys: ImpliedKeys,
    /// The response fields of each rule, and then of each unit of limit overrides.
    pub(crate) shown: Box<[Shown]>,
    /// Whether any rule is in envoyproxy/ratelimit's `quota_mode`, which response metadata reports.
    pub(crate) any_quota: bool,
    /// Set if responses must look like those of envoyproxy/ratelimit.
    pub(crate) reference: Option<Reference>,
    process: Option<&'static Process>,
}

/// The settings that a [`Responder`] is made from.
pub(crate) struct Parts {
    pub(crate) rules: Arc<RuleTable>,
    pub(crate) bounds: Storage,
    pub(crate) has_overrides: bool,
    pub(crate) answers: Answers,
    pub(crate) forward_auth: Option<Arc<ForwardAuth>>,
    pub(crate) process: Option<&'static Process>,
}

impl Responder {
    pub(crate) fn new(parts: Parts) -> Self {
        let rules = parts.rules.rules();
        let units = OverrideUnit::ALL.into_iter().map(Shown::of_unit);
        Self {
            shown: rules.iter().map(Shown::new).chain(units).collect(),
            implied_keys: ImpliedKeys::of(rules),
            any_quota: rules.iter().any(|rule| rule.quota),
            reference: Reference::new(&parts.rules, parts.process),
            rules: parts.rules,
            bounds: parts.bounds,
            has_overrides: parts.has_overrides,
            answers: parts.answers,
            forward_auth: parts.forward_auth,
            process: parts.process,
        }
    }

    /// The parts that envoyproxy/ratelimit's responses need.
    pub(crate) fn active(&self) -> Active<'_> {
        Active {
            rules: &self.rules,
            shown: &self.shown,
            process: self.process,
        }
    }

    /// Answers a call that is decided, and counts it in envoyproxy/ratelimit's statistics.
    #[inline]
    pub(crate) fn answer(
        &self,
        request: &RateLimitRequest,
        findings: Findings<'_>,
        formatter: &Formatter,
    ) -> Answer {
        let summary = findings.summary;
        let mut response = self.respond(request, summary);
        if let (Some(reference), Some(now)) = (&self.reference, findings.now) {
            reference.adapt(
                self.active(),
                request,
                summary,
                now,
                formatter,
                &mut response,
            );
        }
        self.answer_with(response, summary)
    }

    /// Adds to a response what gabiond needs to know before it sends that.
    #[inline]
    pub(crate) fn answer_with(&self, response: RateLimitResponse, summary: &Summary<'_>) -> Answer {
        Answer {
            response,
            remaining: summary
                .enforced
                .map(|finding| finding.charge.verdict.reading.remaining),
            lease_life_ns: lease_life_ns(&self.rules, summary.checks()),
            denial_status: match summary.enforced {
                Some(found) if summary.denied => self.status_of(found.check.rule),
                _ => None,
            },
            details: None,
        }
    }

    fn status_of(&self, rule: gabion_rule::RuleIdx) -> Option<u16> {
        self.rules.rule(rule)?.denial.as_ref()?.status
    }
}

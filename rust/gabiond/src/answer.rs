//! Builds the protobuf response from the pipeline's summary of a decision.
//!
//! The summary has one *finding* for each rule that applied to each descriptor. The response has
//! one status for each descriptor, in request order, which describes that descriptor's tightest
//! finding. Headers describe one enforced rule for the whole request, and a denial carries that
//! rule's custom body. Dynamic metadata also reports what dry runs would have denied.
//!
//! The engine calls `Policy::respond` as the last step of each decision. A *descriptor* is one list
//! of key-value entries in the request. A *dry run* is a rule that counts but never denies, and
//! `Said` is one rule's verdict. `Policy::shown` holds the response fields that were precomputed
//! for each rule, so that a response only has to clone them.

use std::convert::Infallible;

use bytes::Bytes;
use gabion_admit::headers::full_headers;
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Finding, Summary};
use gabion_rule::Mode;

use crate::config::When;
use crate::metadata::Metadata;
use crate::policy::Policy;
use crate::protocol::{Code, DescriptorStatus, HeaderValue, RateLimitRequest, RateLimitResponse};

impl Policy {
    /// The native response. With envoyproxy/ratelimit's rules, `Reference::adapt` then adjusts it.
    pub(crate) fn respond(
        &self,
        request: &RateLimitRequest,
        summary: &Summary<'_>,
    ) -> RateLimitResponse {
        // Findings are ordered by descriptor, so one pass groups them.
        let mut rest = summary.findings().peekable();
        let mut statuses = Vec::with_capacity(request.descriptors.len());
        for index in 0..request.descriptors.len() {
            let run = std::iter::from_fn(|| rest.next_if(|found| found.check.descriptor == index));
            statuses.push(self.status(run.reduce(Finding::tighter)));
        }
        let denied = summary.denied;
        // `enforced` is the tightest finding of the enforced rules. `holds` applies the setting
        // `response_headers`, which asks for headers always, never or only on a denial.
        let mut headers = match summary.enforced {
            Some(found) if self.settings.answers.headers.holds(denied) => self.headers(found),
            _ => Vec::new(),
        };
        // Only the rule that denied the request supplies a custom body and headers.
        let deciding = match summary.enforced {
            Some(found) if denied => self.shown.get(usize::from(found.charge.rule)),
            _ => None,
        };
        let mut raw_body = Bytes::new();
        if let Some(denial) = deciding.and_then(|shown| shown.denial.as_ref()) {
            headers.extend(denial.headers.iter().cloned());
            if let Some(content_type) = &denial.content_type {
                headers.push(HeaderValue {
                    key: Bytes::from_static(b"content-type"),
                    value: content_type.clone(),
                    ..HeaderValue::default()
                });
            }
            raw_body = denial.text.clone();
        }
        let code = if denied { Code::OverLimit } else { Code::Ok };
        RateLimitResponse {
            overall_code: code.into(),
            statuses,
            response_headers_to_add: headers,
            raw_body,
            dynamic_metadata: self.metadata(request, summary),
            ..RateLimitResponse::default()
        }
    }

    /// The status of a descriptor, from its tightest finding if any rule applied. The tightest
    /// finding is the one that constrains the client most, such as a denial or the least remaining
    /// quota.
    fn status(&self, found: Option<Finding<'_>>) -> DescriptorStatus {
        let Some(found) = found else {
            return DescriptorStatus {
                code: Code::Ok.into(),
                ..DescriptorStatus::default()
            };
        };
        // An unlimited rule has no limit or reset to report.
        if found.check.mode == Mode::Unlimited {
            return DescriptorStatus {
                code: Code::Ok.into(),
                limit_remaining: u32::MAX,
                ..DescriptorStatus::default()
            };
        }
        let reading = &found.charge.verdict.reading;
        let code = if found.said() == Said::Denied {
            Code::OverLimit
        } else {
            Code::Ok
        };
        // Envoy turns this into headers for the client, so a dry run does not report it.
        let current_limit = match self.shown.get(usize::from(found.charge.rule)) {
            Some(shown) if found.check.mode != Mode::DryRun => Some(shown.limit(reading.limit)),
            _ => None,
        };
        DescriptorStatus {
            code: code.into(),
            current_limit,
            limit_remaining: reading.remaining,
            duration_until_reset: Some(prost_types::Duration {
                seconds: i64::try_from(reset_seconds(found)).unwrap_or(i64::MAX),
                nanos: 0,
            }),
        }
    }

    /// The rate-limit headers of the configured families, for one finding.
    fn headers(&self, found: Finding<'_>) -> Vec<HeaderValue> {
        let Some(shown) = self.shown.get(usize::from(found.charge.rule)) else {
            return Vec::new();
        };
        let mut all = Vec::with_capacity(8);
        let mut keep = |name: &'static str, value: &[u8]| {
            all.push(HeaderValue {
                key: lower(name),
                value: Bytes::copy_from_slice(value),
                ..HeaderValue::default()
            });
            Ok::<(), Infallible>(())
        };
        let families = self.settings.answers.families;
        let Ok(()) = full_headers(
            families,
            &shown.text,
            // `shown` has the counter's figures, whose limit is capped at 32 bits.
            (&found.shown(), found.limit()),
            &mut keep,
        );
        all
    }

    /// The dynamic metadata; `None` if it is off, or not wanted for this verdict.
    fn metadata(
        &self,
        request: &RateLimitRequest,
        summary: &Summary<'_>,
    ) -> Option<prost_types::Struct> {
        let when = self.settings.answers.metadata;
        if when == When::Off {
            return None;
        }
        let would_deny = summary.would_deny;
        // A short refund asked to give back more hits than could be given back.
        let refunds = summary.findings().filter(|found| found.is_short_refund());
        let refunds = refunds.count() as u64;
        let is_notable = summary.denied || would_deny.is_some() || refunds > 0;
        if !when.holds(is_notable) {
            return None;
        }
        let mut metadata = Metadata::default();
        let verdict = if summary.denied {
            "denied"
        } else if would_deny.is_some() {
            "would_deny"
        } else {
            "allowed"
        };
        metadata.text("verdict", verdict);
        if let Some(would_deny) = would_deny {
            metadata.text("would_deny", self.name_of(&would_deny));
        }
        // The reported finding is a dry run that would have denied an allowed request, or else the
        // tightest enforced rule, or else the tightest dry run.
        if let Some(found) = summary.reported() {
            match self.rules().rule(found.charge.rule) {
                Some(rule) => metadata.rule(rule),
                None => metadata.limit_override(self.name_of(&found), &request.domain),
            }
            metadata.counter(
                &found.shown(),
                found.limit(),
                summary.hits_with(found.check),
            );
        }
        if refunds > 0 {
            metadata.number("refunds_refused", refunds);
        }
        // envoyproxy/ratelimit echoes the request in its metadata.
        if self.settings.answers.reference_fields {
            metadata.request(request);
        }
        self.add_quotas(summary, &mut metadata);
        Some(metadata.finish())
    }

    /// Reports the descriptors that exceed a rule in envoyproxy/ratelimit's `quota_mode`. Such a
    /// rule's verdict is `WouldDeny`, like a dry run's.
    fn add_quotas(&self, summary: &Summary<'_>, metadata: &mut Metadata) {
        let mut enabled = false;
        let mut exceeded = Vec::new();
        for found in summary.findings() {
            let check = found.check;
            if !self.any_quota || !self.rules().rule(check.rule).is_some_and(|rule| rule.quota) {
                continue;
            }
            enabled = true;
            let index = check.descriptor;
            // Several rules can apply to one descriptor, which is listed only once.
            if found.said() == Said::WouldDeny && exceeded.last() != Some(&index) {
                exceeded.push(index);
            }
        }
        if enabled || self.settings.answers.reference_fields {
            metadata.quota(enabled, &exceeded);
        }
    }

    /// The name of the finding's rule, or of its limit override: a limit that the request stated
    /// for itself.
    fn name_of(&self, found: &Finding<'_>) -> &str {
        let shown = self.shown.get(usize::from(found.charge.rule));
        shown.map_or("", |shown| shown.text.name.as_str())
    }
}

/// Seconds until the answer can change, rounded up; at least 1 when denied.
fn reset_seconds(found: Finding<'_>) -> u64 {
    match found.said() {
        Said::Denied => found.shown().reset_s(),
        _ => found.shown().reading.reset_ns.div_ceil(1_000_000_000),
    }
}

/// A header name in lowercase, as HTTP/2 requires.
fn lower(name: &'static str) -> Bytes {
    Bytes::from_static(match name {
        "X-RateLimit-Limit" => b"x-ratelimit-limit",
        "X-RateLimit-Remaining" => b"x-ratelimit-remaining",
        "X-RateLimit-Reset" => b"x-ratelimit-reset",
        "Retry-After" => b"retry-after",
        other => return Bytes::from(other.to_ascii_lowercase()),
    })
}

/// The response to a request that exceeds a size limit.
pub(crate) fn too_large(policy: &Policy, descriptors: usize) -> RateLimitResponse {
    let mut response = uniform(Code::OverLimit, descriptors);
    if policy.settings.answers.metadata != When::Off {
        let mut metadata = Metadata::default();
        metadata.text("verdict", "denied");
        metadata.text("cause", "too_large");
        response.dynamic_metadata = Some(metadata.finish());
    }
    response
}

/// A response with one code for the request and for each of its descriptors.
pub(crate) fn uniform(code: Code, descriptors: usize) -> RateLimitResponse {
    let status = DescriptorStatus {
        code: code.into(),
        ..DescriptorStatus::default()
    };
    RateLimitResponse {
        overall_code: code.into(),
        statuses: vec![status; descriptors],
        ..RateLimitResponse::default()
    }
}

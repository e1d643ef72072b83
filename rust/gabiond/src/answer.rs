//! Builds the protobuf response from the findings of a decision.
//!
//! The response has one status for each descriptor, in request order, which describes that
//! descriptor's tightest finding. Headers describe one enforced rule for the whole request, and a
//! denial carries that rule's custom body. Dynamic metadata also reports what dry runs would have
//! denied.

use std::convert::Infallible;

use bytes::Bytes;
use gabion_admit::headers::{self, RuleText, full_headers};
use gabion_driver::monotonic_now;
use gabion_pipeline::lifecycle::{QueueOutcome, Queued};
use gabion_pipeline::stats::Said;
use gabion_pipeline::{Finding, Summary};
use gabion_rule::Mode;
use gabion_support::throttle::Throttle;

use crate::config::When;
use crate::metadata::Metadata;
use crate::overrides::Multiple;
use crate::protocol::{Code, DescriptorStatus, HeaderValue, RateLimitRequest, RateLimitResponse};
use crate::requests::Details;
use crate::responder::Responder;

/// A response, with what gabiond needs to know about its decision before sending it.
pub(crate) struct Answer {
    pub(crate) response: RateLimitResponse,
    /// The hits that are left under the enforced rule which the headers describe.
    pub(crate) remaining: Option<u32>,
    /// How long a lease lasts if the request holds anything.
    pub(crate) lease_life_ns: Option<u64>,
    /// The `status` of the rule that has denied the call. The protobuf response has no such field.
    pub(crate) denial_status: Option<u16>,
    /// What only the reply to an application has.
    pub(crate) details: Option<Box<Details>>,
}

impl From<RateLimitResponse> for Answer {
    fn from(response: RateLimitResponse) -> Self {
        Self {
            response,
            remaining: None,
            lease_life_ns: None,
            denial_status: None,
            details: None,
        }
    }
}

impl Answer {
    /// The response to a call whose rules with `delay` may have given an `earlier` answer. Each
    /// status, and the headers of an admission, describe the rule with fewer hits left.
    pub(crate) fn after(mut self, earlier: Option<Answer>) -> Answer {
        let Some(Answer {
            response: first,
            remaining: Some(first_remaining),
            details: first_details,
            ..
        }) = earlier
        else {
            return self;
        };
        let response = &mut self.response;
        for (status, first) in response.statuses.iter_mut().zip(first.statuses) {
            let is_tighter =
                status.current_limit.is_none() || first.limit_remaining < status.limit_remaining;
            if status.code() == Code::Ok && first.current_limit.is_some() && is_tighter {
                *status = first;
            }
        }
        let is_tighter = self
            .remaining
            .is_none_or(|remaining| first_remaining < remaining);
        let shows_first = response.overall_code() == Code::Ok && is_tighter;
        if shows_first {
            response.response_headers_to_add = first.response_headers_to_add;
            if let Some(first) = first.dynamic_metadata {
                let fields = &mut response.dynamic_metadata.get_or_insert_default().fields;
                // A dry run that would have denied the request is reported before any other rule.
                if !fields.contains_key("would_deny") {
                    fields.extend(first.fields);
                }
            }
        }
        if let (Some(details), Some(first)) = (&mut self.details, first_details) {
            details.add_earlier(*first, shows_first);
        }
        self
    }
}

impl Responder {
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
            statuses.push(self.status(request, run.reduce(Finding::tighter)));
        }
        RateLimitResponse {
            statuses,
            dynamic_metadata: self.metadata(request, summary),
            ..self.for_client(request, summary, self.answers.headers)
        }
    }

    /// The parts of a response that its caller passes on: the verdict, the headers and the body.
    /// `with_headers` asks for rate-limit headers always, never or only on a denial.
    #[inline(always)]
    pub(crate) fn for_client(
        &self,
        request: &RateLimitRequest,
        summary: &Summary<'_>,
        with_headers: When,
    ) -> RateLimitResponse {
        let denied = summary.denied;
        // `enforced` is the tightest finding of the enforced rules.
        let mut headers = match summary.enforced {
            Some(found) if with_headers.holds(denied) => self.headers(request, found),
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
            response_headers_to_add: headers,
            raw_body,
            ..RateLimitResponse::default()
        }
    }

    /// The status of a descriptor, from its tightest finding if any rule applied. The tightest
    /// finding is the one that constrains the client most, such as a denial or the least remaining
    /// quota.
    fn status(&self, request: &RateLimitRequest, found: Option<Finding<'_>>) -> DescriptorStatus {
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
        let mut current_limit = match self.shown.get(usize::from(found.charge.rule)) {
            Some(shown) if found.check.mode != Mode::DryRun => Some(shown.limit(reading.limit)),
            _ => None,
        };
        let multiple = self.multiple(request, found);
        if let (Some(multiple), Some(limit)) = (multiple, &mut current_limit) {
            multiple.describe(limit);
        }
        DescriptorStatus {
            code: code.into(),
            current_limit,
            limit_remaining: reading.remaining,
            duration_until_reset: Some(prost_types::Duration {
                seconds: i64::try_from(reset_seconds(found, multiple)).unwrap_or(i64::MAX),
                nanos: 0,
            }),
        }
    }

    /// The rate-limit headers of the configured families, for one finding.
    fn headers(&self, request: &RateLimitRequest, found: Finding<'_>) -> Vec<HeaderValue> {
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
        let families = self.answers.families;
        let multiple = self.multiple(request, found);
        let period_ns = multiple.map(|multiple| multiple.period.length_ns());
        let text = period_ns.map(|period_ns| RuleText::named(&shown.text.name, period_ns));
        let Ok(()) = full_headers(
            families,
            text.as_ref().unwrap_or(&shown.text),
            &figures(found, multiple),
            // `shown` has the counter's figures, whose limit is capped at 32 bits.
            found.limit(),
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
        let when = self.answers.metadata;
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
            match self.rules.rule(found.charge.rule) {
                Some(rule) => metadata.rule(rule),
                None => metadata.limit_override(self.name_of(&found), &request.domain),
            }
            metadata.counter(
                &figures(found, self.multiple(request, found)),
                found.limit(),
                summary.hits_with(found.check),
            );
        }
        if refunds > 0 {
            metadata.number("refunds_refused", refunds);
        }
        // envoyproxy/ratelimit echoes the request in its metadata.
        if self.answers.reference_fields {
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
            if !self.any_quota || !self.rules.rule(check.rule).is_some_and(|rule| rule.quota) {
                continue;
            }
            enabled = true;
            let index = check.descriptor;
            // Several rules can apply to one descriptor, which is listed only once.
            if found.said() == Said::WouldDeny && exceeded.last() != Some(&index) {
                exceeded.push(index);
            }
        }
        if enabled || self.answers.reference_fields {
            metadata.quota(enabled, &exceeded);
        }
    }

    /// The response to a request that exceeds a size limit.
    pub(crate) fn too_large(&self, descriptors: usize) -> RateLimitResponse {
        let mut response = uniform(Code::OverLimit, descriptors);
        if self.answers.metadata != When::Off {
            let mut metadata = Metadata::default();
            metadata.text("verdict", "denied");
            metadata.text("cause", "too_large");
            response.dynamic_metadata = Some(metadata.finish());
        }
        response
    }

    /// Adds to the metadata how a call's time in a queue ended, and how long it was.
    #[cold]
    pub(crate) fn report_queue(&self, queued: Queued, response: &mut RateLimitResponse) {
        let fields = &mut response.dynamic_metadata.get_or_insert_default().fields;
        let waited_ms = (queued.waited_ns / 1_000_000) as f64;
        fields.insert("queue".to_owned(), queued.outcome.name().into());
        fields.insert("queue_ms".to_owned(), waited_ms.into());
        self.warn_if_cut_short(queued);
    }

    /// Warns if a call timed out within nine tenths of its queue's timeout, which means that the
    /// caller's deadline ended the wait. Envoy's default timeout would otherwise switch a queue off
    /// unnoticed.
    fn warn_if_cut_short(&self, queued: Queued) {
        static THROTTLE: Throttle = Throttle::new();
        let Some(rule) = self.rules.rule(queued.rule) else {
            return;
        };
        let is_early = rule
            .queue
            .as_ref()
            .is_some_and(|queue| queued.waited_ns < queue.timeout_ns / 10 * 9);
        if queued.outcome == QueueOutcome::TimedOut && is_early && THROTTLE.pass(monotonic_now()) {
            tracing::warn!(
                event = "queue_cut_short",
                rule = rule.name,
                waited_ms = queued.waited_ns / 1_000_000,
                "a call was denied before its queue's timeout; unless this member is stopping, \
                 raise the caller's timeout above the queue's"
            );
        }
    }

    /// The finding's limit override, if that has several units.
    #[inline]
    fn multiple(&self, request: &RateLimitRequest, found: Finding<'_>) -> Option<Multiple> {
        let check = found.check;
        self.active()
            .multiple(request, check.descriptor, check.rule)
    }

    /// The name of the finding's rule, or of its limit override.
    pub(crate) fn name_of(&self, found: &Finding<'_>) -> &str {
        let shown = self.shown.get(usize::from(found.charge.rule));
        shown.map_or("", |shown| shown.text.name.as_str())
    }
}

/// The figures to report. The counter of a `multiple` knows only when its whole unit ends.
#[inline]
fn figures(found: Finding<'_>, multiple: Option<Multiple>) -> headers::Shown {
    let mut shown = found.shown();
    if let Some(Multiple { period, .. }) = multiple {
        shown.reading.reset_ns = period.rest_ns(shown.reading.reset_ns);
        shown.denied_for_ns = shown.denied_for_ns.map(|wait_ns| period.rest_ns(wait_ns));
    }
    shown
}

/// Seconds until the answer can change, rounded up; at least 1 when denied.
fn reset_seconds(found: Finding<'_>, multiple: Option<Multiple>) -> u64 {
    let shown = figures(found, multiple);
    match found.said() {
        Said::Denied => shown.reset_s(),
        _ => shown.reading.reset_ns.div_ceil(1_000_000_000),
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

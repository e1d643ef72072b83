//! The replies to an application's calls.

use axum::http::StatusCode;
use gabion::in_flight::LeaseId;
use gabion_pipeline::Summary;
use gabion_rule::Counted;
use serde::{Serialize, Serializer};
use serde_json::json;

use crate::answer::Answer;
use crate::json::value::Text;
use crate::json::why_unreadable;
use crate::leases::lease_of;
use crate::metadata::exact_wait_ms;
use crate::protocol::{Code, HeaderValue};
use crate::responder::Responder;

/// The status with which nginx logs a request whose client has left.
pub(super) const CANCELLED: u16 = 499;

/// The enforced rule that denied a request or has the least left, and its figures.
#[derive(Serialize)]
struct Figures {
    rule: String,
    limit: u64,
    remaining: u64,
    /// The seconds until the verdict can change.
    reset: u64,
    /// The time until a denied request can pass; `None` if it never can.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
}

/// What the reply to a check has beyond the protobuf response.
pub(crate) struct Details {
    figures: Option<Figures>,
    /// Whether a rule with `charge` has applied.
    pub(super) awaits_status: bool,
    /// Whether any rule has applied, even as a dry run.
    pub(super) is_matched: bool,
}

impl Details {
    pub(super) fn of(responder: &Responder, summary: &Summary<'_>) -> Self {
        let figures = summary.enforced.map(|found| {
            let shown = found.shown();
            let limit = found.limit();
            Figures {
                rule: responder.name_of(&found).to_owned(),
                limit,
                remaining: shown.remaining_of(limit),
                reset: shown.reset_s(),
                retry_after_ms: exact_wait_ms(&shown, limit, summary.hits_with(found.check)),
            }
        });
        let awaits_status = summary.checks().iter().any(|check| {
            let rule = responder.rules.rule(check.rule);
            check.counted == Counted::Read && rule.is_some_and(|rule| rule.charge.is_some())
        });
        Details {
            figures,
            awaits_status,
            is_matched: !summary.checks().is_empty(),
        }
    }

    /// Includes the request's rules with `delay`, which were decided before the others.
    pub(crate) fn add_earlier(&mut self, earlier: Details, is_tighter: bool) {
        self.awaits_status |= earlier.awaits_status;
        self.is_matched |= earlier.is_matched;
        if is_tighter {
            self.figures = earlier.figures;
        }
    }
}

#[derive(Serialize)]
struct Verdict<'a> {
    allowed: bool,
    #[serde(flatten)]
    figures: Option<&'a Figures>,
    headers: Headers<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    denial: Option<Denial<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    awaits_status: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    unmatched: bool,
}

/// The response for the client. It has a body only if the rule has one.
#[derive(Serialize)]
struct Denial<'a> {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<Text<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Text<'a>>,
}

/// The headers for the client, apart from the type of a denial's body.
struct Headers<'a>(&'a [HeaderValue]);

fn is_content_type(header: &&HeaderValue) -> bool {
    header.key == "content-type"
}

impl Serialize for Headers<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let headers = self.0.iter().filter(|header| !is_content_type(header));
        to.collect_map(headers.map(|header| (Text(&header.key), Text(&header.value))))
    }
}

/// A status, and one line of JSON.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) body: Vec<u8>,
    /// The slot that the reply hands out.
    pub(crate) lease: Option<LeaseId>,
    /// Why the call is the caller's mistake, for the log. It quotes nothing of the call.
    pub(crate) refusal: Option<&'static str>,
}

impl Reply {
    pub(super) fn new(status: StatusCode, body: &impl Serialize) -> Self {
        let mut text = Vec::with_capacity(256);
        // All keys are strings, so this cannot fail.
        let _ = serde_json::to_writer(&mut text, body);
        Reply {
            status,
            body: text,
            lease: None,
            refusal: None,
        }
    }

    pub(super) fn of_answer(answer: &Answer) -> Self {
        let response = &answer.response;
        let details = answer.details.as_deref();
        let headers = &response.response_headers_to_add;
        let allowed = response.overall_code() != Code::OverLimit;
        let status = if allowed {
            StatusCode::OK
        } else {
            StatusCode::TOO_MANY_REQUESTS
        };
        let denial = (!allowed).then(|| {
            let mut denial = Denial {
                status: answer.denial_status.unwrap_or(status.as_u16()),
                content_type: None,
                body: None,
            };
            if !response.raw_body.is_empty() {
                let stated = headers.iter().find(is_content_type);
                let content_type = stated.map_or(&b"text/plain"[..], |header| &header.value);
                denial.content_type = Some(Text(content_type));
                denial.body = Some(Text(&response.raw_body));
            }
            denial
        });
        let lease = lease_of(response);
        let verdict = Verdict {
            allowed,
            figures: details.and_then(|details| details.figures.as_ref()),
            headers: Headers(headers),
            denial,
            slot: lease.map(|id| id.to_string()),
            awaits_status: allowed && details.is_some_and(|details| details.awaits_status),
            unmatched: allowed && details.is_some_and(|details| !details.is_matched),
        };
        Reply {
            lease,
            ..Reply::new(status, &verdict)
        }
    }

    pub(super) fn done() -> Self {
        Reply::new(StatusCode::OK, &json!({}))
    }

    /// `code` is one of the admin API's.
    pub(super) fn error(status: StatusCode, code: &str, error: &str) -> Self {
        Reply::new(status, &json!({"code": code, "error": error}))
    }

    /// The reply to a malformed call. Only `error` may quote the call, and `why` is logged.
    pub(super) fn invalid(status: StatusCode, error: &str, why: &'static str) -> Self {
        Reply {
            refusal: Some(why),
            ..Reply::error(status, "invalid_request", error)
        }
    }

    pub(crate) fn unknown_path() -> Self {
        let why = "its path is not known";
        Reply::invalid(StatusCode::NOT_FOUND, why, why)
    }

    pub(crate) fn cancelled() -> Self {
        let status = StatusCode::from_u16(CANCELLED).unwrap_or(StatusCode::BAD_REQUEST);
        Reply::error(status, "cancelled", "the caller has cancelled the call")
    }

    /// The denial of a call for which its connection has no room.
    pub(crate) fn overload() -> Self {
        let status = StatusCode::TOO_MANY_REQUESTS;
        // Without a wait, the caller would conclude that the call can never pass.
        let verdict = json!({
            "allowed": false,
            "retry_after_ms": 1_000,
            "headers": {"retry-after": "1"},
            "denial": {"status": status.as_u16()},
        });
        Reply::new(status, &verdict)
    }
}

impl From<serde_json::Error> for Reply {
    fn from(error: serde_json::Error) -> Self {
        let why = why_unreadable(&error);
        Reply::invalid(StatusCode::BAD_REQUEST, &error.to_string(), why)
    }
}

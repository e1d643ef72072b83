//! The calls of applications, which describe a request by flat attributes.
//!
//! `/check` decides a request, and `/finish` reports how it ended. `/usage` and `/reset` concern
//! one key, and `/limits` [declares](crate::declared) the limits in an application's code. Each
//! takes and returns JSON, over HTTP or as a line of an upgraded connection.
//!
//! A request may pass several limiters, each of which makes a call. gabiond keeps nothing between
//! them, so a later call repeats the earlier calls in `after`, and `/finish` repeats its check.

mod body;
mod keys;
mod reply;
mod terms;

use std::sync::Arc;

use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::FutureExt as _;
use gabion_pipeline::Batch;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{RuleTable, Scan};

use crate::answer::Answer;
use crate::declared::Declaration;
use crate::http_port;
use crate::leases::{self, RELEASE_KEY};
use crate::member::Member;
use crate::protocol::{Entry, RateLimitDescriptor, RateLimitRequest};
use crate::traces;
use body::{Check, Finish};
pub(crate) use reply::{Details, Reply};
use terms::Purpose;
pub(crate) use terms::{ImpliedKeys, Terms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Check,
    Finish,
    Usage,
    Reset,
    Limits,
}

impl Route {
    pub(crate) fn of(path: &str) -> Option<Self> {
        Some(match path {
            "/check" => Route::Check,
            "/finish" => Route::Finish,
            "/usage" => Route::Usage,
            "/reset" => Route::Reset,
            "/limits" => Route::Limits,
            _ => return None,
        })
    }

    pub(crate) fn span_name(self) -> &'static str {
        match self {
            Route::Check => "POST /check",
            Route::Finish => "POST /finish",
            Route::Usage => "POST /usage",
            Route::Reset => "POST /reset",
            Route::Limits => "POST /limits",
        }
    }
}

/// Answers the calls of one port.
#[derive(Clone)]
pub(crate) struct Requests {
    member: Arc<Member>,
}

impl Requests {
    pub(crate) fn new(member: Arc<Member>) -> Self {
        Self { member }
    }

    /// `head` is that of the HTTP request, and has the caller's token.
    pub(crate) async fn answer(
        &self,
        route: Route,
        body: &[u8],
        head: &Parts,
        span: Option<traces::Call>,
    ) -> Reply {
        let member = &self.member;
        // The rare calls are boxed, so that the future of every check need not have room for them.
        let reply = match route {
            Route::Check => self.check(body, head, span).await,
            Route::Finish => Box::pin(self.finish(body)).await,
            Route::Usage => Box::pin(keys::usage(member, body)).await,
            Route::Reset => Box::pin(keys::reset(member, body, head)).await,
            Route::Limits => Box::pin(self.declare(body)).await,
        };
        reply.unwrap_or_else(|refusal| refusal)
    }

    async fn check(
        &self,
        body: &[u8],
        head: &Parts,
        span: Option<traces::Call>,
    ) -> Result<Reply, Reply> {
        let check: Check = serde_json::from_slice(body)?;
        let deadline = match check.timeout_ms {
            Some(timeout_ms) => http_port::deadline_after(timeout_ms),
            None => http_port::deadline(&head.headers),
        };
        let counts = check.counts;
        let (request, terms) = {
            let policy = self.member.limiter().policy();
            for name in check.rules.iter().flatten() {
                find_rule(policy.rules(), &check.domain, name)?;
            }
            check.translate(&policy.responder().implied_keys, Purpose::Decision)?
        };
        let answer = if counts {
            let service = self.member.service().for_request(terms);
            service.answer_async(request, deadline, span).await
        } else {
            self.preview(&request, &terms)
        };
        Ok(Reply::of_answer(&answer))
    }

    /// The answer that a request would get now. Nothing is counted or held.
    #[cold]
    fn preview(&self, request: &RateLimitRequest, terms: &Terms) -> Answer {
        let limiter = self.member.limiter();
        let policy = &*limiter.policy();
        terms.with_call(policy.responder(), request, |call| {
            let mut batch = Batch::default();
            limiter.select(policy, call, &mut batch, Scan::Indexed, |_, _, _| {});
            let summary = limiter.preview(policy, call, &mut batch);
            let mut answer = terms.answer(policy.responder(), request, &summary);
            if let Some(details) = &mut answer.details {
                details.awaits_status = false;
            }
            answer
        })
    }

    async fn finish(&self, body: &[u8]) -> Result<Reply, Reply> {
        let finish = serde_json::from_slice(body)?;
        to_its_end(self.clone().settle(finish)).await
    }

    async fn settle(self, finish: Finish) -> Result<Reply, Reply> {
        let domain = match &finish.check {
            Some(check) => check.domain.clone(),
            None => finish.domain,
        };
        match (finish.check, finish.status) {
            (Some(check), _) if !finish.served => {
                self.charge(check.clone(), Purpose::Refund).await?;
                self.charge(check, Purpose::Withdrawal).await?;
            }
            (Some(mut check), Some(status)) => {
                check.cost = finish.cost.unwrap_or(check.cost);
                for attributes in &mut check.attributes.0 {
                    attributes.update(&finish.attributes);
                }
                self.charge(check, Purpose::Status(status)).await?;
            }
            _ => {}
        }
        let Some(slot) = finish.slot else {
            return Ok(Reply::done());
        };
        let mut release = RateLimitDescriptor {
            entries: vec![entry(RELEASE_KEY, slot)],
            ..RateLimitDescriptor::default()
        };
        if finish.served {
            release.hits_addend = finish.cost;
            release.entries.extend(finish.status.map(status_entry));
            release.entries.extend(finish.attributes.0);
        } else {
            // A release without an upstream pays neither the estimate nor a price.
            release.entries.push(entry(b"upstream", String::new()));
        }
        let request = crate::protocol::request(&domain, vec![release]);
        leases::take_back(self.member.limiter(), &request, None).await;
        Ok(Reply::done())
    }

    /// Charges or refunds a request that has had its verdict.
    async fn charge(&self, check: Check, purpose: Purpose) -> Result<(), Reply> {
        let (request, terms) = {
            let policy = self.member.limiter().policy();
            if !purpose.concerns(policy.rules(), &check.domain) {
                return Ok(());
            }
            check.translate(&policy.responder().implied_keys, purpose)?
        };
        let service = self.member.service().for_request(terms);
        service.answer_async(request, None, None).await;
        Ok(())
    }

    async fn declare(&self, body: &[u8]) -> Result<Reply, Reply> {
        let declaration: Declaration = serde_json::from_slice(body)?;
        let member = Arc::clone(&self.member);
        to_its_end(async move {
            match declaration.apply(&member).await {
                Ok(()) => Ok(Reply::done()),
                Err(error) => Err(Reply::error(StatusCode::CONFLICT, "refused", &error)),
            }
        })
        .await
    }
}

/// Completes a change even if its caller leaves. The first step is taken at once, so that the calls
/// of a connection have their effects in order.
async fn to_its_end(
    change: impl Future<Output = Result<Reply, Reply>> + Send + 'static,
) -> Result<Reply, Reply> {
    let mut change = Box::pin(change);
    if let Some(reply) = change.as_mut().now_or_never() {
        return reply;
    }
    tokio::spawn(change).await.unwrap_or_else(|error| {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        Err(Reply::error(status, "internal", &error.to_string()))
    })
}

/// The rule with this name, or the reply that says that there is none.
fn find_rule<'r>(
    rules: &'r RuleTable,
    domain: &str,
    name: &str,
) -> Result<&'r gabion_rule::Rule, Reply> {
    if let Some(rule) = rules
        .by_name(domain, name)
        .and_then(|index| rules.rule(index))
    {
        return Ok(rule);
    }
    let in_domain = rules.rules().iter().filter(|rule| rule.domain == domain);
    let near = nearest(name, in_domain.map(|rule| &*rule.name));
    let advice = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
    let error = format!("the domain {domain} has no rule {name}{advice}");
    let mut reply = Reply::error(StatusCode::NOT_FOUND, "unknown_rule", &error);
    // This is how an application learns that a new gabiond has yet to get its limits.
    if !domain.starts_with(crate::declared::DOMAIN_PREFIX) {
        reply.refusal = Some("it names a rule that its domain lacks; the response names it");
    }
    Err(reply)
}

fn entry(key: &'static [u8], value: String) -> Entry {
    Entry {
        key: Bytes::from_static(key),
        value: value.into(),
    }
}

fn status_entry(status: u16) -> Entry {
    entry(terms::STATUS, status.to_string())
}

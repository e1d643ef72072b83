//! What the console asks for at each refresh.

use serde_json::{json, Value};

use super::{health, lists};
use crate::admin::keys::select;
use crate::admin::query::Query;
use crate::admin::reader::Reader;
use crate::admin::{Admin, Request, Response};
use crate::instance::{Instance, Limit};
use crate::internal::survey::{coverage, Survey};
use crate::status::{self, Streamed};

/// An array, since there can be thousands.
fn rule<I: Instance>(limit: &Limit<'_, I::Mem>) -> Option<Value> {
    let rule = limit.rule?;
    let counts = limit.state.counts;
    let rate = match rule.algorithm.burst() {
        _ if rule.is_concurrency() => format!("{} at once", rule.full_limit()),
        Some(_) => format!("{}, burst {}", rule.rate, rule.full_limit()),
        None => rule.rate.to_string(),
    };
    let tiers = rule.tiers.as_ref().map_or("", |_| " by default");
    Some(json!([
        rule.domain,
        rule.name,
        rule.limiter,
        rate + tiers,
        rule.mode_word(),
        counts.allowed,
        counts.denied,
        counts.would_deny,
    ]))
}

pub(super) fn page<A: Admin>(
    admin: &A,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let query = Query::parse(request, &["rule", "domain"], "only rule= and domain=")?;
    let summary = admin.summary();
    let selected = Vec::from_iter(select(admin, &query, true)?);
    let mut coverage = coverage(survey);
    coverage["samples_here"] = admin.samples().is_some_and(|all| all.keys.is_some()).into();
    coverage["other_rules"] = health::peers_with_other_rules(&summary.gossip).into();
    let state = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "uptime_ms": summary.uptime.as_millis(),
        "findings": health::findings(admin, &summary, survey),
        "events": health::events(&summary),
        "flags": summary.flags.iter().map(status::flag).collect::<Value>(),
        "members": coverage,
        "keys": lists::of(admin, &selected, survey, reader),
        "is_foreign_host": reader == Reader::Foreign,
    });
    let rules = Streamed(Limit::all(admin).filter_map(|limit| rule::<A>(&limit)));
    Ok(Response::json(200, &(state, rules)))
}

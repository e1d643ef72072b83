//! What the console asks for at each refresh.

use gabion_table::Mem;
use serde_json::{json, Value};

use super::{health, lists};
use crate::admin::keys::{coverage, select};
use crate::admin::query::Query;
use crate::admin::reader::Reader;
use crate::admin::reply::merged;
use crate::admin::{Admin, Request, Response};
use crate::instance::Limit;
use crate::internal::survey::Survey;
use crate::status::{self, Streamed};

/// An array, since there can be thousands.
fn rule(limit: &Limit<'_, impl Mem>, reader: Reader) -> Option<Value> {
    let rule = limit.rule?;
    let counts = limit.state.counts;
    let rate = if rule.is_concurrency() {
        format!("{} at once", rule.full_limit())
    } else if rule.algorithm.burst().is_some() {
        format!("{}, burst {}", rule.rate, rule.full_limit())
    } else {
        rule.rate.to_string()
    };
    let tiers = if rule.tiers.is_some() {
        " by default"
    } else {
        ""
    };
    Some(json!([
        rule.domain,
        rule.name,
        reader.limiter(rule),
        rate + tiers,
        rule.mode_word(),
        counts.allowed,
        counts.denied,
        counts.would_deny,
    ]))
}

pub(in crate::admin) fn page(
    admin: &impl Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let query = Query::parse(request, &["rule", "domain"], "only rule= and domain=")?;
    let summary = admin.summary();
    let selected = Vec::from_iter(select(admin, &query, true)?);
    let own_fields = json!({
        "samples_here": admin.samples().is_some_and(|all| all.keys.is_some()),
        "other_rules": health::peers_with_other_rules(&summary.gossip),
    });
    let state = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "uptime_ms": summary.uptime.as_millis(),
        "findings": health::findings(admin, &summary, survey),
        "events": health::events(&summary),
        "flags": summary.flags.iter().map(status::flag).collect::<Value>(),
        "members": merged(coverage(survey), own_fields),
        "keys": lists::of(admin, &selected, survey, reader),
        "is_foreign_host": reader == Reader::Foreign,
    });
    let rules = Streamed(Limit::all(admin).filter_map(|limit| rule(&limit, reader)));
    Ok(Response::json(200, &(state, rules)))
}

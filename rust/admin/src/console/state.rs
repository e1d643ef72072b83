//! The `ui/state` route: everything that the console shows, which it asks for at each refresh.
//!
//! The answer is a pair. Its first part is an object with the cluster's health, keys, networks and
//! flags. Its second part has one compact array for each rule, and is written rule by rule, because
//! there can be thousands.

use gabion_observe::history::rule_id;
use gabion_rule::RuleIdx;
use serde_json::{Value, json};

use super::clients::Clients;
use super::{health, lists};
use crate::exact::ExactReport;
use crate::instance::Limit;
use crate::keys::select;
use crate::peers::counterparts::peers_with_other_rules;
use crate::peers::{Replies, networks};
use crate::queues;
use crate::reader::Reader;
use crate::reply::merged;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::status::{self, Streamed};
use crate::survey::{Survey, coverage};

/// What a rule does besides denying, with its totals so far; null for nothing.
///
/// Most entries are a pair of a count and a total in milliseconds, from which the console computes
/// a rate and a mean time. The total is 0 where no time applies. `charged` is for a rule that
/// charges after the response. `settled` and `estimated` count the reservations that were charged
/// at their real cost and at their estimate.
fn extras(admin: &dyn Admin, exact: Option<&ExactReport>, limit: &Limit<'_>) -> Value {
    let mut extras = Value::Null;
    if let (Some(events), Ok(index)) = (admin.events(), RuleIdx::try_from(limit.index)) {
        let (count, total_ms) = events.history().rules.delays(rule_id(admin.rules(), index));
        if count > 0 {
            extras["delayed"] = json!([count, total_ms]);
        }
    }
    if let Some(queue) = queues::State::of(admin, exact, limit) {
        let [served, timed_out, ..] = queue.totals.outcomes;
        extras["waited"] = json!([served + timed_out, queue.totals.waited_us / 1_000]);
        extras["waiting"] = queue.waiting.into();
    }
    if limit.rule.is_some_and(|rule| rule.charge.is_some()) {
        extras["charged"] = json!([limit.state.counts.hits, 0]);
    }
    if let Some(own) = crate::instance::settlements(admin, limit) {
        extras["settled"] = json!([own.by_cost, 0]);
        extras["estimated"] = json!([own.by_estimate, 0]);
    }
    extras
}

/// One rule's row, as an array without field names, since there can be thousands. `None` for a
/// limit that callers send with their requests.
fn rule(
    admin: &dyn Admin,
    exact: Option<&ExactReport>,
    limit: &Limit<'_>,
    reader: Reader,
) -> Option<Value> {
    let rule = limit.rule?;
    let counts = limit.state.counts;
    let rate = if rule.is_concurrency() {
        format!("{} at once", rule.full_limit())
    } else if rule.algorithm.burst().is_some() {
        format!("{}, burst {}", rule.rate_text(), rule.full_limit())
    } else {
        rule.rate_text()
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
        extras(admin, exact, limit),
    ]))
}

/// Answers the route. The query's `rule` and `domain` narrow only the lists of keys.
pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let query = Query::parse(request, &["rule", "domain"], "only rule= and domain=")?;
    let summary = admin.summary();
    let gossip = &summary.gossip;
    let exact = ExactReport::of(admin);
    let selected = Vec::from_iter(select(admin, &query, true)?);
    let own_fields = json!({
        "samples_here": admin.samples().is_some_and(|all| all.keys.is_some()),
        "other_rules": peers_with_other_rules(gossip),
    });
    let replies = Replies::of(admin, survey);
    let started_ns = admin.events().map(|events| events.history().started_ns());
    let networks = networks::of(admin, &replies, reader);
    let clients = Clients::of(admin, reader);
    // For each busy network, the ban or exemption that covers it.
    let held = networks.busiest.iter().filter_map(|busy| {
        let held = clients.covering(busy.network.parse().ok()?);
        Some((busy.network.clone(), json!(held)))
    });
    let state = json!({
        "held_networks": held.collect::<Value>(),
        "clients": clients.rows(),
        "clients_total": clients.total(),
        // This changes at a restart, after which the console must not compare totals.
        "run": started_ns.unwrap_or(0).to_string(),
        "address": gossip.bound,
        "node": gossip.node,
        "networks": networks,
        "version": env!("CARGO_PKG_VERSION"),
        "uptime_ms": summary.uptime.as_millis(),
        "findings": health::findings(admin, &summary, gossip, survey, &replies),
        "events": health::totals::of_cluster(admin, &summary, gossip, &replies),
        "flags": summary.flags.iter().map(status::flag).collect::<Value>(),
        "members": merged(coverage(survey), own_fields),
        "keys": lists::of(admin, &selected, survey, reader),
        "has_token": reader == Reader::Trusted,
    });
    let rules =
        Streamed(Limit::all(admin).filter_map(|limit| rule(admin, exact.as_ref(), &limit, reader)));
    Ok(Response::json(200, &(state, rules)))
}

//! The `rules` and `keys` pages: each rule's statistics, and its busiest keys.

use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, Rule};
use gabion_table::Mem;
use serde_json::{json, Value};

use super::query::Query;
use super::{Request, Response};
use crate::in_flight::Usage;
use crate::instance::{Instance, Limit};
use crate::sampling::HALF_LIFE_S;
use crate::status::{self, Streamed};

/// How many keys are listed per rule by default.
pub const KEYS_SHOWN: usize = 20;

fn parse(request: &Request) -> Result<Query, Response> {
    let usage = "only rule=, domain= and top=";
    Query::parse(request, &["rule", "domain", "top"], usage)
}

/// The limits that a query selects. Overrides belong to every domain, and are selected by name.
fn select<'a, I: Instance>(
    instance: &'a I,
    query: &'a Query,
    overrides: bool,
) -> Result<impl Iterator<Item = Limit<'a, I::Mem>> + Clone, Response> {
    let (name, domain) = (query.one("rule")?, query.one("domain")?);
    let selected = Limit::all(instance).filter(move |limit| match limit.rule {
        Some(rule) => {
            name.is_none_or(|n| n == rule.name) && domain.is_none_or(|d| d == rule.domain)
        }
        None => overrides && name == Some(&limit.name),
    });
    if name.or(domain).is_none() || selected.clone().next().is_some() {
        return Ok(selected);
    }
    let names = instance.rules().rules().iter().map(|rule| &*rule.name);
    let hint = name.and_then(|name| nearest(name, names));
    let hint = hint.map_or(String::new(), |name| format!(", did you mean `{name}`?"));
    let advice = match name.is_some_and(|name| name.starts_with("override:")) {
        true => "limit overrides are under `overrides` in GET /snapshot",
        false => "GET /rules lists all",
    };
    let error = format!("no rule has that name and domain{hint}; {advice}");
    Err(Response::error(404, error))
}

pub(super) fn rules(instance: &impl Instance, request: &Request) -> Result<Response, Response> {
    let (query, now_ns) = (parse(request)?, instance.now_ns());
    let selected = select(instance, &query, false)?;
    let rows_max = Limit::scan_budget(selected.clone(), now_ns);
    let rules = selected.filter_map(|limit| {
        let mut rule = status::rule(instance, limit.index)?;
        rule["live_keys"] = limit.live_keys(now_ns, rows_max).into();
        rule["live_keys_exact"] =
            (rows_max >= limit.capacity() || !limit.needs_scan(now_ns)).into();
        Some(rule)
    });
    let rules = Streamed(rules);
    Ok(Response::json(200, &rules))
}

/// A key's hits after refunds, plus what requests in flight hold.
fn used(limit: &Limit<'_, impl Mem>, slots: Option<&Usage>, key: Key, now_ns: u64) -> Option<u64> {
    let ((table, at), unit) = (limit.state.table?, limit.rule.map_or(1, Rule::unit));
    let charged = table.read(at, key, now_ns).used;
    let units = charged.saturating_sub(table.refunded(at, key, now_ns));
    let units = units + slots.map_or(0, |slots| slots.of_key(key));
    let [rest, refunded] =
        [key, key.refunds()].map(|key| u64::from(table.remainder(at, key, now_ns)));
    Some((units * u64::from(unit) + rest).saturating_sub(refunded))
}

pub(super) fn keys(instance: &impl Instance, request: &Request) -> Result<Response, Response> {
    let query = parse(request)?;
    let count = query.number("top")?.unwrap_or(KEYS_SHOWN);
    let named = query.one("rule")?.is_some();
    let Some((samples, sketches)) = instance.samples().and_then(|s| Some((s, s.keys.as_ref()?)))
    else {
        let error = "keys are not sampled on this member: observe.keys is false, or \
                     Builder::sample_keys was not called";
        return Err(Response::error(404, error));
    };
    let (now_ns, mono_ns) = (instance.now_ns(), gabion_driver::monotonic_ns());
    let slots = instance.slots();
    let rules = select(instance, &query, true)?.filter_map(|limit| {
        let top = sketches.top(&limit.identity, limit.state.generation, count, mono_ns);
        let keys = top.keys.iter().map(|key| {
            let wide = limit.rule.filter(|_| key.limit == u32::MAX);
            json!({
                "key": key.text,
                "hits": key.hits,
                "hits_error": key.hits_error,
                "over_limit": key.over,
                "used": used(&limit, slots.as_ref(), key.key, now_ns),
                "limit": wide.map_or(key.limit.into(), Rule::full_limit),
            })
        });
        (named || top.held > 0).then(|| {
            json!({
                "rule": limit.name,
                "domain": limit.domain,
                "keys_held": top.held,
                "keys": keys.collect::<Value>(),
            })
        })
    });
    let page = json!({
        "sample_every": samples.every,
        "half_life_s": HALF_LIFE_S,
        "values": if samples.formatter.shows_values() { "shown" } else { "hashed" },
        "rules": rules.collect::<Value>(),
    });
    Ok(Response::json(200, &page))
}

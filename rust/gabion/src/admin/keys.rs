//! The pages that list rules with their statistics, and their busiest, denied or banned keys.

use std::cmp::Reverse;

use gabion_rule::denied::{Scope, RECENT_MS};
use gabion_rule::internal::own_limits;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, Rule};
use gabion_table::Mem;
use serde_json::{json, Value};

use super::known::{Known, Listed};
use super::query::Query;
use super::usage::most_of_listed;
use super::{Admin, Request, Response};
use crate::in_flight::Usage;
use crate::instance::{Instance, Limit};
use crate::sampling::HALF_LIFE_S;
use crate::status::{self, Streamed};

/// How many of a rule's busiest keys are listed by default.
pub const KEYS_SHOWN: usize = 20;
/// The same for its denied keys.
const DENIED_SHOWN: usize = 1_000;

fn parse(request: &Request) -> Result<Query, Response> {
    let usage = "only rule=, domain= and top=";
    Query::parse(request, &["rule", "domain", "top"], usage)
}

/// The limits that a query selects. Overrides belong to every domain, and are selected by name.
pub(super) fn select<'a, I: Instance>(
    instance: &'a I,
    query: &'a Query,
    overrides: bool,
) -> Result<impl Iterator<Item = Limit<'a, I::Mem>> + Clone, Response> {
    let (name, domain) = (query.one("rule")?, query.one("domain")?);
    let selected = Limit::all(instance).filter(move |limit| match limit.rule {
        Some(rule) => {
            name.is_none_or(|n| n == rule.name) && domain.is_none_or(|d| d == rule.domain)
        }
        None => overrides && name.map_or(domain.is_none(), |n| n == limit.name),
    });
    if name.or(domain).is_none() || selected.clone().next().is_some() {
        return Ok(selected);
    }
    let names = instance.rules().rules().iter().map(|rule| &*rule.name);
    let hint = name.and_then(|name| nearest(name, names).filter(|near| *near != name));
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

/// A key's hits after refunds, plus what requests in flight hold. `scale` is that of its rate, if
/// its bucket counts parts.
pub(super) fn used(
    limit: &Limit<'_, impl Mem>,
    slots: Option<&Usage>,
    (key, scale): (Key, Option<u32>),
    now_ns: u64,
) -> Option<u64> {
    let ((table, at), unit) = (limit.state.table?, limit.rule.map_or(1, Rule::unit));
    let charged = table.read(at, key, now_ns).used;
    let units = charged.saturating_sub(table.refunded(at, key, now_ns));
    let units = units + slots.map_or(0, |slots| slots.of_key(key));
    let [rest, refunded] =
        [key, key.refunds()].map(|key| u64::from(table.remainder(at, key, now_ns)));
    let scale = scale.or(limit.rule.map(own_limits::default_scale));
    let used = (units * u64::from(unit) + rest).saturating_sub(refunded);
    Some(used.div_ceil(scale.unwrap_or(1).max(1).into()))
}

/// Which keys a page lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// The busiest, then the other denied ones.
    Busiest,
    Denied,
    Banned,
    Exempt,
}

impl Listing {
    /// Keeps a page's keys, in its order. `top` is the query's.
    fn arrange(self, keys: &mut Vec<Known>, top: Option<usize>) {
        let busiest = match self {
            Listing::Busiest => top.unwrap_or(KEYS_SHOWN),
            _ => 0,
        };
        let rank = |known: &Known| Some(known.sampled.as_ref()?.0).filter(|rank| *rank < busiest);
        keys.retain(|known| match self {
            Listing::Banned => known.banned_for_ms.is_some(),
            Listing::Exempt => known.exempt_for_ms.is_some(),
            _ => rank(known).is_some() || known.scope.is_some(),
        });
        keys.sort_by_cached_key(|known| {
            let weight = Reverse((known.banned_for_ms.is_some(), known.denials));
            (rank(known).unwrap_or(busiest), weight, known.text.clone())
        });
        keys.truncate(top.unwrap_or(busiest + DENIED_SHOWN));
    }
}

fn item<M: Mem>(limit: &Limit<'_, M>, known: &Known, used: Option<u64>, now_ms: u64) -> Value {
    let sampled = known.sampled.as_ref().map(|(_, sampled)| sampled);
    let wide = limit.rule.filter(|_| known.limit == u32::MAX);
    let own = limit.rule.filter(|_| known.limit == 0).or(wide);
    let age_s = now_ms.saturating_sub(known.denied_ms) / 1_000;
    json!({
        "key": known.text,
        "hits": sampled.map_or(0, |sampled| sampled.hits).max(known.denials),
        "hits_error": sampled.map_or(0, |sampled| sampled.hits_error),
        "over_limit": known.denials,
        "last_denied_s": (known.denials > 0).then_some(age_s),
        "banned_s": known.banned_for_ms.map(|ms| ms.div_ceil(1_000)),
        "exempt_s": known.exempt_for_ms.map(|ms| ms.div_ceil(1_000)),
        "by_hand": known.is_manual,
        "dry_run": known.scope.is_some_and(Scope::is_dry_run),
        "used": used,
        "limit": own.map_or(known.limit.into(), Rule::full_limit),
    })
}

pub(super) fn keys(
    admin: &impl Admin,
    request: &Request,
    listing: Listing,
) -> Result<Response, Response> {
    let query = parse(request)?;
    let (top, named) = (query.number("top")?, query.one("rule")?.is_some());
    let samples = admin.samples().filter(|samples| samples.keys.is_some());
    if samples.is_none() && listing == Listing::Busiest {
        let error = "keys are not sampled on this member: observe.keys is false, or \
                     Builder::sample_keys was not called";
        return Err(Response::error(404, error));
    }
    let (listed, slots, now_ns) = (Listed::of(admin), admin.slots(), admin.now_ns());
    let rules = select(admin, &query, listing != Listing::Busiest || named)?.filter_map(|limit| {
        let mut keys = listed.keys(admin, &limit);
        let count = |has: fn(&Known) -> bool| keys.iter().filter(|known| has(known)).count();
        let mut rule = json!({
            "rule": limit.name,
            "domain": limit.domain,
            "keys_held": keys.len(),
            "keys_denied": count(|known| known.scope.is_some()),
            "keys_banned": count(|known| known.banned_for_ms.is_some()),
        });
        let is_wanted = named || listing == Listing::Busiest && !keys.is_empty();
        listing.arrange(&mut keys, top);
        let items = keys.iter().map(|known| {
            let scaled = limit
                .rule
                .filter(|rule| known.limit > 0 && own_limits::is_scaled(rule));
            let scale = scaled.map(|rule| own_limits::kept_of(rule, known.limit));
            let own = most_of_listed(admin, &limit, known);
            let scale = own.map_or(scale, |(_, scale)| scale);
            let used = used(&limit, slots.as_ref(), (known.key, scale), now_ns);
            let mut item = item(&limit, known, used, listed.now_ms);
            own.inspect(|(most, _)| item["limit"] = (*most).into());
            item
        });
        rule["keys"] = items.collect();
        (is_wanted || !keys.is_empty()).then_some(rule)
    });
    let mut page = json!({"denied_within_s": RECENT_MS / 1_000, "rules": rules.collect::<Value>()});
    if let Some(samples) = samples {
        let is_shown = samples.formatter.shows_values();
        page["sample_every"] = samples.every.into();
        page["half_life_s"] = HALF_LIFE_S.into();
        page["values"] = if is_shown { "shown" } else { "hashed" }.into();
    }
    Ok(Response::json(200, &page))
}

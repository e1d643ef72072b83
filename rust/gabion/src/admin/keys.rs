//! The pages that list rules with their statistics, and their busiest, denied or banned keys.

use std::cmp::Reverse;

use gabion_driver::internal::Gap;
use gabion_rule::denied::{Scope, RECENT_MS};
use gabion_rule::internal::own_limits;
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, Rule};
use gabion_table::Mem;
use serde_json::{json, Value};

use super::known::{Known, Listed};
use super::query::Query;
use super::reader::Reader;
use super::target::reference;
use super::usage::most_of_listed;
use super::{Admin, Request, Response};
use crate::in_flight::Usage;
use crate::instance::{Instance, Limit};
use crate::internal::survey::{coverage, Question, Survey};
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

/// The query of `/keys`, and whose requests it ranks the keys by.
fn parse_busiest(request: &Request) -> Result<(Query, Load), Response> {
    let usage = "only rule=, domain=, top= and scope=cluster or scope=member";
    let query = Query::parse(request, &["rule", "domain", "top", "scope"], usage)?;
    match query.one("scope")? {
        None | Some("cluster") => Ok((query, Load::Cluster)),
        Some("member") => Ok((query, Load::Member)),
        Some(_) => Err(query.error("that scope is not known")),
    }
}

/// Whose sampled hits a page shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Cluster,
    Member,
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
        let rank = |known: &Known| known.rank.filter(|rank| *rank < busiest);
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

pub(super) fn item<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
    now_ms: u64,
) -> Value {
    let scaled = limit.rule.filter(|rule| own_limits::is_scaled(rule));
    let scaled = scaled.filter(|_| known.limit > 0);
    let scale = scaled.map(|rule| own_limits::kept_of(rule, known.limit));
    let is_the_rules = [0, u32::MAX].contains(&known.limit);
    let most = (limit.rule.filter(|_| is_the_rules)).map_or(known.limit.into(), Rule::full_limit);
    let (most, scale) = most_of_listed(admin, limit, known).unwrap_or((most, scale));
    let age_s = now_ms.saturating_sub(known.denied_ms) / 1_000;
    json!({
        "key": known.text,
        "hits": known.hits.max(known.denials),
        "hits_error": known.hits_error,
        "over_limit": known.denials,
        "last_denied_s": (known.denials > 0).then_some(age_s),
        "banned_s": known.banned_for_ms.map(|ms| ms.div_ceil(1_000)),
        "exempt_s": known.exempt_for_ms.map(|ms| ms.div_ceil(1_000)),
        "by_hand": known.is_manual,
        "dry_run": known.scope.is_some_and(Scope::is_dry_run),
        "used": used(limit, admin.slots().as_ref(), (known.key, scale), admin.now_ns()),
        "limit": most,
    })
}

/// What to ask the peers for a page of the busiest keys; `None` if the request is faulty, or is
/// about this member only.
pub(super) fn question(admin: &impl Admin, request: &Request, shown: usize) -> Option<Question> {
    let Ok((query, Load::Cluster)) = parse_busiest(request) else {
        return None;
    };
    let mut selected = select(admin, &query, true).ok()?;
    let first = selected.next()?.counters();
    let top = query.number("top").ok()?.unwrap_or(shown);
    Some(Question {
        counters: selected
            .all(|limit| limit.counters() == first)
            .then_some(first),
        // A key can lead the cluster without leading any member.
        per_rule: top
            .max(shown)
            .saturating_mul(2)
            .try_into()
            .unwrap_or(u8::MAX),
        most: u8::MAX,
    })
}

pub(super) fn keys(
    admin: &impl Admin,
    request: &Request,
    listing: Listing,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let (query, load) = match listing {
        Listing::Busiest => parse_busiest(request)?,
        _ => (parse(request)?, Load::Member),
    };
    let top = query.number("top")?;
    let named = query.one("rule")?.is_some();
    let samples = admin.samples().filter(|samples| samples.keys.is_some());
    let unsampled = survey.gaps.iter().filter(|(_, gap)| *gap != Gap::NoAnswer);
    if samples.is_none() && listing == Listing::Busiest && unsampled.count() == survey.peers {
        let error = "keys are not sampled on this member: observe.keys is false, or \
                     Builder::sample_keys was not called";
        return Err(Response::error(404, error));
    }
    let listed = Listed::of(admin).with(survey).seen_by(reader);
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
        for known in keys.iter_mut().filter(|known| known.is_hearsay) {
            known.text = reference(admin, &limit, known);
        }
        let items = keys.iter();
        rule["keys"] = (items.map(|known| item(admin, &limit, known, listed.now_ms))).collect();
        (is_wanted || !keys.is_empty()).then_some(rule)
    });
    let mut page = json!({"denied_within_s": RECENT_MS / 1_000, "rules": rules.collect::<Value>()});
    if load == Load::Cluster {
        page["members"] = coverage(survey);
    }
    if let Some(samples) = samples {
        let is_shown = samples.formatter.shows_values();
        page["sample_every"] = samples.every.into();
        page["half_life_s"] = HALF_LIFE_S.into();
        page["values"] = if is_shown { "shown" } else { "hashed" }.into();
    }
    Ok(Response::json(200, &page))
}

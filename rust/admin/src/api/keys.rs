//! The pages that list rules with their statistics, and their busiest, denied or banned keys.

use std::cmp::Reverse;

use gabion_driver::internal::Gap;
use gabion_observe::masking::masked_limiter;
use gabion_observe::sampling::HALF_LIFE_S;
use gabion_pipeline::lifecycle::Plans;
use gabion_rule::denied::{RECENT_MS, Scope};
use gabion_rule::manual::Kind;
use gabion_rule::own_limits::rows::{self, Tally};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Key, Rule, own_limits};
use gabion_table::Mem;

use super::error::ErrorCode;
use super::inquiry::Replies;
use super::known::{Known, Listed};
use super::networks;
use super::query::Query;
use super::quota::{Quota, limit_of_listed};
use super::target::reference;
use super::{Admin, Request, Response, clients};
use crate::instance::{Instance, Limit};
use crate::reader::Reader;
use crate::reply::{Coverage, KeyList, ListedKey, RuleKeys};
use crate::slots::Usage;
use crate::status::{self, Streamed};
use crate::survey::{Question, Survey};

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

/// A rule whose name is masked also answers to the whole one, which is that of its limiter.
fn is_named(rule: &Rule, name: &str) -> bool {
    rule.name == name || (rule.limiter == name && masked_limiter(rule) != name)
}

/// The limits that a query selects. Overrides belong to every domain, and are selected by name.
pub(super) fn select<'a, I: Instance>(
    instance: &'a I,
    query: &'a Query,
    overrides: bool,
) -> Result<impl Iterator<Item = Limit<'a, I::Mem>> + Clone, Response> {
    let name = query.one("rule")?;
    let domain = query.one("domain")?;
    let selected = Limit::all(instance).filter(move |limit| match limit.rule {
        Some(rule) => {
            name.is_none_or(|name| is_named(rule, name))
                && domain.is_none_or(|domain| domain == rule.domain)
        }
        None => overrides && name.map_or(domain.is_none(), |name| name == limit.name),
    });
    if name.or(domain).is_none() || selected.clone().next().is_some() {
        return Ok(selected);
    }
    let names = instance.rules().rules().iter().map(|rule| &*rule.name);
    let hint = name.and_then(|name| nearest(name, names).filter(|near| *near != name));
    let hint = hint.map_or(String::new(), |name| format!(", did you mean `{name}`?"));
    let advice = if name.is_some_and(|name| name.starts_with("override:")) {
        "limit overrides are under `overrides` in GET /snapshot"
    } else {
        "GET /rules lists all"
    };
    let error = format!("no rule has that name and domain{hint}; {advice}");
    Err(Response::coded(404, ErrorCode::UnknownRule, error))
}

pub(super) fn rules(
    instance: &impl Instance,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let query = parse(request)?;
    let now_ns = instance.now_ns();
    let selected = select(instance, &query, false)?;
    let rows_max = Limit::scan_budget(selected.clone(), now_ns);
    let rules = selected.filter_map(|limit| {
        let mut rule = status::rule_for(instance, limit.index, reader)?;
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
    key: Key,
    scale: Option<u32>,
    now_ns: u64,
) -> Option<u64> {
    let (table, at) = limit.state.table?;
    if let Some(plans) = plans_of(limit, key, scale, now_ns) {
        return Some(plans.used(|row| held(slots, row)));
    }
    let unit = limit.rule.map_or(1, Rule::unit);
    let held = held(slots, key) * u64::from(unit) + held(slots, Tally::Fine.key(key));
    Some(rows::used(&table.rows_at(at, now_ns), key, unit).saturating_add(held))
}

fn held(slots: Option<&Usage>, row: Key) -> u64 {
    slots.map_or(0, |slots| slots.of_key(row))
}

/// A key's buckets, if its rule counts parts. Without a `scale`, its largest plan is read.
pub(super) fn plans_of<'l, M: Mem>(
    limit: &Limit<'l, M>,
    key: Key,
    scale: Option<u32>,
    now_ns: u64,
) -> Option<Plans<'l, M>> {
    let (table, at) = limit.state.table?;
    let rule = limit.rule.filter(|rule| own_limits::is_scaled(rule))?;
    let mut scale = scale.filter(|scale| (1..u32::MAX).contains(scale));
    if scale.is_none() {
        table.each_plan(at, key, now_ns, &mut |plan, _| {
            scale = Some(scale.map_or(plan.scale, |least| least.min(plan.scale)));
        });
    }
    let scale = scale.unwrap_or_else(|| own_limits::default_scale(rule));
    Some(Plans::find(table, at, key, scale, now_ns))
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
        keys.retain(|known| match self {
            Listing::Banned => known.banned_for_ms.is_some(),
            Listing::Exempt => known.exempt_for_ms.is_some(),
            _ => known.rank.is_some_and(|rank| rank < busiest) || known.scope.is_some(),
        });
        keys.sort_by_cached_key(|known| {
            let weight = Reverse((known.banned_for_ms.is_some(), known.denials));
            let rank = known.rank.map_or(busiest, |rank| rank.min(busiest));
            (rank, weight, known.text.clone())
        });
        keys.truncate(top.unwrap_or(busiest + DENIED_SHOWN));
    }
}

pub(super) fn item<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
    now_ms: u64,
) -> ListedKey {
    let quota = Quota::of(limit_of_listed(admin, limit, known)).unwrap_or(Quota::UNLIMITED);
    let age_s = now_ms.saturating_sub(known.denied_ms) / 1_000;
    let slots = admin.slots();
    ListedKey {
        key: known.text.clone(),
        hits: known.hits.max(known.denials),
        hits_error: known.hits_error,
        over_limit: known.denials,
        last_denied_s: (known.denials > 0).then_some(age_s),
        banned_s: known.banned_for_ms.map(|ms| ms.div_ceil(1_000)),
        exempt_s: known.exempt_for_ms.map(|ms| ms.div_ceil(1_000)),
        by_hand: Some(known.is_manual),
        since_unix_s: known.is_manual.then_some(known.given_ms / 1_000),
        reason: known.reason.clone(),
        dry_run: known.scope.is_some_and(Scope::is_dry_run),
        used: used(
            limit,
            slots.as_ref(),
            known.key,
            quota.scale,
            admin.now_ns(),
        ),
        limit: quota.most,
    }
}

/// The peers that a survey lacks, by reason, with the number of members.
pub(super) fn coverage(survey: &Survey) -> Coverage {
    Coverage {
        count: survey.peers as u64 + 1,
        no_answer: peers_with(survey, Gap::NoAnswer),
        earlier_release: peers_with(survey, Gap::EarlierRelease),
        no_samples: peers_with(survey, Gap::NoSamples),
        other_secret: peers_with(survey, Gap::OtherSecret),
    }
}

/// The addresses of the peers whose keys are missing for this reason.
pub(super) fn peers_with(survey: &Survey, gap: Gap) -> Vec<String> {
    let peers = survey.gaps.iter().filter(|(_, own)| *own == gap);
    peers.map(|(address, _)| address.to_string()).collect()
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
        return Err(Response::coded(404, ErrorCode::NotSampled, error));
    }
    let listed = Listed::of(admin).with(survey).seen_by(reader);
    let mut rules = Vec::new();
    for limit in select(admin, &query, listing != Listing::Busiest || named)? {
        let rule = keys_of_rule(admin, &limit, &listed, listing, top);
        let has_busiest = listing == Listing::Busiest && rule.keys_held > 0;
        if named || has_busiest || !rule.keys.is_empty() {
            rules.push(rule);
        }
    }
    let clients = match listing {
        _ if named || query.one("domain")?.is_some() => None,
        Listing::Banned => Some(clients::listed(admin, Kind::Ban, reader)),
        Listing::Exempt => Some(clients::listed(admin, Kind::Exemption, reader)),
        Listing::Busiest | Listing::Denied => None,
    };
    let mut page = KeyList {
        clients,
        denied_within_s: RECENT_MS / 1_000,
        rules,
        members: (load == Load::Cluster).then(|| coverage(survey)),
        sample_every: None,
        half_life_s: None,
        values: None,
    };
    if let Some(samples) = samples {
        let is_shown = samples.formatter.shows_values();
        page.sample_every = Some(samples.every.into());
        page.half_life_s = Some(HALF_LIFE_S);
        page.values = Some(if is_shown { "shown" } else { "hashed" }.to_owned());
    }
    let mut page = serde_json::json!(page);
    if load == Load::Cluster {
        let networks = networks::of(admin, &Replies::of(admin, survey), reader);
        page["networks"] = serde_json::json!(networks);
    }
    Ok(Response::reply(page))
}

fn keys_of_rule<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    listed: &Listed,
    listing: Listing,
    top: Option<usize>,
) -> RuleKeys {
    let mut keys = listed.keys(admin, limit);
    let denied = keys.iter().filter(|known| known.scope.is_some());
    let banned = keys.iter().filter(|known| known.banned_for_ms.is_some());
    let mut rule = RuleKeys {
        rule: limit.name.to_string(),
        domain: limit.domain.to_owned(),
        keys_held: keys.len() as u64,
        keys_denied: denied.count() as u64,
        keys_banned: banned.count() as u64,
        keys: Vec::new(),
    };
    listing.arrange(&mut keys, top);
    for mut known in keys {
        if known.is_only_surveyed {
            known.text = reference(admin, limit, &known);
        }
        rule.keys.push(item(admin, limit, &known, listed.now_ms));
    }
    rule
}

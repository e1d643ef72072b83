//! The pages `/rules`, `/keys`, `/denied`, `/bans` and `/exemptions`.
//!
//! Denials and bans are replicated, so any member has them all. Samples of the busiest keys are
//! not, so `/keys` needs a survey of the peers.

use std::cmp::Reverse;

use gabion_driver::Gap;
use gabion_observe::sampling::HALF_LIFE_S;
use gabion_rule::denied::RECENT_MS;
use gabion_rule::manual::Kind;

use crate::exact::ExactReport;
use crate::instance::{Instance, Limit};
use crate::keys::known::{Known, Listed};
use crate::keys::target::reference;
use crate::keys::{clients, item, select};
use crate::peers::{Replies, networks};
use crate::reader::Reader;
use crate::reply::{KeyList, RuleKeys};
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::status::{self, Streamed};
use crate::survey::{Question, Survey, coverage};

/// How many of a rule's busiest keys are listed by default.
pub(crate) const KEYS_SHOWN: usize = 20;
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

/// Answers `GET /rules`. The live keys of a large table are estimated from a bounded scan.
pub(crate) fn rules(
    instance: &dyn Instance,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let query = parse(request)?;
    let now = instance.now();
    let selected = select(instance, &query, false)?;
    let rows_max = Limit::scan_budget(selected.clone(), now);
    let exact = ExactReport::of(instance);
    let rules = selected.filter_map(|limit| {
        let mut rule = status::rule_for(instance, exact.as_ref(), limit.index, reader)?;
        rule["live_keys"] = limit.live_keys(now, rows_max).into();
        rule["live_keys_exact"] = (rows_max >= limit.capacity() || !limit.needs_scan(now)).into();
        Some(rule)
    });
    let rules = Streamed(rules);
    Ok(Response::json(200, &rules))
}

/// Which keys a page lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    /// The busiest, then the other denied ones.
    Busiest,
    /// The keys that were denied lately, or are banned.
    Denied,
    /// The keys that a rule or an operator has banned.
    Banned,
    /// The keys that an operator has exempted.
    Exempt,
}

impl Listing {
    /// Keeps the keys that this page lists, and sorts them. `top` is the query's limit on their
    /// number. The busiest keys come first, by rank, then banned keys, then the most denied.
    fn arrange(self, keys: &mut Vec<Known>, top: Option<usize>) {
        let busiest = match self {
            Listing::Busiest => top.unwrap_or(KEYS_SHOWN),
            _ => 0,
        };
        keys.retain(|known| match self {
            Listing::Banned => known.banned_for_ms.is_some(),
            Listing::Exempt => known.exempt_for_ms.is_some(),
            // A key has a scope if it has been denied or banned.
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

/// What to ask the peers for a page of the busiest keys; `None` if the request is faulty, or is
/// about this member only.
///
/// `shown` is the page's default number of keys for each rule.
pub(crate) fn question(admin: &dyn Admin, request: &Request, shown: usize) -> Option<Question> {
    let Ok((query, Load::Cluster)) = parse_busiest(request) else {
        return None;
    };
    let mut selected = select(admin, &query, true).ok()?;
    let first = selected.next()?.counters();
    let top = query.number("top").ok()?.unwrap_or(shown);
    Some(Question {
        // A question names one rule's counters or all, so any wider selection asks about all.
        counters: selected
            .all(|limit| limit.counters() == first)
            .then_some(first),
        // Peers send twice as many, since a key can lead the cluster without leading any member.
        per_rule: top
            .max(shown)
            .saturating_mul(2)
            .try_into()
            .unwrap_or(u8::MAX),
        most: u8::MAX,
    })
}

/// Answers `/keys`, `/denied`, `/bans` or `/exemptions`. `reader` says how much of each key the
/// caller may see.
pub(crate) fn keys(
    admin: &dyn Admin,
    request: &Request,
    listing: Listing,
    survey: &Survey,
    reader: Reader,
) -> Result<Response, Response> {
    let (query, load) = match listing {
        Listing::Busiest => parse_busiest(request)?,
        // These lists are replicated, so no peer was asked.
        _ => (parse(request)?, Load::Member),
    };
    let top = query.number("top")?;
    let named = query.one("rule")?.is_some();
    let samples = admin.samples().filter(|samples| samples.keys.is_some());
    // The page is refused only if no member can have samples. A silent peer may have some.
    let unsampled = survey.gaps.iter().filter(|(_, gap)| *gap != Gap::NoAnswer);
    if samples.is_none() && listing == Listing::Busiest && unsampled.count() == survey.peers {
        let error = "keys are not sampled on this member: observe.keys is false, or \
                     Builder::sample_keys was not called";
        return Err(Response::coded(404, ErrorCode::NotSampled, error));
    }
    let listed = Listed::of(admin).with(survey).seen_by(reader);
    let mut rules = Vec::new();
    // `/keys` includes the limits that callers send with requests only if it names a rule.
    for limit in select(admin, &query, listing != Listing::Busiest || named)? {
        let rule = keys_of_rule(admin, &limit, &listed, listing, top);
        // A rule without keys is left out, unless the query names it.
        let has_busiest = listing == Listing::Busiest && rule.keys_held > 0;
        if named || has_busiest || !rule.keys.is_empty() {
            rules.push(rule);
        }
    }
    // The bans of networks hold under all rules, so a page about some rules leaves them out.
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

fn keys_of_rule(
    admin: &dyn Admin,
    limit: &Limit<'_>,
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
        // Only a peer has sampled this key, so a later command cannot find it in this member's
        // lists. Its hash is appended, unless the text alone hashes to the key.
        if known.is_only_surveyed {
            known.text = reference(admin, limit, &known);
        }
        rule.keys.push(item(admin, limit, &known, listed.now_ms));
    }
    rule
}

//! The `usage` page: what one key, or every key of a lookup, has used. It charges nothing.

use gabion_admit::Plan;
use gabion_rule::attributes::{Attribute, Derivation};
use gabion_rule::internal::attributes::{excludes, follows, with_given};
use gabion_rule::internal::lists::list_of;
use gabion_rule::internal::manual::Kind;
use gabion_rule::internal::own_limits::{self, OwnLimit};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Entries, Key, KeyHasher, Matching, Mode, Rule, RuleIdx};
use serde_json::{json, Value};

use super::keys::used;
use super::known::{Known, Listed};
use super::query::{parse_descriptor, Query};
use super::reader::Reader;
use super::target::{borrowed, is_banned, Target};
use super::{Admin, Request, Response};
use crate::in_flight::Usage;
use crate::instance::Limit;
use crate::internal::usage_csv;
use crate::pipeline::Entry;

const SECOND_NS: u64 = 1_000_000_000;
/// The most keys in one response, which bounds how long it holds an nginx worker.
const PAGE_KEYS: usize = 10_000;
const USAGE: &str = "GET /usage?rule=NAME&entry=KEY=VALUE for one key, or ?lookup=NAME for all of \
                     its keys, with &rule=NAME, &domain=D, &offset=N, &format=csv";

/// The limit of a request with these attributes; `None` if that is not known.
fn limit_of<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    given: &[Entry<'_>],
) -> Option<OwnLimit> {
    let rules = admin.rules();
    let index = RuleIdx::try_from(limit.index).ok()?;
    let entries = Entries {
        entries: given,
        has_query: false,
    };
    match (limit.rule?.mode, limit.rule?.matching) {
        (Mode::DenyAll, _) => Some(OwnLimit::Zero),
        (Mode::Unlimited | Mode::Disabled, _) => Some(OwnLimit::Unlimited),
        (_, Matching::Request) => with_given(rules, given, |values| {
            own_limits::of_request(rules, index, values, |_| {})
        }),
        _ => own_limits::of_request(rules, index, &entries, |_| {}),
    }
}

/// The most that a key may use, and the parts that a hit takes if its bucket counts those.
fn most_of(own: Option<OwnLimit>) -> (Option<u64>, Option<u32>) {
    match own {
        Some(OwnLimit::Zero) => (Some(0), None),
        Some(OwnLimit::Window { hits, .. }) => (Some(hits), None),
        Some(OwnLimit::Bucket { burst, scale }) => (Some(burst.into()), Some(scale)),
        Some(OwnLimit::Unlimited) | None => (None, None),
    }
}

/// As [`most_of`] for a listed key, if its text tells its limit. A sample may predate a change.
pub(super) fn most_of_listed<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
) -> Option<(u64, Option<u32>)> {
    let rule = limit.rule?;
    let rules = admin.rules();
    let tiers = rule.tiers.as_ref()?;
    let text = known.hidden_text.as_ref().unwrap_or(&known.text);
    let entries = parse_descriptor(text.as_bytes()).ok()?;
    let entries = borrowed(&entries);
    let (hasher, _) = admin.locate(limit.index)?;
    let key = rules.key(
        &hasher,
        limit.index.try_into().ok()?,
        &entries,
        limit.state.generation,
    );
    let is_known = |name| entries.iter().any(|(own, _)| follows(rules, name, own));
    let is_told = key == Some(known.key)
        && is_known(tiers.by())
        && own_limits::limit_from(rule).is_none_or(is_known);
    let (most, scale) = most_of(limit_of(admin, limit, &entries).filter(|_| is_told));
    Some((most?, scale))
}

/// The value of the lookup that sets a key's limit.
fn value_of(admin: &impl Admin, rule: &Rule, given: &[Entry<'_>]) -> Option<String> {
    let names = [
        own_limits::limit_from(rule),
        Some(rule.tiers.as_ref()?.by()),
    ];
    let mut all = admin.rules().attributes().attributes().iter();
    let attribute = all.find(|own| names.contains(&Some(own.name.as_bytes())))?;
    let Derivation::Lookup { from, values } = &attribute.derivation else {
        return None;
    };
    let (_, key) = given.iter().find(|(name, _)| *name == from.as_bytes())?;
    match list_of(attribute) {
        Some(list) => Some(String::from_utf8_lossy(list.snapshot()?.get(key)?).into()),
        None => values.get(key).map(str::to_owned),
    }
}

/// One moment of a member.
pub(super) struct Meters<'a, A> {
    admin: &'a A,
    slots: Option<Usage>,
    now_ns: u64,
    reader: Reader,
}

impl<'a, A: Admin> Meters<'a, A> {
    pub(super) fn of(admin: &'a A, reader: Reader) -> Self {
        Meters {
            admin,
            slots: admin.slots(),
            now_ns: admin.now_ns(),
            reader,
        }
    }

    /// The time until a window ends or a bucket is full again; `None` for requests in flight.
    fn reset_ns(&self, limit: &Limit<'_, A::Mem>, key: Key) -> Option<u64> {
        let (table, at) = limit.state.table?;
        let plan = table.plan(at)?;
        let reading = table.read(at, key, self.now_ns);
        match plan.as_bucket() {
            _ if limit.rule.is_some_and(|rule| rule.is_concurrency()) => None,
            Some(bucket) => Some(bucket.drain_ns(&reading, 0)),
            None if reading.used == 0 => Some(Plan::epoch_rest_ns(plan, self.now_ns)),
            None => Some(reading.reset_ns),
        }
    }

    pub(super) fn row(&self, limit: &Limit<'_, A::Mem>, key: Key, given: &[Entry<'_>]) -> Value {
        let own = limit_of(self.admin, limit, given);
        let (most, scale) = most_of(own);
        let now_ms = self.now_ns / 1_000_000;
        let manual = limit
            .denied_keys()
            .and_then(|keys| keys.manual(key, now_ms));
        let state = match manual {
            Some((Kind::Exemption, _)) => Some("exempt"),
            _ => is_banned(limit, key, now_ms).then_some("banned"),
        };
        let used = used(limit, self.slots.as_ref(), (key, scale), self.now_ns).unwrap_or(0);
        let reset_ns = self.reset_ns(limit, key);
        json!({
            "domain": limit.domain,
            "rule": limit.name,
            "state": state,
            "used": used,
            "limit": most,
            "unlimited": own == Some(OwnLimit::Unlimited),
            "remaining": most.map(|most| most.saturating_sub(used)),
            "reset_s": reset_ns.map(|ns| ns.div_ceil(SECOND_NS)),
            "reset_unix_s": reset_ns.map(|ns| (self.now_ns + ns).div_ceil(SECOND_NS)),
        })
    }

    /// A key as the reader may see it. That of one entry has no name.
    fn key_text(&self, limit: &Limit<'_, A::Mem>, key: Key, given: &[Entry<'_>]) -> String {
        let text = crate::explain::text(given);
        match (self.reader.substitute(&text, key, limit.rule), given) {
            (Some(substitute), _) => substitute,
            (None, [(_, value)]) => String::from_utf8_lossy(value).into(),
            (None, _) => text,
        }
    }

    fn of_key(&self, query: &Query) -> Result<Value, Response> {
        let target = Target::parse(query, self.admin.overrides())?;
        let counters = target.counters(self.admin, &Listed::empty(self.admin))?;
        let rows = counters.iter().map(|counter| {
            let limit = &counter.limit;
            let given = borrowed(&counter.entries);
            let mut row = self.row(limit, counter.key, &given);
            row["value"] = limit
                .rule
                .and_then(|rule| value_of(self.admin, rule, &given))
                .into();
            row["key"] = self.key_text(limit, counter.key, &given).into();
            row
        });
        Ok(json!({ "usage": rows.collect::<Value>() }))
    }

    /// The key under which a rule counts a request that has only this attribute.
    fn key_of(&self, (limit, hasher): &Rated<'_, A>, given: Entry<'_>) -> Option<Key> {
        let rules = self.admin.rules();
        let index = RuleIdx::try_from(limit.index).ok()?;
        let key = |entries: &[Entry<'_>]| rules.key(hasher, index, entries, limit.state.generation);
        match (limit.rule?.matching, &limit.rule?.descriptors[..]) {
            (_, []) => None,
            (Matching::Request, _) => with_given(rules, &[given], |values| {
                let applies = !excludes(rules, index, given.0, values);
                key(&rules.counted_by(index, values).filter(|_| applies)?)
            }),
            (_, [only]) if only.key == given.0 && only.value.matches(given.1) => key(&[given]),
            _ => None,
        }
    }

    fn of_lookup(&self, name: &str, query: &Query) -> Result<Value, Response> {
        let rule = query.one("rule")?;
        let domain = query.one("domain")?;
        let offset: usize = query.number("offset")?.unwrap_or(0);
        let selected = super::keys::select(self.admin, query, false)?;
        let rated = selected.filter_map(|limit| Some((self.admin.locate(limit.index)?.0, limit)));
        let rated = Vec::from_iter(rated.map(|(hasher, limit)| (limit, hasher)));
        let attribute = find_lookup(self.admin, name)?;
        let mut rows = Vec::new();
        let from = attribute.derivation.inputs().next();
        let from = from.unwrap_or_default().as_bytes();
        let (count, digest) = for_each_entry(attribute, offset, |text, value| {
            for each @ (limit, _) in &rated {
                let Some(key) = self.key_of(each, (from, text)) else {
                    continue;
                };
                let mut row = self.row(limit, key, &[(from, text)]);
                row["key"] = self.key_text(limit, key, &[(from, text)]).into();
                row["value"] = String::from_utf8_lossy(value).into();
                rows.push(row);
            }
        })?;
        if rows.is_empty() && offset == 0 && (1..=PAGE_KEYS).contains(&count) {
            let which = rule.or(domain).map_or("", |_| "such ");
            let from = String::from_utf8_lossy(from);
            let error = format!("no {which}rule counts by {from} alone, the keys of lookup {name}");
            return Err(Response::error(404, error));
        }
        let next = offset.saturating_add(PAGE_KEYS);
        Ok(json!({
            "lookup": name,
            "keys": count,
            "digest": digest.map(|digest| format!("{digest:016x}")),
            "next_offset": (next < count).then_some(next),
            "usage": rows,
        }))
    }
}

type Rated<'a, A> = (Limit<'a, <A as crate::instance::Instance>::Mem>, KeyHasher);

fn find_lookup<'a>(admin: &'a impl Admin, name: &str) -> Result<&'a Attribute, Response> {
    let all = admin.rules().attributes().attributes().iter();
    let all = Vec::from_iter(all.filter(|a| matches!(a.derivation, Derivation::Lookup { .. })));
    let found = all.iter().find(|attribute| attribute.name == name);
    found.copied().ok_or_else(|| {
        let near = nearest(name, all.iter().map(|attribute| &*attribute.name));
        let near = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
        Response::error(404, format!("there is no lookup {name}{near}"))
    })
}

/// Visits one page of a lookup. Returns its number of keys, and its digest if it has a source.
fn for_each_entry(
    attribute: &Attribute,
    offset: usize,
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<(usize, Option<u64>), Response> {
    let name = &attribute.name;
    match (list_of(attribute), &attribute.derivation) {
        (Some(list), _) if list.has_networks => {
            let error = format!("the keys of lookup {name} are networks, which have no usage");
            Err(Response::error(400, error))
        }
        (Some(list), _) => {
            let missing = || Response::error(503, format!("lookup {name} has not been loaded"));
            let copy = list.snapshot().ok_or_else(missing)?;
            for (key, _) in copy.keys(0).skip(offset).take(PAGE_KEYS) {
                visit(key, copy.get(key).unwrap_or_default());
            }
            let count = copy.count().try_into().unwrap_or(usize::MAX);
            Ok((count, Some(copy.digest())))
        }
        (None, Derivation::Lookup { values, .. }) => {
            let page = values.pairs().skip(offset).take(PAGE_KEYS);
            page.for_each(|(key, value)| visit(key.as_bytes(), value.as_bytes()));
            Ok((values.pairs().count(), None))
        }
        (None, _) => Ok((0, None)),
    }
}

pub(super) fn page(
    admin: &impl Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let known = [
        "rule", "limiter", "domain", "entry", "lookup", "offset", "format",
    ];
    let query = Query::parse(request, &known, USAGE)?;
    let accepts_csv = (request.accept.as_ref()).is_some_and(|types| types.contains("text/csv"));
    let is_csv = match query.one("format")? {
        None => accepts_csv,
        Some(format @ ("csv" | "json")) => format == "csv",
        Some(_) => return Err(query.error("format is json or csv")),
    };
    // Only who may write gets this far, and an invoice needs its keys whole.
    let reader = match reader {
        Reader::Anonymous => Reader::Trusted,
        other => other,
    };
    let meters = Meters::of(admin, reader);
    let page = match (query.one("lookup")?, query.all("entry").next()) {
        (Some(name), None) => meters.of_lookup(name, &query)?,
        (None, Some(_)) => meters.of_key(&query)?,
        _ => return Err(query.error("either a key or a lookup is needed")),
    };
    if !is_csv {
        return Ok(Response::json(200, &page));
    } else if page["next_offset"].is_u64() && query.one("offset")?.is_none() {
        let error = format!(
            "the lookup has {} keys, and a page {PAGE_KEYS}; ask for each with offset=0, \
             offset={PAGE_KEYS} and so on, or use gabiond usage --csv",
            page["keys"]
        );
        return Err(Response::error(400, error));
    }
    Ok(Response {
        status: 200,
        content_type: "text/csv; charset=utf-8",
        body: usage_csv::header() + &usage_csv::rows(&page),
    })
}

//! The `usage` page: what one key, or every key of a lookup, has used. It charges nothing.

use gabion_admit::Plan;
use gabion_rule::attributes::{Attribute, Derivation};
use gabion_rule::internal::attributes::{excludes, follows, with_given};
use gabion_rule::internal::lists::list_of;
use gabion_rule::internal::manual::Kind;
use gabion_rule::internal::own_limits::{self, OwnLimit};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{Entries, Key, KeyHasher, Matching, Mode, Rule, RuleIdx};

use super::commands::hint;
use super::error::ErrorCode;
use super::keys::{select, used};
use super::known::{Known, Listed};
use super::query::{parse_descriptor, Query};
use super::reader::Reader;
use super::reply::{KeyUsage, UsagePage};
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

/// What a key may use.
#[derive(Clone, Copy)]
pub(super) struct Quota {
    pub(super) most: u64,
    /// The parts that a hit takes, if its bucket counts those.
    pub(super) scale: Option<u32>,
}

impl Quota {
    /// `None` for an unlimited key.
    fn of(own: OwnLimit) -> Option<Self> {
        let (most, scale) = match own {
            OwnLimit::Zero => (0, None),
            OwnLimit::Window { hits, .. } => (hits, None),
            OwnLimit::Bucket { burst, scale } => (burst.into(), Some(scale)),
            OwnLimit::Unlimited => return None,
        };
        Some(Self { most, scale })
    }
}

/// The quota of a listed key, if its text tells its limit. A sample may predate a change.
pub(super) fn quota_of_listed<A: Admin>(
    admin: &A,
    limit: &Limit<'_, A::Mem>,
    known: &Known,
) -> Option<Quota> {
    let rule = limit.rule?;
    let rules = admin.rules();
    let tiers = rule.tiers.as_ref()?;
    let entries = parse_descriptor(known.stored_text().as_bytes()).ok()?;
    let entries = borrowed(&entries);
    let (hasher, _) = admin.locate(limit.index)?;
    let index = RuleIdx::try_from(limit.index).ok()?;
    if rules.key(&hasher, index, &entries, limit.state.generation) != Some(known.key) {
        return None;
    }
    for needed in std::iter::once(tiers.by()).chain(own_limits::limit_from(rule)) {
        if !entries.iter().any(|(name, _)| follows(rules, needed, name)) {
            return None;
        }
    }
    Quota::of(limit_of(admin, limit, &entries)?)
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
        if limit.rule.is_some_and(|rule| rule.is_concurrency()) {
            return None;
        }
        let (table, at) = limit.state.table?;
        let plan = table.plan(at)?;
        let reading = table.read(at, key, self.now_ns);
        match plan.as_bucket() {
            Some(bucket) => Some(bucket.drain_ns(&reading, 0)),
            None if reading.used == 0 => Some(Plan::epoch_rest_ns(plan, self.now_ns)),
            None => Some(reading.reset_ns),
        }
    }

    /// A key's usage, without its `value`.
    pub(super) fn row(&self, limit: &Limit<'_, A::Mem>, key: Key, given: &[Entry<'_>]) -> KeyUsage {
        let own = limit_of(self.admin, limit, given);
        let quota = own.and_then(Quota::of);
        let now_ms = self.now_ns / 1_000_000;
        let manual = limit
            .denied_keys()
            .and_then(|keys| keys.manual(key, now_ms));
        let state = match manual {
            Some((Kind::Exemption, _)) => Some("exempt"),
            _ => is_banned(limit, key, now_ms).then_some("banned"),
        };
        let scale = quota.and_then(|quota| quota.scale);
        let used = used(limit, self.slots.as_ref(), key, scale, self.now_ns).unwrap_or(0);
        let reset_ns = self.reset_ns(limit, key);
        KeyUsage {
            key: self.key_text(limit, key, given),
            value: None,
            domain: limit.domain.to_owned(),
            rule: limit.name.to_string(),
            state: state.map(str::to_owned),
            used,
            limit: quota.map(|quota| quota.most),
            unlimited: own == Some(OwnLimit::Unlimited),
            remaining: quota.map(|quota| quota.most.saturating_sub(used)),
            reset_s: reset_ns.map(|ns| ns.div_ceil(SECOND_NS)),
            reset_unix_s: reset_ns.map(|ns| (self.now_ns + ns).div_ceil(SECOND_NS)),
        }
    }

    /// A key as the reader may see it. That of one entry has no name.
    fn key_text(&self, limit: &Limit<'_, A::Mem>, key: Key, given: &[Entry<'_>]) -> String {
        let text = crate::explain::text(given);
        match (self.reader.substitute(self.admin, limit, &text, key), given) {
            (Some(substitute), _) => substitute,
            (None, [(_, value)]) => String::from_utf8_lossy(value).into(),
            (None, _) => text,
        }
    }

    fn of_key(&self, query: &Query) -> Result<UsagePage, Response> {
        let target = Target::parse(query, self.admin.overrides())?;
        // Only an id is worth a scan of the denied keys.
        let listed = if target.has_id() {
            Listed::of(self.admin)
        } else {
            Listed::empty(self.admin)
        };
        let mut usage = Vec::new();
        for counter in target.counters(self.admin, &listed)? {
            let given = borrowed(&counter.entries);
            let mut row = self.row(&counter.limit, counter.key, &given);
            if let Some(rule) = counter.limit.rule {
                row.value = value_of(self.admin, rule, &given);
            }
            usage.push(row);
        }
        Ok(UsagePage {
            usage,
            lookup: None,
            keys: None,
            digest: None,
            next_offset: None,
        })
    }

    /// The key under which a rule counts a request that has only this attribute.
    fn key_of(
        &self,
        limit: &Limit<'_, A::Mem>,
        hasher: &KeyHasher,
        given: Entry<'_>,
    ) -> Option<Key> {
        let (name, value) = given;
        let rules = self.admin.rules();
        let rule = limit.rule?;
        let index = RuleIdx::try_from(limit.index).ok()?;
        let generation = limit.state.generation;
        match (rule.matching, &rule.descriptors[..]) {
            (_, []) => None,
            (Matching::Request, _) => with_given(rules, &[given], |values| {
                if excludes(rules, index, name, values) {
                    return None;
                }
                rules.key(hasher, index, &rules.counted_by(index, values)?, generation)
            }),
            (_, [only]) if only.key == name && only.value.matches(value) => {
                rules.key(hasher, index, &[given], generation)
            }
            _ => None,
        }
    }

    fn of_lookup(&self, name: &str, query: &Query) -> Result<UsagePage, Response> {
        let rule = query.one("rule")?;
        let domain = query.one("domain")?;
        let offset: usize = query.number("offset")?.unwrap_or(0);
        let mut limits = Vec::new();
        for limit in select(self.admin, query, false)? {
            if let Some((hasher, _)) = self.admin.locate(limit.index) {
                limits.push((limit, hasher));
            }
        }
        let attribute = find_lookup(self.admin, name)?;
        let mut usage = Vec::new();
        let from = attribute.derivation.inputs().next().unwrap_or_default();
        let (count, digest) = for_each_entry(attribute, offset, |text, value| {
            let given = (from.as_bytes(), text);
            for (limit, hasher) in &limits {
                if let Some(key) = self.key_of(limit, hasher, given) {
                    let mut row = self.row(limit, key, &[given]);
                    row.value = Some(String::from_utf8_lossy(value).into());
                    usage.push(row);
                }
            }
        })?;
        if usage.is_empty() && offset == 0 && (1..=PAGE_KEYS).contains(&count) {
            let which = if rule.or(domain).is_some() {
                "such "
            } else {
                ""
            };
            let error = format!("no {which}rule counts by {from} alone, the keys of lookup {name}");
            return Err(Response::coded(404, ErrorCode::UnknownRule, error));
        }
        let next = offset.saturating_add(PAGE_KEYS);
        Ok(UsagePage {
            usage,
            lookup: Some(name.to_owned()),
            keys: Some(count as u64),
            digest: Some(digest.map(|digest| format!("{digest:016x}"))),
            next_offset: Some((next < count).then_some(next as u64)),
        })
    }
}

fn find_lookup<'a>(admin: &'a impl Admin, name: &str) -> Result<&'a Attribute, Response> {
    let all = admin.rules().attributes().attributes().iter();
    let all = Vec::from_iter(all.filter(|a| matches!(a.derivation, Derivation::Lookup { .. })));
    if let Some(found) = all.iter().find(|attribute| attribute.name == name) {
        return Ok(found);
    }
    let near = nearest(name, all.iter().map(|attribute| &*attribute.name));
    let error = format!("there is no lookup {name}{}", hint(near));
    Err(Response::coded(404, ErrorCode::UnknownLookup, error))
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
            let Some(copy) = list.snapshot() else {
                return Err(Response::error(
                    503,
                    format!("lookup {name} has not been loaded"),
                ));
            };
            if copy.is_partial() {
                let error = format!("lookup {name} has only the good rows of a faulty list");
                return Err(Response::error(503, error));
            }
            for (key, _) in copy.keys(0).skip(offset).take(PAGE_KEYS) {
                visit(key, copy.get(key).unwrap_or_default());
            }
            let count = copy.count().try_into().unwrap_or(usize::MAX);
            Ok((count, Some(copy.digest())))
        }
        (None, Derivation::Lookup { values, .. }) => {
            for (key, value) in values.pairs().skip(offset).take(PAGE_KEYS) {
                visit(key.as_bytes(), value.as_bytes());
            }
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
    let accepts_csv = request
        .accept
        .as_ref()
        .is_some_and(|types| types.contains("text/csv"));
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
        return Ok(Response::reply(page));
    }
    if page.next_offset.flatten().is_some() && query.one("offset")?.is_none() {
        let error = format!(
            "the lookup has {} keys, and a page {PAGE_KEYS}; ask for each with offset=0, \
             offset={PAGE_KEYS} and so on, or use gabiond usage --csv",
            page.keys.unwrap_or_default()
        );
        return Err(Response::error(400, error));
    }
    Ok(Response {
        status: 200,
        content_type: "text/csv; charset=utf-8",
        body: usage_csv::header() + &usage_csv::rows(&page.usage),
    })
}

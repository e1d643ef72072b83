//! The `/usage` page: what one key, or every key of a lookup, has used. It charges nothing.
//!
//! The page of a lookup, an export, is meant for invoices. So besides its rows, each page says
//! whether it is complete, and lists its [`gaps`] if not.
//!
//! Resetting a key forgives nothing in a period that has ended. Resetting a limiter changes all its
//! keys, so the previous period is lost, and so is the start of the current one. An export of
//! either period says so, once that period has ended.
// defines: use-3

mod body;
pub mod csv;
mod export;
mod gaps;
mod period;

use gabion_admit::Plan;
use gabion_pipeline::Entry;
use gabion_rule::attributes::Derivation;
use gabion_rule::lists::list_of;
use gabion_rule::manual::Kind;
use gabion_rule::own_limits::{self, OwnLimit, rows};
use gabion_rule::{ClusterTime, Key, Rule};

use super::keys::{plans_of, used};
use crate::instance::Limit;
use crate::keys::known::Listed;
use crate::keys::quota::{Quota, limit_of};
use crate::keys::target::{Counter, Target, borrowed, counted_by, is_banned, is_literal};
use crate::reader::Reader;
use crate::reply::{KeyUsage, UsagePage};
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::slots::Usage;
use body::Body;
use export::PAGE_KEYS;
use gaps::Gaps;
use period::{Period, SECOND_NS};

const USAGE: &str = "GET /usage?rule=NAME&entry=KEY=VALUE for one key, or ?lookup=NAME for all of \
                     its keys, with &rule=NAME, &domain=D, &period=previous, &offset=N, \
                     &format=csv, &allow_gaps=true";

/// Whether a rule's limit comes from a derived attribute whose input is not among the `given`
/// entries. The key's limit is then unknown, and the page shows none.
fn lacks_plan(admin: &dyn Admin, rule: &Rule, given: &[Entry<'_>]) -> bool {
    let rules = admin.rules();
    let needed = [
        rule.tiers.as_ref().map(|tiers| tiers.by()),
        own_limits::limit_from(rule),
    ];
    let derived = rules
        .scope(rule)
        .iter()
        .map(|attribute| attribute.name.as_bytes());
    let mut plans = derived.filter(|name| needed.contains(&Some(name)));
    plans.any(|plan| {
        !given
            .iter()
            .any(|(name, _)| rules.scope(rule).follows(plan, name))
    })
}

/// The value of the lookup that sets a key's limit.
fn value_of(admin: &dyn Admin, rule: &Rule, given: &[Entry<'_>]) -> Option<String> {
    let names = [
        own_limits::limit_from(rule),
        Some(rule.tiers.as_ref()?.by()),
    ];
    let mut all = admin.rules().scope(rule).iter();
    let attribute = all.find(|attribute| names.contains(&Some(attribute.name.as_bytes())))?;
    let Derivation::Lookup { from, values } = &attribute.derivation else {
        return None;
    };
    let (_, key) = given.iter().find(|(name, _)| *name == from.as_bytes())?;
    match list_of(attribute) {
        Some(list) => Some(String::from_utf8_lossy(list.snapshot()?.get(key)?).into()),
        None => values.get(key).map(str::to_owned),
    }
}

/// A key's hits in the previous period, after refunds.
fn used_before(limit: &Limit<'_>, key: Key, now: ClusterTime) -> Option<u64> {
    let (table, at) = limit.state.table?;
    let unit = limit.rule.map_or(1, Rule::unit);
    Some(rows::used(
        &|row| table.read_previous(at, row, now),
        key,
        unit,
    ))
}

/// Reads usage from the table, for one moment, one period and one reader.
pub(crate) struct Meters<'a> {
    admin: &'a dyn Admin,
    slots: Option<Usage>,
    now: ClusterTime,
    reader: Reader,
    period: Period,
}

impl<'a> Meters<'a> {
    pub(crate) fn of(admin: &'a dyn Admin, reader: Reader) -> Self {
        Meters {
            admin,
            slots: admin.slots(),
            now: admin.now(),
            reader,
            period: Period::Current,
        }
    }

    /// The time until a window ends or a bucket is full again; `None` for a concurrency limit, and
    /// for a period that is over.
    fn reset_ns(&self, limit: &Limit<'_>, key: Key, scale: Option<u32>) -> Option<u64> {
        if self.period == Period::Previous || limit.rule.is_some_and(Rule::is_concurrency) {
            return None;
        }
        let (table, at) = limit.state.table?;
        // This `plan` is the rule's algorithm. `plans` are the key's rows under a token bucket with
        // tiers, one for each tier, and `source` is the row that has its present debt.
        let plan = table.plan(at)?;
        let plans = plans_of(limit, key, scale, self.now);
        let reading = table.read(at, plans.map_or(key, |plans| plans.source()), self.now);
        match plan.as_bucket() {
            Some(bucket) => Some(bucket.drain_ns(&reading, 0)),
            // A key without hits has nothing that expires, so the end of the current interval is
            // shown.
            None if reading.used == 0 => Some(Plan::epoch_rest_ns(plan, self.now)),
            None => Some(reading.reset_ns),
        }
    }

    /// A key's usage in the period. `scale` is what one hit costs under a token bucket with tiers.
    fn used(&self, limit: &Limit<'_>, key: Key, scale: Option<u32>) -> u64 {
        let used = match self.period {
            Period::Current => used(limit, self.slots.as_ref(), key, scale, self.now),
            Period::Previous => used_before(limit, key, self.now),
        };
        used.unwrap_or(0)
    }

    /// A key's usage, without its `value`.
    pub(crate) fn row(&self, limit: &Limit<'_>, key: Key, given: &[Entry<'_>]) -> KeyUsage {
        let own = limit_of(self.admin, limit, given);
        let quota = own.and_then(Quota::of);
        let now_ms = self.now.as_millis();
        let manual = limit
            .denied_keys()
            .and_then(|keys| keys.manual(key, now_ms));
        let state = match manual {
            Some((Kind::Exemption, _)) => Some("exempt"),
            _ => is_banned(limit, key, now_ms).then_some("banned"),
        };
        let scale = quota.and_then(|quota| quota.scale);
        let used = self.used(limit, key, scale);
        let span = self.period.span(limit, self.now);
        let reset_ns = self.reset_ns(limit, key, scale);
        KeyUsage {
            key: self.key_text(key, given),
            counter: None,
            value: None,
            domain: limit.domain.to_owned(),
            rule: limit.name.to_string(),
            state: state.map(str::to_owned),
            used,
            limit: quota.map(|quota| quota.most),
            unlimited: own == Some(OwnLimit::Unlimited),
            remaining: quota.map(|quota| quota.most.saturating_sub(used)),
            reset_s: reset_ns.map(|ns| ns.div_ceil(SECOND_NS)),
            reset_unix_s: reset_ns.map(|ns| (self.now + ns).as_nanos().div_ceil(SECOND_NS)),
            period_start: span.as_ref().and_then(|span| period::text_of(span.start)),
            period_end: span.and_then(|span| period::text_of(span.end)),
        }
    }

    /// A key as the reader may see it. A key of one entry is shown as its value alone.
    fn key_text(&self, key: Key, given: &[Entry<'_>]) -> String {
        let text = crate::explain::text(given);
        match (self.reader.substitute(key), given) {
            (Some(substitute), _) => substitute,
            (None, [(_, value)]) => String::from_utf8_lossy(value).into(),
            (None, _) => text,
        }
    }

    /// The whole key of a counter, if the rule has put a part's `fallback` value in place of a
    /// missing or unknown value. The row then shows another counter than the operator typed.
    fn fallback_text(&self, counter: &Counter<'_>) -> Option<String> {
        let limit = &counter.limit;
        let counted = counted_by(
            self.admin.rules(),
            limit.index.try_into().ok()?,
            &counter.entries,
        )?;
        let is_filled_in = limit.rule?.descriptors.iter().any(|part| {
            let entry = part
                .fallback
                .as_ref()
                .map(|fallback| (part.key.clone(), fallback.value.clone()));
            entry.is_some_and(|entry| counted.contains(&entry) && !counter.entries.contains(&entry))
        });
        is_filled_in.then(|| self.key_text(counter.key, &borrowed(&counted)))
    }

    /// Writes one key's row under each matching rule into `usage`, and returns the other fields.
    fn of_key(&self, query: &Query, usage: &mut Body) -> Result<UsagePage, Response> {
        let target = Target::parse(query, self.admin.overrides())?;
        // A key that is given by its id (its hash) must be looked up among the listed keys. That
        // takes a scan, which other keys do not need.
        let listed = if target.has_id() {
            Listed::of(self.admin)
        } else {
            Listed::empty(self.admin)
        };
        let mut gaps = self.gaps();
        for counter in target.counters(self.admin, &listed)? {
            if !self.period.applies_to(&counter.limit, self.now) {
                continue;
            }
            gaps.of_loading(self.admin, &counter.limit);
            let given = borrowed(&counter.entries);
            let mut row = self.row(&counter.limit, counter.key, &given);
            row.counter = self.fallback_text(&counter);
            if let Some(rule) = counter.limit.rule {
                row.value = value_of(self.admin, rule, &given);
                // An id does not tell the key's plan.
                if target.has_id() && rule.tiers.is_some() || lacks_plan(self.admin, rule, &given) {
                    row.limit = None;
                    row.remaining = None;
                    row.unlimited = false;
                }
                // A part of the key may be a lookup's value, and peers may differ in that lookup.
                for part in &rule.descriptors {
                    gaps.of_versions(&String::from_utf8_lossy(&part.key));
                }
            }
            usage.extend([row]);
            gaps.of_rule(self.admin, &counter.limit);
        }
        if usage.is_empty() && self.period == Period::Previous {
            return Err(period::none_before(target.limiter));
        }
        Ok(gaps.finish())
    }

    fn gaps(&self) -> Gaps {
        Gaps::new(self.admin.summary(), self.period, self.now)
    }
}

/// Answers `GET /usage`, as JSON or as CSV.
pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    reader: Reader,
) -> Result<Response, Response> {
    let known = [
        "rule",
        "limiter",
        "domain",
        "entry",
        "literal",
        "lookup",
        "period",
        "offset",
        "format",
        "allow_gaps",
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
    let allows_gaps = match query.one("allow_gaps")? {
        None | Some("false") => false,
        Some("true") => true,
        Some(_) => return Err(query.error("allow_gaps is true or false")),
    };
    let meters = Meters {
        period: Period::parse(&query)?,
        ..Meters::of(admin, reader)
    };
    let mut body = Body::new(is_csv, meters.period);
    let page = match (query.one("lookup")?, query.all("entry").next()) {
        (Some(name), None) => meters.of_lookup(name, &query, &mut body)?,
        (None, Some(_)) => meters.of_key(&query, &mut body)?,
        // A rule can have one counter for all requests.
        (None, None) if is_literal(&query)? => meters.of_key(&query, &mut body)?,
        _ => return Err(query.error("either a key or a lookup is needed")),
    };
    if !is_csv {
        return Ok(body.into_response(&page));
    }
    // CSV has no field for the next page or for gaps, so it is refused where it would mislead.
    if page.next_offset.flatten().is_some() && query.one("offset")?.is_none() {
        let error = format!(
            "the lookup has {} keys, and a page {PAGE_KEYS}; ask for each with offset=0, \
             offset={PAGE_KEYS} and so on, or use gabiond usage --csv",
            page.keys.unwrap_or_default()
        );
        return Err(Response::error(400, error));
    }
    // One key's current usage is no basis for an invoice, so it is given even with gaps.
    let is_export = page.lookup.is_some() || meters.period == Period::Previous;
    if is_export && !page.complete && !allows_gaps {
        let gaps = Vec::from_iter(page.missing.iter().map(|gap| &*gap.message)).join("; ");
        let error = format!(
            "the usage is incomplete, which CSV cannot say: {gaps}. To get it all the same, add \
             allow_gaps=true"
        );
        return Err(Response::error(503, error));
    }
    Ok(body.into_response(&page))
}

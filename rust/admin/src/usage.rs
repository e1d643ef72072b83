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
pub(crate) mod ledger;
pub(crate) mod period;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

use gabion_admit::Plan;
use gabion_observe::key_id::id_in;
use gabion_pipeline::Entry;
use gabion_rule::attributes::Derivation;
use gabion_rule::lists::list_of;
use gabion_rule::manual::Kind;
use gabion_rule::own_limits::{self, OwnLimit};
use gabion_rule::{ClusterTime, Key, Rule};

use super::keys::{plans_of, used};
use crate::instance::Limit;
use crate::keys::known::Listed;
use crate::keys::periods::{KeyPeriod, is_given};
use crate::keys::quota::{Quota, latest_limit, limit_of};
use crate::keys::target::{Counter, Target, borrowed, counted_by, is_banned, is_literal};
use crate::reader::Reader;
use crate::reply::{KeyUsage, ListedAdjustment, UsagePage};
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::slots::Usage;
use body::Body;
use export::PAGE_KEYS;
use gaps::Gaps;
use ledger::Ledger;
use period::{Period, SECOND_NS};

const USAGE: &str = "GET /usage?rule=NAME&entry=KEY=VALUE for one key, or ?lookup=NAME for all of \
                     its keys, with &rule=NAME, &domain=D, &period=previous, &offset=N, \
                     &format=csv, &allow_gaps=true";

/// Whether the `given` entries do not tell a key's plan, as when the application sends it.
fn lacks_plan(admin: &dyn Admin, rule: &Rule, given: &[Entry<'_>]) -> bool {
    let tier = rule.tiers.as_ref().map(|tiers| tiers.by());
    let needed = || tier.into_iter().chain(own_limits::limit_from(rule));
    let is_known = |name| is_given(admin, rule, name, given);
    let is_derived = |name| admin.rules().scope(rule).named(name).is_some();
    tier.is_some()
        && (!needed().any(is_known) || needed().any(|name| is_derived(name) && !is_known(name)))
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

/// Reads usage from the table, for one moment, one period and one reader.
pub(crate) struct Meters<'a> {
    admin: &'a dyn Admin,
    slots: Option<Usage>,
    now: ClusterTime,
    reader: Reader,
    period: Period,
    /// It is read for the first key that has adjustments.
    ledger: OnceCell<Ledger>,
    /// For each rule with a calendar, by its index, the time that its rows so far cover.
    spans: RefCell<BTreeMap<usize, Range<ClusterTime>>>,
}

impl<'a> Meters<'a> {
    pub(crate) fn of(admin: &'a dyn Admin, reader: Reader) -> Self {
        Meters {
            admin,
            slots: admin.slots(),
            now: admin.now(),
            reader,
            period: Period::Current,
            ledger: OnceCell::new(),
            spans: RefCell::default(),
        }
    }

    /// The time until a window moves on or a bucket is full again; `None` for a concurrency limit.
    fn reset_ns(&self, limit: &Limit<'_>, key: Key, scale: Option<u32>) -> Option<u64> {
        if limit.rule.is_some_and(Rule::is_concurrency) {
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

    /// A key's usage in the period.
    fn used(&self, limit: &Limit<'_>, key: Key, given: &[Entry<'_>]) -> u64 {
        if !limit.has_periods() {
            return used(limit, self.slots.as_ref(), key, None, self.now).unwrap_or(0);
        }
        let periods = self.period.of_key(self.admin, limit, key, given, self.now);
        let each = periods
            .iter()
            .map(|period| limit.charged_in(period, self.now));
        each.fold(0, u64::saturating_add)
    }

    /// A key's rows, without their `value`: one for each of its periods. `given` starts with the
    /// `named` entries that the rows show, and goes on with any that only select the period.
    fn rows(
        &self,
        limit: &Limit<'_>,
        key: Key,
        given: &[Entry<'_>],
        named: usize,
    ) -> Vec<KeyUsage> {
        let shown = &given[..named];
        let periods = self.period.of_key(self.admin, limit, key, given, self.now);
        if periods.is_empty() {
            return vec![self.row(limit, key, shown, None)];
        }
        let rows = periods.iter();
        Vec::from_iter(rows.map(|period| self.row(limit, period.key, shown, Some(period))))
    }

    /// A key's present usage, without its `value`.
    pub(crate) fn present_row(&self, limit: &Limit<'_>, key: Key, given: &[Entry<'_>]) -> KeyUsage {
        let period = limit.running(self.admin, key, given, self.now);
        self.row(limit, key, given, period.as_ref())
    }

    /// The limit of a key without its grants; `None` if that is not known.
    fn own_limit(&self, limit: &Limit<'_>, key: Key, given: &[Entry<'_>]) -> Option<OwnLimit> {
        // An id does not tell the key's plan.
        let has_id = || {
            given
                .iter()
                .any(|(_, value)| id_in(value).is_some_and(|(_, id)| id.a == key.a))
        };
        match limit
            .rule
            .filter(|rule| rule.tiers.is_some() && rule.mode.counts())
        {
            Some(rule) if has_id() || lacks_plan(self.admin, rule, given) => {
                latest_limit(self.admin, limit, key)
            }
            _ => limit_of(self.admin, limit, given),
        }
    }

    fn row(
        &self,
        limit: &Limit<'_>,
        key: Key,
        given: &[Entry<'_>],
        period: Option<&KeyPeriod>,
    ) -> KeyUsage {
        let own = self.own_limit(limit, key, given);
        let quota = own.and_then(Quota::of);
        let now_ms = self.now.as_millis();
        let manual = limit
            .denied_keys()
            .and_then(|keys| keys.manual(limit.customer(key), now_ms));
        let state = match manual {
            Some((Kind::Exemption, _)) => Some("exempt"),
            _ => is_banned(limit, key, now_ms).then_some("banned"),
        };
        // `scale` is what one hit costs under a token bucket with tiers.
        let scale = quota.and_then(|quota| quota.scale);
        let (used, reset_ns) = match (self.period, period) {
            (Period::Previous, Some(period)) => (limit.charged_in(period, self.now), None),
            _ => {
                let used = used(limit, self.slots.as_ref(), key, scale, self.now);
                let rest_ns = period.map(|period| period.span.end.nanos_since(self.now));
                (
                    used.unwrap_or(0),
                    rest_ns.or_else(|| self.reset_ns(limit, key, scale)),
                )
            }
        };
        let granted = period.map_or(0, |period| limit.totals(key, period.number).granted);
        let most = quota.map(|quota| quota.most.saturating_add(granted));
        if limit.has_calendar()
            && let Some(period) = period
        {
            self.cover(limit, &period.span);
        }
        KeyUsage {
            key: self.key_text(key, given),
            counter: None,
            value: None,
            domain: limit.domain.to_owned(),
            rule: limit.name.to_string(),
            state: state.map(str::to_owned),
            used,
            limit: most,
            unlimited: own == Some(OwnLimit::Unlimited),
            remaining: most.map(|most| most.saturating_sub(used)),
            reset_s: reset_ns.map(|ns| ns.div_ceil(SECOND_NS)),
            reset_unix_s: reset_ns.map(|ns| (self.now + ns).as_nanos().div_ceil(SECOND_NS)),
            period_start: period.and_then(|period| period::text_of(period.span.start)),
            period_end: period.and_then(|period| period::text_of(period.span.end)),
            adjustments: period.map_or_default(|period| self.adjustments(limit, period)),
        }
    }

    fn adjustments(&self, limit: &Limit<'_>, period: &KeyPeriod) -> Vec<ListedAdjustment> {
        let Some(keys) = limit
            .denied_keys()
            .filter(|keys| keys.may_be_adjusted(period.key))
        else {
            return Vec::new();
        };
        let ledger = self
            .ledger
            .get_or_init(|| Ledger::read(keys, self.now.as_millis()));
        ledger.list(self.admin, limit, period)
    }

    /// Notes that a rule's rows cover this time.
    fn cover(&self, limit: &Limit<'_>, span: &Range<ClusterTime>) {
        let mut spans = self.spans.borrow_mut();
        let all = spans.entry(limit.index).or_insert_with(|| span.clone());
        *all = all.start.min(span.start)..all.end.max(span.end);
    }

    /// Adds the gaps of a rule, after its rows have been read.
    fn add_gaps_of(&self, gaps: &mut Gaps, limit: &Limit<'_>) {
        if let Some(span) = self.spans.borrow().get(&limit.index) {
            gaps.narrow(limit, span.clone());
        }
        gaps.of_rule(self.admin, limit);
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
            let rule = counter.limit.rule;
            for mut row in self.rows(&counter.limit, counter.key, &given, given.len()) {
                row.counter = self.fallback_text(&counter);
                row.value = rule.and_then(|rule| value_of(self.admin, rule, &given));
                usage.extend([row]);
            }
            // A part of the key may be a lookup's value, and peers may differ in that lookup.
            for part in rule.iter().flat_map(|rule| &rule.descriptors) {
                gaps.of_versions(&String::from_utf8_lossy(&part.key));
            }
            self.add_gaps_of(&mut gaps, &counter.limit);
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

//! Lists the usage of every key of a lookup, and of the keys that have left it, page by page.
//!
//! An export has a row for each key of the lookup and each rule that counts by those keys alone. A
//! key that the rule's conditions exclude has a row only if it has usage. Keys that share a
//! counter, as an organisation's API keys do, have one row in the previous period, so that an
//! invoice has no count twice. `used` is that of the period, and the other fields have their
//! current values.
//!
//! The table holds only hashes, so the export starts from the present and former keys
//! (spec: use-7), and [`audit`] then looks for usage that no key has led to.
// defines: use-2

mod audit;
mod bookmark;
mod counters;
mod customers;

use std::collections::BTreeSet;

use gabion_rule::attributes::given::with_given;
use gabion_rule::lists::list_of;
use gabion_rule::{Key, RuleIdx};

use super::Meters;
use super::body::Body;
use super::gaps::Gaps;
use super::period::{Period, none_before};
use crate::instance::Limit;
use crate::keys::select;
use crate::reply::{KeyUsage, UsagePage};
use crate::service::Response;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use bookmark::{Bookmark, Subject};
use counters::{Candidate, Counter};
use customers::{Customer, Customers, Lookups};

/// The most keys in one response, which bounds how long it holds an nginx worker.
pub(super) const PAGE_KEYS: usize = 10_000;
/// The `state` of a counter to which no entry of the lookup leads any more.
const REMOVED: &str = "removed";

/// What a page has listed under one rule.
struct Listing<'a> {
    rule: Candidate<'a>,
    /// Whether the rule has a row on this page. Only such rules are checked for gaps.
    has_rows: bool,
    /// The shared counters that have had a row, on this page or an earlier one.
    shared: BTreeSet<Key>,
}

/// The lookup's value to show in a row: the value that led to the counter, or else the customer's
/// present value, or else the last value that the customer had.
fn value_of<'c>(
    rule: &Candidate<'_>,
    customers: &'c Customers<'_>,
    key: &[u8],
    counter: &Counter<'c>,
) -> &'c [u8] {
    let name = customers.own.name.as_bytes();
    if let Some((_, value)) = counter.given.iter().find(|(given, _)| *given == name) {
        return value;
    }
    // The key has moved to another organisation, and its present value does not belong to this one.
    if rule.is_shared && !counter.is_latest {
        return b"";
    }
    match customers.entries.get(key) {
        Some(present) => present,
        None => customers
            .own
            .values_of(key, 0)
            .first()
            .copied()
            .unwrap_or_default(),
    }
}

impl<'a> Meters<'a> {
    fn lookups(&self) -> Lookups<'a> {
        Lookups {
            rules: self.admin.rules(),
            names: self.admin.events().map(|events| &**events.names()),
            bookmark: None,
        }
    }

    /// The text of a counter's whole key, such as `org=acme`, as the reader may see it.
    fn text_of(&self, limit: &Limit<'_>, counter: &Counter<'_>) -> Option<String> {
        let rules = self.admin.rules();
        let index = RuleIdx::try_from(limit.index).ok()?;
        with_given(rules, &counter.given, |values| {
            Some(self.key_text(counter.key, &rules.counted_by(index, values)?))
        })
    }

    /// The rows of a counter; `None` if they would repeat a shared counter. `is_earlier` marks a
    /// counter to which the present entry no longer leads.
    fn rows_of(
        &self,
        listing: &mut Listing<'_>,
        customers: &Customers<'_>,
        counter: &Counter<'_>,
        is_earlier: bool,
    ) -> Option<Vec<KeyUsage>> {
        let rule = &listing.rule;
        // An invoice must not have a count twice. In the current period each present key has a row,
        // even if it shares its counter.
        let is_invoice = self.period == Period::Previous;
        let is_repeated = rule.is_shared && !listing.shared.insert(counter.key);
        if is_repeated && (is_invoice || is_earlier) {
            return None;
        }
        let &(from, key) = counter.given.first()?;
        let given = customers.with_calendar(&rule.limit, (from, key));
        let mut rows = self.rows(&rule.limit, counter.key, &given, 1);
        for row in &mut rows {
            let value = value_of(rule, customers, key, counter);
            row.value = Some(String::from_utf8_lossy(value).into());
            if is_earlier {
                row.state = Some(REMOVED.to_owned());
            }
            // The counter is named where the customer's key alone does not identify it.
            if rule.is_shared || (is_earlier || is_invoice) && !rule.columns.is_empty() {
                row.counter = self.text_of(&rule.limit, counter);
            }
            // This row stands for all keys of the counter, so it is not named after any of them.
            if rule.is_shared && is_invoice {
                row.key = row.counter.clone()?;
            }
        }
        listing.has_rows = true;
        Some(rows)
    }

    /// Writes the rows of each customer under each rule, with earlier counters before the present
    /// one.
    fn write_rows<'c>(
        &self,
        listings: &mut [Listing<'c>],
        customers: &Customers<'c>,
        page: impl Iterator<Item = Customer<'c>>,
        rows: &mut Body,
    ) {
        for customer in page {
            for listing in &mut *listings {
                let (earlier, present) = self.counters_of(&listing.rule, customers, customer);
                for counter in earlier {
                    rows.extend(
                        self.rows_of(listing, customers, &counter, true)
                            .unwrap_or_default(),
                    );
                }
                if let Some(counter) = present {
                    rows.extend(
                        self.rows_of(listing, customers, &counter, false)
                            .unwrap_or_default(),
                    );
                }
            }
        }
    }

    /// The row of the shared counter that a rule's `fallback` gives to keys without an entry, if it
    /// has usage. A customer may have used that counter before being added to the lookup.
    fn fallback_row(
        &self,
        listing: &mut Listing<'_>,
        customers: &Customers<'_>,
    ) -> Option<Vec<KeyUsage>> {
        let rule = &listing.rule;
        if !rule.is_shared || rule.columns.is_empty() {
            return None;
        }
        let counter = self.stranger_of(rule, customers.from)?;
        if self.used(&rule.limit, counter.key, &counter.given) == 0 {
            return None;
        }
        self.rows_of(listing, customers, &counter, true)
    }

    /// The rules that the query selects and that have the requested period. Only a fixed or
    /// calendar window has a previous period.
    fn limits(&self, query: &'a Query) -> Result<Vec<Limit<'a>>, Response> {
        let all = select(self.admin, query, false)?;
        let (limits, others): (Vec<_>, Vec<_>) =
            all.partition(|limit| self.period.applies_to(limit, self.now));
        match others.first() {
            Some(other) if limits.is_empty() => Err(none_before(&other.name)),
            _ => Ok(limits),
        }
    }

    /// What is still loading is noted first, since it may arrive while the rows are read.
    fn gaps_before_rows(&self, limits: &[Limit<'_>]) -> Gaps {
        let mut gaps = self.gaps();
        for limit in limits {
            gaps.of_loading(self.admin, limit);
        }
        gaps
    }

    /// Adds the reasons why the rows of these rules may be incomplete.
    fn add_gaps(
        &self,
        gaps: &mut Gaps,
        rules: &[&Candidate<'_>],
        customers: &Customers<'_>,
        since_s: u64,
    ) {
        gaps.of_lookup(customers.own.name, customers.own.former.withheld_s, since_s);
        for rule in rules {
            self.add_gaps_of(gaps, &rule.limit);
            for column in &rule.columns {
                gaps.of_lookup(column.name, column.former.withheld_s, rule.since_s);
            }
            // Some key has had too many combinations of values to try them all.
            if rule.is_cut_short.get() {
                gaps.of_many_changes(&rule.limit.name);
            }
        }
    }

    /// A value that changes with the list and, for the previous period, with the period's end. A
    /// caller that pages through an export must start again if it changes.
    fn digest_of(
        &self,
        customers: &Customers<'_>,
        changed: usize,
        listings: &[Listing<'_>],
    ) -> u64 {
        let digest = customers.entries.digest().wrapping_add(changed as u64);
        if self.period == Period::Current {
            return digest;
        }
        let spans = listings
            .iter()
            .filter_map(|listing| self.period.span(&listing.rule.limit, self.now));
        digest.wrapping_add(spans.map(|span| span.end.as_nanos()).max().unwrap_or(0))
    }

    /// Moves the bookmark to `offset`, and returns what each rule has listed before that.
    fn listings_at<'c>(
        &self,
        offset: usize,
        rules: Vec<Candidate<'c>>,
        customers: &Customers<'_>,
        bookmark: &mut Bookmark,
    ) -> Vec<Listing<'c>> {
        // Only an invoice and the earlier counters of changed customers leave out repeated rows.
        let may_repeat = self.period == Period::Previous || !bookmark.changed.is_empty();
        let cursor = &mut bookmark.cursor;
        for skipped in cursor.advance(offset, &customers.entries, &bookmark.changed) {
            for (rule, shared) in rules.iter().zip(&mut bookmark.shared) {
                if rule.is_shared && may_repeat {
                    shared.extend(self.keys_of(rule, customers, std::iter::once(skipped)));
                }
            }
        }
        let listings = rules.into_iter().zip(bookmark.shared.drain(..));
        Vec::from_iter(listings.map(|(rule, shared)| Listing {
            rule,
            has_rows: false,
            shared,
        }))
    }

    /// Writes one page of the export of lookup `name` into `usage`, and returns its other fields.
    ///
    /// `offset` counts customers in this order: the present ones, then those that left or changed.
    /// The audit scans the table for the whole export, so only the first page has it.
    ///
    /// The row of a `fallback` comes on the last page. If the whole lookup fits one page and still
    /// gives no row, then no rule counts by its keys, which is an error. Only a list from a file or
    /// a URL has a digest.
    pub(super) fn of_lookup(
        &self,
        name: &str,
        query: &'a Query,
        usage: &mut Body,
    ) -> Result<UsagePage, Response> {
        let offset: usize = query.number("offset")?.unwrap_or(0);
        let next = offset.saturating_add(PAGE_KEYS);
        let limits = self.limits(query)?;
        let mut gaps = self.gaps_before_rows(&limits);
        let selected = Vec::from_iter(limits.iter().filter_map(|limit| limit.rule));
        let earlier = Bookmark::take(offset, self.now.as_secs());
        let lookups = Lookups {
            bookmark: earlier.as_ref(),
            ..self.lookups()
        };
        let customers = Customers::of_rules(self.admin.rules(), lookups, &selected, name)?;
        let limits = limits.into_iter();
        let rules = Vec::from_iter(limits.filter_map(|limit| self.candidate(limit, &customers)));
        let since_s = rules.iter().map(|rule| rule.since_s).min();
        let since_s = since_s.unwrap_or(self.now.as_secs());
        let subject = Subject::of(self.admin.rules(), self.period, &customers, &rules);
        let mut bookmark = Bookmark::resume(earlier, subject, &customers, since_s);
        let mut listings = self.listings_at(offset, rules, &customers, &mut bookmark);
        let (changed, cursor) = (&bookmark.changed, &mut bookmark.cursor);
        let page = cursor.advance(next, &customers.entries, changed);
        self.write_rows(&mut listings, &customers, page, usage);
        let present = usize::try_from(customers.entries.count()).unwrap_or(usize::MAX);
        let count = present + changed.len();
        if self.period == Period::Previous && next >= count {
            for listing in &mut listings {
                usage.extend(self.fallback_row(listing, &customers).unwrap_or_default());
            }
        }
        if usage.is_empty() && offset == 0 && (1..=PAGE_KEYS).contains(&present) {
            return Err(self.no_rule(name, customers.from, query)?);
        }
        let listed = Vec::from_iter(
            listings
                .iter()
                .filter(|listing| listing.has_rows)
                .map(|listing| &listing.rule),
        );
        self.add_gaps(&mut gaps, &listed, &customers, since_s);
        if offset == 0 {
            self.audit(&listed, &customers, &mut gaps);
        }
        if let Some(list) = list_of(customers.attribute) {
            gaps.of_source(name, &list.status());
        }
        for rule in &listed {
            gaps.of_sources(self.admin.rules(), &rule.limit);
        }
        let digest = self.digest_of(&customers, changed.len(), &listings);
        if next < count {
            bookmark.shared = Vec::from_iter(listings.into_iter().map(|listing| listing.shared));
            bookmark.keep(self.now.as_secs());
        }
        let has_source = list_of(customers.attribute).is_some();
        Ok(UsagePage {
            lookup: Some(name.to_owned()),
            keys: Some(count as u64),
            digest: Some(has_source.then(|| format!("{digest:016x}"))),
            next_offset: Some((next < count).then_some(next as u64)),
            ..gaps.finish()
        })
    }

    /// The 404 for a lookup by whose keys no selected rule counts. `Err` is for a faulty query.
    fn no_rule(&self, name: &str, from: &str, query: &Query) -> Result<Response, Response> {
        let is_selected = query.one("rule")?.or(query.one("domain")?).is_some();
        let which = if is_selected { "such " } else { "" };
        let what = match self.period {
            Period::Current => "rule",
            Period::Previous => "rule with a fixed or calendar window",
        };
        let error = format!("no {which}{what} counts by {from} alone, the keys of lookup {name}");
        Ok(Response::coded(404, ErrorCode::UnknownRule, error))
    }
}

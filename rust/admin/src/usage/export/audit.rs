//! Checks an export of customers' usage against the table, to find usage that none of its rows
//! shows.
//!
//! An export finds counters by hashing the keys of a lookup, so it misses a customer whose key it
//! does not know. The first page of the previous period is therefore compared with all counters of
//! each rule. A counter that no known key leads to is often harmless, since a rule can also count
//! callers who are not customers. It is a gap if only the lookup can explain its usage: the rule
//! counts no other keys, or the usage exceeds their limit times one more than the number of
//! members. With a limit of 100 and three members, an unlisted counter is thus a gap above 400
//! hits. While any unlisted counter exists, a list from a URL must have been polled since the
//! period ended.
//!
//! If the names of some customers are known to be missing, every unlisted counter is a gap, in
//! either period (spec: use-13).
// defines: use-10

use std::collections::BTreeSet;

use gabion_observe::billing::is_billed;
use gabion_rule::lists::{Location, list_of};
use gabion_rule::own_limits::{limit_from, rows};
use gabion_rule::{Key, Mode};

use super::counters::STRANGER;
use super::{Candidate, Customer, Customers};
use crate::instance::Limit;
use crate::usage::gaps::Gaps;
use crate::usage::period::Period;
use crate::usage::{Meters, Quota, limit_of};

impl Meters<'_> {
    /// Adds the gaps of the rules that have rows in the export.
    pub(super) fn audit(
        &self,
        rules: &[&Candidate<'_>],
        customers: &Customers<'_>,
        gaps: &mut Gaps,
    ) {
        if self.period == Period::Previous {
            self.audit_invoice(rules, customers, gaps);
        }
        for rule in rules {
            self.audit_unnamed(rule, customers, gaps);
        }
    }

    /// Reports all usage without a row if the key of a former customer may be unknown. That is so
    /// if only an earlier release has seen a version of the list, or if a member had no room to
    /// record a key.
    fn audit_unnamed(&self, rule: &Candidate<'_>, customers: &Customers<'_>, gaps: &mut Gaps) {
        let Some(events) = self.admin.events() else {
            return;
        };
        // A time of 0 means never.
        let is_recent = |time_s: u64| time_s >= rule.since_s.max(1);
        let changed = std::iter::once(&customers.own)
            .chain(rule.columns.iter().copied())
            .map(|column| (column.name, events.history().rules.unseen_s(column.name)))
            .find(|(_, unseen_s)| is_recent(*unseen_s));
        let has_lost_names = is_recent(events.names().lost_s()) && is_billed(self.admin.rules());
        if changed.is_none() && !has_lost_names {
            return;
        }
        let mut known = self.all_keys_of(rule, customers);
        known.extend(
            self.stranger_of(rule, customers.from)
                .map(|counter| counter.key),
        );
        let unlisted = self.usage_except(&rule.limit, &known);
        let hits = unlisted.into_iter().fold(0, u64::saturating_add);
        match changed {
            _ if hits == 0 => {}
            Some((lookup, at_s)) => gaps.of_unseen_change(&rule.limit.name, hits, lookup, at_s),
            None => gaps.of_lost_names(&rule.limit.name, hits),
        }
    }

    /// Checks the previous period for unlisted counters, and for rules without any usage.
    fn audit_invoice(&self, rules: &[&Candidate<'_>], customers: &Customers<'_>, gaps: &mut Gaps) {
        let mut unused = Vec::new();
        let mut is_any_used = false;
        for rule in rules {
            let mut used = self.all_keys_of(rule, customers);
            // The key of a customer under a calendar does not tell the period without the date.
            let is_unused = if rule.limit.has_calendar() {
                self.usage_except(&rule.limit, &[]).is_empty()
            } else {
                used.retain(|key| self.used(&rule.limit, *key, &[]) > 0);
                used.is_empty()
            };
            if is_unused {
                unused.push(rule);
            } else {
                is_any_used = true;
            }
            self.audit_unlisted(rule, customers, used, gaps);
        }
        // A period without usage may be one that this member has never known. A state file proves
        // nothing by itself, since it may have been begun after the period.
        if !is_any_used || !gaps.has_loaded_state() {
            for rule in unused {
                gaps.of_unused_rule(&rule.limit);
            }
        }
    }

    /// The counters of all present and former customers under a rule.
    fn all_keys_of(&self, rule: &Candidate<'_>, customers: &Customers<'_>) -> Vec<Key> {
        let changed = customers.changed(rule.since_s).into_iter();
        let all = customers.present().chain(changed.map(Customer::Changed));
        self.keys_of(rule, customers, all)
    }

    /// Reports the counters outside `known` whose usage only a missing customer can explain.
    fn audit_unlisted(
        &self,
        rule: &Candidate<'_>,
        customers: &Customers<'_>,
        mut known: Vec<Key>,
        gaps: &mut Gaps,
    ) {
        let name = &customers.attribute.name;
        let from = customers.from;
        let stranger = self.stranger_of(rule, from).map(|counter| counter.key);
        known.extend(stranger);
        let mut unlisted = self.usage_except(&rule.limit, &known);
        if unlisted.is_empty() {
            return;
        }
        // The unlisted counters may be those of new customers whom the next poll will bring.
        if let Some(list) = list_of(customers.attribute)
            && let Some(Location::Url(_)) = list.source.as_ref().map(|source| &source.location)
        {
            gaps.of_pending_poll(name, &list.status());
        }
        // The most that a caller who is no customer can use: 0 if the rule does not count such
        // callers.
        let most = match stranger {
            Some(_) => self.limit_without_entry(&rule.limit, from),
            None => Some(0),
        };
        // Without a ceiling for strangers, any usage could be theirs.
        let Some(most) = most else {
            return;
        };
        // Another lookup may explain the usage, so the counters of its keys are left out too.
        if !self.depends_only_on(&rule.limit, name) {
            let Some(of_source) = self.counters_of_source(rule, from) else {
                return;
            };
            known.extend(of_source);
            unlisted = self.usage_except(&rule.limit, &known);
        }
        // In a partition each member admits a whole limit, and one may have left since.
        unlisted.retain(|hits| *hits > most.saturating_mul(gaps.members() + 1));
        if !unlisted.is_empty() {
            let hits = unlisted.iter().copied().fold(0, u64::saturating_add);
            gaps.of_unlisted(&rule.limit.name, name, unlisted.len(), hits);
        }
    }

    /// If a part of a rule's key needs an entry in some lookup of `from`, the counters that the
    /// keys of that lookup lead to.
    ///
    /// `None` if there is no such lookup, or if the key also depends on something other than
    /// `from`. The rule's counters cannot be enumerated then.
    fn counters_of_source(&self, rule: &Candidate<'_>, from: &str) -> Option<Vec<Key>> {
        let scope = self.admin.rules().scope(rule.limit.rule?);
        let parts = &rule.limit.rule?.descriptors;
        let source = scope.iter().find(|attribute| {
            attribute.derivation.inputs().next() == Some(from)
                && parts.iter().any(|part| {
                    part.fallback.is_none() && scope.follows(&part.key, attribute.name.as_bytes())
                })
        })?;
        if !parts
            .iter()
            .all(|part| scope.follows(&part.key, from.as_bytes()))
        {
            return None;
        }
        let customers = Customers::of(self.lookups(), scope, &source.name).ok()?;
        Some(self.all_keys_of(rule, &customers))
    }

    /// Whether nothing but a lookup can give a key its counter, or a higher limit.
    fn depends_only_on(&self, limit: &Limit<'_>, lookup: &str) -> bool {
        let Some(rule) = limit.rule else {
            return false;
        };
        let scope = self.admin.rules().scope(rule);
        let is_from_lookup = |name: &[u8]| scope.follows(name, lookup.as_bytes());
        if rule
            .descriptors
            .iter()
            .all(|part| is_from_lookup(&part.key))
        {
            return true;
        }
        // The key is not from the lookup, so the lookup must be the only source of its limit.
        rule.descriptors.len() == 1
            && rule
                .tiers
                .as_ref()
                .is_some_and(|tiers| is_from_lookup(tiers.by()))
            && limit_from(rule).is_none_or(is_from_lookup)
    }

    /// The most that a member admits of a key that is in no list. `None` if usage can exceed the
    /// limit, as in a dry run, with an overdraft, or when the cost is charged after admission.
    fn limit_without_entry(&self, limit: &Limit<'_>, from: &str) -> Option<u64> {
        let rule = limit.rule?;
        let index = limit.index.try_into().ok()?;
        let is_late = rule.charge.is_some() || self.admin.rules().holds(index);
        let overdraws = self.admin.rules().overdraft(index).is_stated();
        if rule.mode != Mode::Enforce || is_late || overdraws {
            return None;
        }
        let own = limit_of(self.admin, limit, &[(from.as_bytes(), STRANGER)])?;
        Some(Quota::of(own)?.most)
    }

    /// The hits of a row under a calendar; `None` unless it is a counter of the export's period.
    fn usage_of_period(&self, limit: &Limit<'_>, row: Key) -> Option<u64> {
        let rule = limit.rule?;
        let (table, at) = limit.state.table?;
        let anchor = rule.calendar.as_ref()?.anchor.starting_on(row.day());
        let mut period = anchor.period_of(anchor.today(self.now));
        if self.period == Period::Previous {
            period = anchor.period_of(period.start.saturating_sub(1));
        }
        let is_refund = table.read(at, row.refunded(), self.now).used > 0;
        let hits = || rows::used(&table.rows_at(at, self.now), row, rule.unit());
        (period.start == row.day() && !is_refund).then(hits)
    }

    /// The usage of each of a rule's counters but the `known` ones.
    fn usage_except(&self, limit: &Limit<'_>, known: &[Key]) -> Vec<u64> {
        let Some((table, at)) = limit.state.table else {
            return Vec::new();
        };
        // A counter can have several rows, whose keys share the half `a`, and is counted once.
        // Refunds are kept in rows under derived keys, and are not usage.
        let mut seen = BTreeSet::from_iter(known.iter().flat_map(|key| [key.a, key.refunds().a]));
        let mut all = Vec::new();
        table.each_key(at, u64::MAX, |key| {
            if limit.has_calendar() {
                if let Some(hits) = self.usage_of_period(limit, key)
                    && seen.insert(key.a)
                {
                    all.push(hits);
                }
                return;
            }
            let is_refund =
                key == Key::REFUND_MARK || table.read_previous(at, key.refunded(), self.now) > 0;
            if !is_refund && seen.insert(key.a) {
                all.push(self.used(limit, key, &[]));
            }
        });
        all.retain(|hits| *hits > 0);
        all
    }
}

//! The histogram behind "what if?": a rule's keys by the share of their limit that they have used.
//!
//! Every member holds every key's count, so this member's table describes the cluster.
//!
//! The console's slider uses the histogram to show how many keys a lower or higher limit would
//! affect. A large table is only sampled, and the console scales the result by `scanned`.

use std::time::Instant;

use gabion_rule::own_limits::{self, OwnLimit};
use gabion_rule::{ClusterTime, Key, Rule};
use gabion_table::in_flight::Slots as _;
use serde_json::{Value, json};

use crate::instance::{Limit, ROWS_PER_PAGE};
use crate::keys::target::denials;
use crate::keys::{select, used};
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::slots::Usage;

/// A whole limit. Shares are rounded down, so 2 hits of 3 are 666.
const WHOLE: u64 = 1_000;
/// Higher shares count as this one.
const SHARE_MAX: u64 = 2 * WHOLE;

struct Histogram {
    /// The number of keys with each share.
    keys: Vec<u64>,
    /// The keys whose own limit is not known, so that the rule's default is assumed.
    assumed: u64,
    /// The rows that were looked at, out of `capacity`.
    scanned: u64,
    capacity: u64,
}

impl Histogram {
    /// Counts one key under its share. A key without hits is left out.
    fn add(&mut self, used: u64, limit: u64) {
        let share = (used.saturating_mul(WHOLE) / limit.max(1)).min(SHARE_MAX);
        let at = usize::try_from(share).unwrap_or(usize::MAX);
        if let Some(keys) = self.keys.get_mut(at) {
            *keys += u64::from(used > 0);
        }
    }

    /// Scans a rule's rows. Rows that only record refunds are not keys, and are skipped.
    ///
    /// Replicated counts only grow, so a key's refunds are counted in a second row. `refunded` maps
    /// such a row back to its key, and `REFUND_MARK` is a row that says that the rule has refunds.
    fn add_counters(
        &mut self,
        limit: &Limit<'_>,
        rule: &Rule,
        slots: Option<&Usage>,
        now: ClusterTime,
    ) {
        let Some((table, at)) = limit.state.table else {
            return;
        };
        let has_refunds = table.has_refunds(at);
        self.scanned = table.each_key(at, ROWS_PER_PAGE, |key| {
            let is_refund = has_refunds
                && (key == Key::REFUND_MARK || table.read(at, key.refunded(), now).used > 0);
            if is_refund || !is_running(rule, key, now) {
                return;
            }
            if own_limits::is_scaled(rule) {
                // A token bucket with tiers has a row for each plan that a key has had lately, and
                // a marker that drains over time. The fullest marker is that of the latest plan.
                // The scan also visits those extra rows, but they have no plans and add nothing.
                let mut latest = None;
                table.each_plan(at, key, now, &mut |plan, marked| {
                    latest = latest.max(Some((marked, plan.row(key))));
                });
                if let Some((_, row)) = latest {
                    let reading = table.read(at, row, now);
                    self.add(reading.used, reading.limit.into());
                }
                return;
            }
            let used = used(limit, slots, key, None, now).unwrap_or(0);
            if rule.tiers.is_some() {
                self.add_tiered(limit, rule, key, used);
            } else {
                self.add(used, rule.full_limit());
            }
        });
        self.capacity = limit.capacity();
    }

    /// Adds a key of a window rule with tiers. A key that is unlimited, or limited to 0, has no
    /// share.
    fn add_tiered(&mut self, limit: &Limit<'_>, rule: &Rule, key: Key, used: u64) {
        // A row does not store its limit. The limit is known only if this member has charged the
        // key lately, or has a record of its denial.
        let charged = limit.denied_keys().and_then(|all| all.limit_of(key));
        let own = charged.or_else(|| Some(denials(limit, key).next()?.own.limit));
        self.assumed += u64::from(used > 0 && own.is_none());
        match own_limits::recall(rule, own) {
            // The key has exceeded the default without a denial, so its own limit must be higher.
            // Its share is unknown, and it is left out.
            OwnLimit::Window { hits, .. } if own.is_none() && used > hits => {}
            OwnLimit::Window { hits, .. } => self.add(used, hits),
            _ => {}
        }
    }

    /// Adds the keys of a concurrency rule, by their slots in use at all members.
    fn add_slots(&mut self, name: u64, rule: &Rule, slots: &Usage) {
        for id in slots.table.ids_of(name) {
            let in_use = slots.table.read(id);
            self.assumed += u64::from(rule.tiers.is_some());
            self.add(in_use.own + in_use.remote, rule.full_limit());
        }
    }
}

/// Whether a row is of a running period. A calendar also keeps the rows of earlier periods.
fn is_running(rule: &Rule, key: Key, now: ClusterTime) -> bool {
    rule.calendar.as_ref().is_none_or(|calendar| {
        let anchor = calendar.anchor.starting_on(key.day());
        anchor.period_of(key.day()).end > anchor.today(now)
    })
}

fn kind_of(rule: &Rule) -> &'static str {
    if rule.is_concurrency() {
        "concurrency"
    } else if rule.algorithm.burst().is_some() {
        "bucket"
    } else {
        "window"
    }
}

/// Answers with the histogram of the first rule that the query selects.
pub(crate) fn page(admin: &dyn Admin, request: &Request) -> Result<Response, Response> {
    let started = Instant::now();
    let query = Query::parse(request, &["rule", "domain"], "rule=NAME&domain=D")?;
    let limit = select(admin, &query, false)?.next();
    let limit = limit.ok_or_else(|| query.error("there are no rules"))?;
    let rule = limit.rule.ok_or_else(|| query.error("which rule?"))?;
    let mut histogram = Histogram {
        keys: (0..=SHARE_MAX).map(|_| 0).collect(),
        assumed: 0,
        // 1 of 1 means that nothing is estimated. Only a scan of the counter table changes that.
        scanned: 1,
        capacity: 1,
    };
    // Only a rule with `concurrency` or `reserve` has requests in flight that add to its usage.
    let holds = limit
        .index
        .try_into()
        .is_ok_and(|at| admin.rules().holds(at));
    let slots = if holds { admin.slots() } else { None };
    match slots {
        Some(slots) if rule.is_concurrency() => {
            histogram.add_slots(limit.counter_name, rule, &slots)
        }
        slots => histogram.add_counters(&limit, rule, slots.as_ref(), admin.now()),
    }
    let shares = histogram.keys.iter().enumerate();
    let shares = shares.filter(|(_, keys)| **keys > 0);
    let page = json!({
        "kind": kind_of(rule),
        // Only a window in a dry run counts hits beyond the limit, and so shows the demand above
        // it. A bucket's debt ends at its burst, even in a dry run.
        "counts_excess": limit.is_dry_run() && rule.algorithm.burst().is_none(),
        "limit": rule.full_limit(),
        "has_tiers": rule.tiers.is_some(),
        // Rows from before a reset stay until they expire, and the scan cannot tell them apart.
        "was_reset": limit.state.generation > 0,
        "shares": shares.map(|share| json!(share)).collect::<Value>(),
        "assumed": histogram.assumed,
        "scanned": [histogram.scanned, histogram.capacity],
        "took_ms": started.elapsed().as_millis(),
    });
    Ok(Response::json(200, &page))
}

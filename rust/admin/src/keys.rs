//! Connects the keys that operators read and type with the counters in the table.
//!
//! The table holds only a hash of each key, which is shown as its id. A key's text, such as
//! `user=alice`, is known only from samples, denials and commands.

pub(crate) mod clients;
pub(crate) mod derived;
pub(crate) mod effect;
pub(crate) mod known;
pub(crate) mod periods;
pub(crate) mod quota;
pub(crate) mod shared_key;
pub(crate) mod spelling;
pub(crate) mod target;

use gabion_observe::masking::masked_limiter;
use gabion_pipeline::lifecycle::Plans;
use gabion_rule::denied::Scope;
use gabion_rule::own_limits::rows::{self, Tally};
use gabion_rule::policy::yaml::nearest;
use gabion_rule::{ClusterTime, Key, Rule, own_limits};
use gabion_table::RawMem;

use crate::instance::{Instance, Limit};
use crate::reply::ListedKey;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Response};
use crate::slots::Usage;
use known::Known;
use quota::{Quota, limit_of_listed};

/// Whether `name` means this rule. If a credential was masked in the rule's name, the unmasked name
/// also matches; the rule's limiter still has that name.
fn is_named(rule: &Rule, name: &str) -> bool {
    rule.name == name || (rule.limiter == name && masked_limiter(rule) != name)
}

/// The limits that the `rule` and `domain` parameters of a query select, or a 404 if there is none.
///
/// With `overrides`, the limits that callers send with their requests are included. They belong to
/// no one domain, so a query with a domain selects them only by name.
pub(crate) fn select<'a>(
    instance: &'a dyn Instance,
    query: &'a Query,
    overrides: bool,
) -> Result<impl Iterator<Item = Limit<'a>> + Clone, Response> {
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
    // If the name itself exists, then the domain is wrong, and a suggestion would not help.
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

/// A key's hits after refunds, plus the slots and reservations that its requests in flight hold.
///
/// `scale` matters only for a token bucket whose keys have different rates; see `plans_of`.
pub(crate) fn used(
    limit: &Limit<'_>,
    slots: Option<&Usage>,
    key: Key,
    scale: Option<u32>,
    now: ClusterTime,
) -> Option<u64> {
    let (table, at) = limit.state.table?;
    if let Some(plans) = plans_of(limit, key, scale, now) {
        return Some(plans.used(|row| held(slots, row)));
    }
    // Counts have 32 bits, so a rule with a huge limit counts in units of several hits. A key with
    // a small limit under such a rule has a further, fine row, which counts single hits.
    let unit = limit.rule.map_or(1, Rule::unit);
    let held = held(slots, key) * u64::from(unit) + held(slots, Tally::Fine.key(key));
    let charged = rows::used(&table.rows_at(at, now), key, unit);
    let corrected = limit.present_totals(key, now).corrected;
    Some(
        charged
            .saturating_add_signed(corrected)
            .saturating_add(held),
    )
}

/// What requests in flight hold of one row, in that row's units.
fn held(slots: Option<&Usage>, row: Key) -> u64 {
    slots.map_or(0, |slots| slots.of_key(row))
}

/// A key's buckets under a token bucket rule with tiers; `None` under any other rule.
///
/// Such a rule counts fractions of its burst, called parts. A key's plan sets its *scale*, which is
/// the number of parts that one hit takes, so a larger plan has a smaller scale. Without a `scale`,
/// the largest plan that the key has had lately is read.
pub(crate) fn plans_of<'l>(
    limit: &Limit<'l>,
    key: Key,
    scale: Option<u32>,
    now: ClusterTime,
) -> Option<Plans<'l, RawMem>> {
    let (table, at) = limit.state.table?;
    let rule = limit.rule.filter(|rule| own_limits::is_scaled(rule))?;
    // 0 and `u32::MAX` are no scales: they stand for the rule's own limit and for no limit.
    let mut scale = scale.filter(|scale| (1..u32::MAX).contains(scale));
    if scale.is_none() {
        table.each_plan(at, key, now, &mut |plan, _| {
            scale = Some(scale.map_or(plan.scale, |least| least.min(plan.scale)));
        });
    }
    let scale = scale.unwrap_or_else(|| own_limits::default_scale(rule));
    Some(Plans::find(table, at, key, scale, now))
}

/// Builds a key's entry in a list, with its present usage and limit from the table.
pub(crate) fn item(admin: &dyn Admin, limit: &Limit<'_>, known: &Known, now_ms: u64) -> ListedKey {
    let quota = Quota::of(limit_of_listed(admin, limit, known)).unwrap_or(Quota::UNLIMITED);
    let granted = limit.present_totals(known.key, admin.now()).granted;
    let is_unlimited = quota.most == Quota::UNLIMITED.most;
    let age_s = now_ms.saturating_sub(known.denied_ms) / 1_000;
    let slots = admin.slots();
    ListedKey {
        key: known.text.clone(),
        // Hits are sampled and can miss a key, but the key had at least one hit for each denial.
        hits: known.hits.max(known.denials),
        hits_error: known.hits_error,
        over_limit: known.denials,
        last_denied_s: (known.denials > 0).then_some(age_s),
        banned_s: known.banned_for_ms.map(|ms| ms.div_ceil(1_000)),
        exempt_s: known.exempt_for_ms.map(|ms| ms.div_ceil(1_000)),
        by_hand: known.is_manual,
        since_unix_s: known.is_manual.then_some(known.given_ms / 1_000),
        reason: known.reason.clone(),
        // `scope` is set for a denied or banned key, and records whether that was in a dry run.
        dry_run: known.scope.is_some_and(Scope::is_dry_run),
        used: used(limit, slots.as_ref(), known.key, quota.scale, admin.now()),
        limit: if is_unlimited {
            quota.most
        } else {
            quota.most.saturating_add(granted)
        },
    }
}

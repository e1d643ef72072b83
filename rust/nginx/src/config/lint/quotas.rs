//! Warnings about a quota that is charged for requests which `limit_req` or `limit_conn` then
//! rejects. They follow the order in `ffi::order`.
//!
//! A *quota* here is a rule with a period of an hour or more, and a limiter is one of those two
//! directives, with or without the prefix. Rules usually run before limiters, so a client's burst
//! would use up its quota on requests that are never served.

use gabion_rule::Mode;

use super::levels::{Applied, Level, Rules, SELECTORS, described};
use super::locations::Locations;
use super::outline::Directive;
use super::redirects::{is_limited, targets};
use super::zone_of;
use crate::config::cost::is_among;
use crate::config::words::variables;

/// The shortest period of a quota. A shorter limit recovers soon, and is not something that
/// customers pay for.
const QUOTA_PERIOD_MIN_NS: u64 = 3_600 * 1_000_000_000;
const LIMITERS: [&str; 4] = [
    "gabion_limit_req",
    "limit_req",
    "gabion_limit_conn",
    "limit_conn",
];

/// The variables that come from the request, so that a cost which reads them has a value even if
/// the request is rejected.
const OF_REQUEST: [&str; 4] = ["arg_", "content_length", "http_", "request_length"];

/// Whether a rule is charged for a request that this limiter rejects after it.
///
/// A rule that charges on admission always is. A rule that charges after the response is charged
/// only if all of these hold:
///
/// - Its cost is known without an upstream: a `cost=` that reads only the request, or else a
///   `charge` without `reserve`. A *price*, the cost formula of a rules file, is left out.
/// - The limiter is nginx's own.
/// - Its `charge`, if it has one, covers the status 503.
fn pays(applied: Applied<'_>, limiter: &str, rules: &Rules<'_>) -> bool {
    if rules.charges_on_admission(applied) {
        return true;
    }
    // Other rules charge after the response, unless this module itself has rejected the request.
    // nginx's own limiters reject with 503 by default.
    let rule = applied.rule;
    let costs = rules.settings.costs.get(&rule.name);
    let has_cost = match costs.and_then(|costs| costs.cost.as_ref()) {
        Some(cost) => variables(cost)
            .iter()
            .all(|name| is_among(name, &OF_REQUEST)),
        None => rule.charge.is_some() && !rule.reserve,
    };
    has_cost
        && !rule.has_price()
        && !limiter.starts_with("gabion_")
        && rule
            .charge
            .as_ref()
            .is_none_or(|charge| charge.fits(b"503"))
}

/// The directives of one of the [`LIMITERS`], if they reject requests at this level.
///
/// There are none in a dry run. The prefixed ones also do nothing under `gabion off`, or in an
/// admin or status location.
fn rejecting<'l, 'd>(level: &'l Level<'d>, name: &str) -> &'l [&'d Directive] {
    let dry_run = format!("{name}_dry_run");
    let is_dry_run = level
        .arguments(&dry_run)
        .any(|word| word.eq_ignore_ascii_case("on"));
    if is_dry_run || name.starts_with("gabion_") && !level.has_limits() {
        return &[];
    }
    level.directives(name)
}

/// The first limiter of a level that runs after `quota` has charged a request. `applied` has all of
/// the level's rules.
fn later_limiter<'d>(
    level: &Level<'d>,
    quota: Applied<'_>,
    applied: &[Applied<'_>],
    rules: &Rules<'_>,
) -> Option<&'d Directive> {
    // Only the rules in the quota's own phase (before or after the access checks) affect the order
    // within that phase.
    let beside = applied
        .iter()
        .filter(|rule| rule.is_deferred == quota.is_deferred);
    let mut beside = beside.map(|applied| applied.rule);
    let has_delay = beside.clone().any(|rule| rule.delay.is_some());
    let has_queue = beside.any(|rule| rule.queue.is_some())
        || level
            .arguments("gabion_limit_conn")
            .any(|word| word.starts_with("queue="));
    for name in LIMITERS {
        for &limiter in rejecting(level, name) {
            let is_deferred = name.starts_with("gabion_")
                && zone_of(limiter).is_some_and(|zone| level.defers(zone));
            // If the rules can delay or queue a request, some limiters are tested before them, so
            // that a request does not wait only to be rejected. nginx's own `limit_conn` always
            // runs after the queues.
            let is_asked_first = match name {
                "gabion_limit_req" => has_queue || has_delay,
                "limit_conn" => false,
                _ => has_queue,
            };
            // Within one phase the rules come first. Across phases, the limiter is later if it is
            // the one that is deferred.
            let is_later = if is_deferred == quota.is_deferred {
                !is_asked_first
            } else {
                is_deferred
            };
            if is_later && pays(quota, name, rules) {
                return Some(limiter);
            }
        }
    }
    None
}

fn warning(quota: Applied<'_>, limiter: &Directive, remedy: &str) -> String {
    format!(
        "{} is charged for the requests that the {} at {} then rejects; {remedy}",
        described(quota.rule),
        limiter.words[0],
        limiter.place
    )
}

/// The warnings for one server of `http` or `stream`.
pub(super) fn charged_rejections(
    server: &Locations<'_, '_>,
    rules: &Rules<'_>,
    is_stream: bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let levels = server.level.all();
    let has_limiter =
        |level: &&Level<'_>| LIMITERS.iter().any(|name| level.setting(name).is_some());
    if !levels.iter().any(has_limiter) {
        return warnings;
    }
    for level in levels {
        // In `stream`, `return` comes after the limits.
        let has_limits = if is_stream {
            level.is_on()
        } else {
            is_limited(level)
        };
        // A server with a `location /` serves no request itself.
        if !has_limits || level.is_replaced_by_root() {
            continue;
        }
        let applied = SELECTORS
            .map(|selector| rules.enforced(level, selector))
            .concat();
        let mut quotas = applied.clone();
        quotas.retain(|quota| {
            // A token bucket has no window, so the period of its rate stands in.
            let period_ns = quota
                .rule
                .algorithm
                .window_ns()
                .unwrap_or(quota.rule.rate.per_ns);
            // nginx's own `limit_req` is the worst case: a rule that does not pay for its
            // rejections pays for no limiter's.
            let can_pay = quota.rule.mode == Mode::Enforce && pays(*quota, "limit_req", rules);
            period_ns >= QUOTA_PERIOD_MIN_NS && can_pay
        });
        // `gabion_after_access` moves a domain's rules together, so one warning serves them all. It
        // names a rule that charges on admission, if there is one.
        quotas.sort_by_key(|quota| (quota.name, !rules.charges_on_admission(*quota)));
        quotas.dedup_by_key(|quota| quota.name);
        for quota in quotas {
            if let Some(limiter) = later_limiter(level, quota, &applied, rules) {
                let remedy = if is_stream {
                    "replace that zone with a rule that has concurrency=".to_owned()
                } else {
                    format!(
                        "name {} in gabion_after_access, but not that zone",
                        quota.name
                    )
                };
                warnings.push(warning(quota, limiter, &remedy));
            } else if let Some(limiter) = limiter_of_target(server, level)
                .filter(|limiter| pays(quota, &limiter.words[0], rules))
            {
                let remedy = format!(
                    "apply that zone in the {} at {} too, and name {} in gabion_after_access",
                    level.block.words[0], level.block.place, quota.name
                );
                warnings.push(warning(quota, limiter, &remedy));
            }
        }
    }
    warnings
}

/// A limiter that a request first meets after a redirect, when the quota of `source` has already
/// charged it.
///
/// Each kind of limiter counts a request only once, so the kinds that `source` has are skipped.
/// Redirects that begin with `error_page` are not considered.
fn limiter_of_target<'l, 'd>(
    server: &Locations<'l, 'd>,
    source: &'l Level<'d>,
) -> Option<&'d Directive> {
    let targets = targets(server, source);
    let mut unmet = LIMITERS
        .into_iter()
        .filter(|name| source.directives(name).is_empty());
    unmet.find_map(|name| {
        let mut levels = targets
            .iter()
            .filter(|(redirect, _)| redirect.words[0] != "error_page");
        levels.find_map(|(_, target)| rejecting(target, name).first().copied())
    })
}

//! The `reset` route: finds the counters that a request means, clears them and lifts their bans.

use std::net::IpAddr;

use gabion_rule::{Key, KeyHasher, Matching, OverrideUnit, Rule, RuleIdx, RuleTable};
use gabion_table::denied::Entry;
use gabion_table::{Forget, Mem};
use serde_json::{json, Value};

use super::commands::{describe, CommandError, Controller};
use super::known::{find, Listed};
use super::query::{parse_descriptor, parse_entry, Descriptor, Query};
use super::{Admin, Request, Response};
use crate::instance::{override_name, Limit};

const RESET: &str = "POST /reset?limiter=NAME, &domain=D for one domain, &entry=KEY=VALUE (once \
                     per entry) for one key; limiter=override:UNIT&requests=N&domain=D&entry=\
                     KEY=VALUE for a limit override";

/// The counters that a reset request selects.
struct Target<'a> {
    limiter: &'a str,
    domain: Option<&'a str>,
    entries: Descriptor,
    /// The unit and limit of an override.
    limit_override: Option<(OverrideUnit, u32)>,
}

impl<'a> Target<'a> {
    /// Selects by limiter or, if there is none of that name, by the rule name that logs show.
    fn selector(&self, rules: &RuleTable) -> impl Fn(&str, Option<&Rule>) -> bool + '_ {
        let is_limiter = rules.rules().iter().any(|r| r.limiter == self.limiter);
        move |name, rule| {
            let name = rule.filter(|_| is_limiter).map_or(name, |r| &r.limiter);
            name == self.limiter && rule.zip(self.domain).is_none_or(|(r, d)| r.domain == d)
        }
    }

    fn parse(query: &'a Query, overrides: &[OverrideUnit]) -> Result<Self, Response> {
        let (limiter, domain) = (query.one("limiter")?, query.one("domain")?);
        let limiter = limiter.ok_or_else(|| query.error("which limiter?"))?;
        let entries: Option<Descriptor> = query.all("entry").map(parse_entry).collect();
        let entries = entries.ok_or_else(|| query.error("an entry has no `=`"))?;
        if entries.len() > gabion_rule::limits::MAX_DESCRIPTOR_ENTRIES {
            return Err(query.error("too many entries for one descriptor"));
        }
        let mut units = OverrideUnit::ALL.into_iter();
        let unit = units.find(|unit| override_name(*unit) == limiter);
        let limit_override = match (unit, query.number("requests")?) {
            (None, None) => None,
            (None, Some(_)) => return Err(query.error("requests applies only to limit overrides")),
            (Some(_), _) if overrides.is_empty() => {
                let error = "limit overrides are ignored here (storage.override_cardinality)";
                return Err(Response::error(404, error));
            }
            (Some(unit), Some(limit)) if domain.is_some() && !entries.is_empty() => {
                Some((unit, limit))
            }
            (Some(_), None) if !entries.is_empty() => None, // a key as it is shown
            // Their keys have no reset generation.
            (Some(_), _) => return Err(query.error("limit overrides can only be reset one by one")),
        };
        Ok(Self {
            limiter,
            domain,
            entries,
            limit_override,
        })
    }
}

const ABSENT: &str = "nothing was counted here";
const HELD: &str = "held by requests in flight";

pub(super) async fn reset(
    admin: &impl Admin,
    controller: Controller<'_>,
    request: &Request,
) -> Result<Value, Response> {
    let query = Query::parse(request, &["limiter", "domain", "entry", "requests"], RESET)?;
    let target = Target::parse(&query, admin.overrides())?;
    let (limiter, (reach, scope)) = (target.limiter, describe(controller.reach));
    if !target.entries.is_empty() {
        let counters = reset_key(admin, controller, &target).await?;
        tracing::info!(
            event = "key_reset",
            limiter,
            "one key of a limiter was reset"
        );
        let holds = counters.iter().any(|counter| counter["result"] == HELD);
        let found = counters.iter().any(|counter| counter["result"] != ABSENT);
        let message = match found {
            _ if holds => format!(
                "its hits were reset {scope}, but requests in flight keep their slots and \
                 reservations; reset the whole limiter to free those"
            ),
            false => format!("check the value: no count was found. The reset applies {scope}"),
            true => format!("the key was reset {scope}"),
        };
        return Ok(json!({
            "limiter": limiter, "reach": reach, "counters": counters, "found": found,
            "message": message,
        }));
    }
    let done = controller
        .reset_limiter(admin.rules(), limiter, target.domain)
        .await?;
    let domains = Vec::from_iter(done.iter().map(|reset| &*reset.domain)).join(", ");
    let message =
        format!("the counters of limiter {limiter} of domain {domains} were reset {scope}");
    let resets = done
        .iter()
        .map(|reset| json!({"domain": reset.domain, "era": reset.era, "reach": reach}));
    Ok(json!({"limiter": limiter, "resets": resets.collect::<Value>(), "message": message}))
}

/// Turns an entry's name and value into the bytes that its rule counts.
type Decode<'d> = dyn Fn(&[u8], &[u8]) -> Vec<u8> + 'd;

/// A key's denials and bans, real ones and those of dry runs.
fn entries<'l>(limit: &'l Limit<'_, impl Mem>, key: Key) -> impl Iterator<Item = Entry> + 'l {
    let scopes = limit.scope().variants().into_iter();
    scopes.filter_map(move |scope| limit.denied_keys()?.get((scope, key)))
}

/// Whether a key has hits, slots, recent denials or a ban.
fn is_counted<A: Admin>(admin: &A, limit: &Limit<'_, A::Mem>, key: Key) -> bool {
    let (table, now_ns) = (limit.state.table, admin.now_ns());
    table.is_some_and(|(table, at)| table.read(at, key, now_ns).used > 0)
        || admin.slots().is_some_and(|slots| slots.of_key(key) > 0)
        || entries(limit, key).any(|entry| entry.is_listed(now_ns / 1_000_000))
}

/// The key that the target means in one rule, and the same as release 0.1 computes it. A value may
/// be shown by the `keys` page, literal, encoded as that page would show it, or a binary address.
fn meant<A: Admin>(
    (admin, listed): (&A, &Listed),
    (limit, hasher): (&Limit<'_, A::Mem>, &KeyHasher),
    target: &Target<'_>,
) -> Option<(Key, Key)> {
    let parts = target.entries.iter().map(|(k, v)| [&**k, &**v].join(&b'='));
    let text = Vec::from_iter(parts).join(&b',');
    // Logs join a key's entries with commas.
    let is_joined =
        target.entries.len() == 1 && limit.rule.is_some_and(|r| r.descriptors.len() > 1);
    let joined = is_joined.then(|| parse_descriptor(&text).ok()).flatten();
    let keys_of = |decode: &Decode<'_>| {
        let entries = joined.as_ref().unwrap_or(&target.entries).iter();
        let entries = entries.map(|(k, v)| (k.clone(), decode(k, v))).collect();
        let rule = (limit.index, limit.state.generation);
        keys(admin.rules(), hasher, rule, target, &entries)
    };
    let decoded = keys_of(&|key, value| admin.decode(limit.index, key, value));
    let binary = keys_of(&|_, value| match String::from_utf8_lossy(value).parse() {
        Ok(IpAddr::V4(address)) => address.octets().into(),
        Ok(IpAddr::V6(address)) => address.octets().into(),
        Err(_) => value.into(),
    });
    let mut all = [keys_of(&|_, value| value.into()), decoded, binary]
        .into_iter()
        .flatten();
    let shown = (target.limit_override.is_none()).then(|| find(listed.keys(admin, limit), &text));
    match shown.flatten().map(|known| known.key) {
        Some(key) => all.find(|(own, _)| *own == key).or(Some((key, key))),
        None => all
            .find(|(key, _)| is_counted(admin, limit, *key))
            .or(decoded),
    }
}

async fn reset_key(
    admin: &impl Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<Vec<Value>, Response> {
    let (mut counters, mut replicated, mut lifted) = (Vec::new(), Vec::new(), Vec::new());
    let (is_named, listed) = (target.selector(admin.rules()), Listed::of(admin));
    for limit in Limit::all(admin).filter(|limit| is_named(&limit.name, limit.rule)) {
        let Some(((table, at), (hasher, in_driver))) =
            limit.state.table.zip(admin.locate(limit.index))
        else {
            continue;
        };
        let Some((key, legacy)) = meant((admin, &listed), (&limit, &hasher), target) else {
            continue;
        };
        let (was_counted, mut is_busy) = (is_counted(admin, &limit, key), false);
        if controller.driver.is_some() {
            replicated.push((in_driver, key));
            replicated.extend((legacy != key).then_some((in_driver, legacy)));
        } else {
            table.forget_legacy(at, legacy);
            table.forget(at, key.refunds());
            is_busy = table.forget(at, key) == Forget::Busy;
        }
        let result = match was_counted {
            _ if is_busy => "too busy at this moment, nothing changed; try again",
            _ if admin.slots().is_some_and(|slots| slots.of_key(key) > 0) => HELD,
            true => "forgotten",
            false => ABSENT,
        };
        let domain = target.domain.unwrap_or(limit.domain);
        let was_banned =
            entries(&limit, key).any(|entry| entry.banned_for_ms(listed.now_ms).is_some());
        counters.push(json!({
            "domain": domain, "rule": limit.name, "result": result, "was_banned": was_banned,
        }));
        if let Some(keys) = table.denied_keys().filter(|_| !is_busy) {
            lifted.push((keys, limit.scope(), key, limit.may_ban(admin.rules())));
        }
    }
    if counters.is_empty() {
        let error =
            "no rule of that limiter and domain counts such a descriptor; GET /rules lists \
                     limiters and what their rules match";
        return Err(Response::error(404, error));
    }
    if let Some(driver) = controller.driver {
        driver
            .reset_keys(replicated)
            .await
            .map_err(CommandError::from)?;
    }
    // Only now, or a request would find the counter full and ban the key again. spec: ban-5
    for (keys, base, key, may_ban) in lifted {
        for scope in base.variants() {
            keys.lift(
                (scope, key),
                may_ban && scope == base,
                admin.now_ns() / 1_000_000,
            );
        }
    }
    Ok(counters)
}

/// The key under which a rule counts `entries`, and the same as release 0.1 computes it.
fn keys(
    rules: &RuleTable,
    hasher: &KeyHasher,
    (index, generation): (usize, u32),
    target: &Target<'_>,
    entries: &Descriptor,
) -> Option<(Key, Key)> {
    let mut entries = Vec::from_iter(entries.iter().map(|(key, value)| (&**key, &**value)));
    if let Some((unit, limit)) = target.limit_override {
        let key = hasher.override_key(unit, limit, target.domain?.as_bytes(), &entries);
        return Some((key, key));
    }
    let index = RuleIdx::try_from(index).ok()?;
    let rule = rules.rule(index)?;
    if rule.matching == Matching::Request {
        let find = |key: &[u8]| entries.iter().find(|entry| entry.0 == key).copied();
        let picked = rule.descriptors.iter().map(|part| find(&part.key));
        entries = picked.collect::<Option<_>>()?;
    } else {
        // Another rule may take precedence in matching; an nginx location can still name this one.
        let mut parts = rule.descriptors.iter();
        let fits = parts.all(|p| {
            entries
                .iter()
                .any(|(k, v)| *k == p.key && p.value.matches(v))
        });
        if !fits || entries.len() != rule.descriptors.len() {
            return None;
        }
    }
    let key = rules.key(hasher, index, &entries, generation)?;
    Some((key, rules.legacy_key(hasher, index, &entries, generation)?))
}

//! The POST routes: resets and flags. Each response says whether the change is cluster-wide.

use gabion_driver::OrderError;
use gabion_node::Reach;
use gabion_rule::{Key, KeyHasher, Matching, OverrideUnit, Rule, RuleIdx, RuleTable, Share};
use gabion_table::Forget;
use serde_json::{json, Value};

use super::commands::{describe, CommandError, Controller};
use super::query::{parse_descriptor, parse_entry, Descriptor, Query};
use super::{Admin, Request, Response};
use crate::instance::{override_name, Limit};

const RESET: &str = "POST /reset?limiter=NAME, &domain=D for one domain, &entry=KEY=VALUE (once \
                     per entry) for one key; limiter=override:UNIT&requests=N&domain=D&entry=\
                     KEY=VALUE for a limit override";
const FLAG: &str = "POST /flags/NAME?value=on, off, 25% or default";

impl From<CommandError> for Response {
    fn from(error: CommandError) -> Self {
        let status = match error {
            CommandError::NoLimiter { .. } | CommandError::NoFlag { .. } => 404,
            CommandError::Gossip(OrderError::NotRunning) => 503,
            CommandError::Gossip(_) => 409,
        };
        Response::error(status, error.to_string())
    }
}

/// Carries out a POST. This member's decisions see the change when the future completes.
pub async fn write(admin: &impl Admin, controller: Controller<'_>, request: &Request) -> Response {
    let done = match request.route() {
        ("reset", None) => reset(admin, controller, request).await,
        ("flags", Some(name)) => set_flag(admin, controller, name, request).await,
        _ => Err(request.unrouted()),
    };
    done.map_or_else(|error| error, |body| Response::json(200, &body))
}

async fn set_flag(
    admin: &impl Admin,
    controller: Controller<'_>,
    name: &str,
    request: &Request,
) -> Result<Value, Response> {
    let query = Query::parse(request, &["value"], FLAG)?;
    let value = query.one("value")?;
    let value = value.ok_or_else(|| query.error("exactly one value= is expected"))?;
    let share = (value != "default").then(|| value.parse::<Share>());
    let share = share.transpose().map_err(|e| query.error(&e.to_string()))?;
    let flags = admin.summary().flags;
    let reach = controller.set_flag(&flags, name, share).await?;
    let reason = match reach {
        Reach::Cluster => "",
        Reach::Local => ": gossip has no auth_key_file or is not configured",
    };
    let (reach, scope) = describe(reach);
    Ok(json!({
        "name": name,
        "set": share.map(|share| share.to_string()),
        "reach": reach,
        "message": format!("flag {name} is {value} {scope}{reason}"),
    }))
}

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

async fn reset(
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
        let message = match counters.iter().all(|counter| counter["result"] == ABSENT) {
            _ if holds => format!(
                "its hits were reset {scope}, but requests in flight keep their slots and \
                 reservations; reset the whole limiter to free those"
            ),
            true => format!("check the value: no count was found. The reset applies {scope}"),
            false => format!("the key was reset {scope}"),
        };
        return Ok(json!({
            "limiter": limiter, "reach": reach, "counters": counters, "message": message,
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

async fn reset_key(
    admin: &impl Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<Vec<Value>, Response> {
    let (mut counters, mut replicated) = (Vec::new(), Vec::new());
    let is_named = target.selector(admin.rules());
    for limit in Limit::all(admin).filter(|limit| is_named(&limit.name, limit.rule)) {
        let Some(((table, at), (hasher, in_driver))) =
            limit.state.table.zip(admin.locate(limit.index))
        else {
            continue;
        };
        let is_held = |key| admin.slots().is_some_and(|slots| slots.of_key(key) > 0);
        let is_counted = |key| table.read(at, key, admin.now_ns()).used > 0 || is_held(key);
        let rule = (limit.index, limit.state.generation);
        // Logs join a key's entries with commas.
        let joined = match (&target.entries[..], limit.rule) {
            ([(key, value)], Some(rule)) if rule.descriptors.len() > 1 => {
                parse_descriptor(&[&**key, &**value].join(&b'=')).ok()
            }
            _ => None,
        };
        let entries = joined.as_ref().unwrap_or(&target.entries);
        let keys_of = |entries| keys(admin.rules(), &hasher, rule, target, entries);
        // A value may be literal, or encoded as the `keys` page shows it.
        let decode = |(k, v): &(Vec<u8>, Vec<u8>)| (k.clone(), admin.decode(limit.index, k, v));
        let decoded = entries.iter().map(decode).collect();
        let literal = keys_of(entries).filter(|(key, _)| is_counted(*key));
        let Some((key, legacy)) = literal.or_else(|| keys_of(&decoded)) else {
            continue;
        };
        let outcome = if controller.driver.is_some() {
            replicated.push((in_driver, key));
            replicated.extend((legacy != key).then_some((in_driver, legacy)));
            if is_counted(key) {
                Forget::Forgotten
            } else {
                Forget::Absent
            }
        } else {
            table.forget_legacy(at, legacy);
            table.forget(at, key.refunds());
            table.forget(at, key)
        };
        let result = match outcome {
            Forget::Forgotten | Forget::Absent if is_held(key) => HELD,
            Forget::Forgotten => "forgotten",
            Forget::Absent => ABSENT,
            Forget::Busy => "too busy at this moment, nothing changed; try again",
        };
        let domain = target.domain.unwrap_or(limit.domain);
        counters.push(json!({"domain": domain, "rule": limit.name, "result": result}));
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

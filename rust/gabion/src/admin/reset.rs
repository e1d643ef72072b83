//! The `reset` route: clears the counters that a request means, and lifts their bans.

use gabion_rule::denied::Dated;
use gabion_rule::internal::manual::Kind;
use gabion_table::Forget;
use serde_json::{json, Value};

use super::commands::{describe, CommandError, Controller};
use super::known::Listed;
use super::query::Query;
use super::target::{has_manual, is_counted, Target};
use super::{Admin, Request, Response};

const RESET: &str = "POST /reset?limiter=NAME, &domain=D for one domain, &entry=KEY=VALUE (once \
                     per entry) for one key; limiter=override:UNIT&domain=D&entry=KEY=VALUE for a \
                     limit override";

const ABSENT: &str = "nothing was counted here";
const HELD: &str = "held by requests in flight";

pub(super) async fn reset(
    admin: &impl Admin,
    controller: Controller<'_>,
    request: &Request,
) -> Result<Value, Response> {
    let query = Query::parse(
        request,
        &["limiter", "rule", "domain", "entry", "requests"],
        RESET,
    )?;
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

async fn reset_key(
    admin: &impl Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<Vec<Value>, Response> {
    let mut shown = Vec::new();
    let mut replicated = Vec::new();
    let mut lifted = Vec::new();
    let listed = Listed::of(admin);
    for counter in target.counters(admin, &listed)? {
        let limit = &counter.limit;
        let (table, at) = counter.table;
        let key = counter.key;
        let was_counted = is_counted(admin, limit, key);
        let mut is_busy = false;
        if controller.driver.is_some() {
            replicated.push((counter.in_driver, key));
            let legacy = Some(counter.legacy).filter(|legacy| *legacy != key);
            replicated.extend(legacy.map(|legacy| (counter.in_driver, legacy)));
        } else {
            table.forget_legacy(at, counter.legacy);
            table.forget(at, key.refunds());
            is_busy = table.forget(at, key) == Forget::Busy;
        }
        let result = match was_counted {
            _ if is_busy => "too busy at this moment, nothing changed; try again",
            _ if admin.slots().is_some_and(|slots| slots.of_key(key) > 0) => HELD,
            true => "forgotten",
            false => ABSENT,
        };
        shown.push(json!({
            "domain": target.domain.unwrap_or(limit.domain),
            "rule": limit.name,
            "result": result,
            "was_banned": counter.is_banned(listed.now_ms),
        }));
        lifted.extend((!is_busy).then_some(counter));
    }
    if let Some(driver) = controller.driver {
        driver
            .reset_keys(replicated)
            .await
            .map_err(CommandError::from)?;
    }
    // Only now, or a request would find the counter full and ban the key again. spec: ban-5
    let now_ms = admin.now_ns() / 1_000_000;
    for counter in lifted {
        counter.lift_automatic(counter.limit.may_ban(admin.rules()), now_ms);
        if has_manual(&counter.limit, Kind::Ban, counter.key, now_ms) {
            counter.give(Kind::Ban, Dated::new(now_ms, 0));
        }
    }
    controller.driver.inspect(|driver| driver.rouse());
    Ok(shown)
}

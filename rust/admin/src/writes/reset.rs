//! The `/reset` route: clears all counters of a limiter, or the counters of one key.
//!
//! Resetting one key clears its rows in the counter table, and then lifts its bans. If the member
//! has a driver, that clears the rows, so that the peers clear theirs too.

use gabion_observe::events::{self, Event};
use gabion_observe::masking::masked_limiter;
use gabion_rule::manual::Kind;
use gabion_table::{Forget, Loss};

use super::commands::{CommandError, Controller, reach_name, reach_text};
use super::decree::Decree;
use crate::instance::Limit;
use crate::keys::clients;
use crate::keys::known::Listed;
use crate::keys::target::{Counter, Target, has_manual, is_counted};
use crate::reply::{CounterReset, DomainReset, KeyReset, LimiterReset};
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};

const RESET: &str = "POST /reset?limiter=NAME, &domain=D for one domain, &entry=KEY=VALUE (once \
                     per entry) for one key; limiter=override:UNIT&domain=D&entry=KEY=VALUE for a \
                     limit override";

/// `ABSENT`, `BUSY` and `HELD` are values of `result` in the reply, besides `forgotten`.
const ABSENT: &str = "nothing was counted here";
const BUSY: &str = "too busy at this moment, nothing changed; try again";
const HELD: &str = "held by requests in flight";

pub(crate) async fn reset(
    admin: &dyn Admin,
    controller: Controller<'_>,
    request: &Request,
) -> Result<Response, Response> {
    let query = Query::parse(
        request,
        &["limiter", "rule", "domain", "entry", "literal", "requests"],
        RESET,
    )?;
    let target = Target::parse(&query, admin.overrides())?;
    if target.entries.is_empty() && !target.is_literal {
        Ok(Response::reply(
            reset_limiter(admin, controller, &target).await?,
        ))
    } else {
        Ok(Response::reply(
            reset_key(admin, controller, &target).await?,
        ))
    }
}

async fn reset_limiter(
    admin: &dyn Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<LimiterReset, Response> {
    let limiter = target.limiter;
    let done = controller
        .reset_limiter(admin.rules(), limiter, target.domain)
        .await?;
    note_reset(admin, target);
    let domains = Vec::from_iter(done.iter().map(|reset| &*reset.domain)).join(", ");
    let scope = reach_text(controller.reach);
    let resets = done.into_iter().map(|reset| DomainReset {
        domain: reset.domain,
        era: reset.generation.into(),
        reach: reach_name(reset.reach).to_owned(),
    });
    Ok(LimiterReset {
        limiter: limiter.to_owned(),
        resets: resets.collect(),
        message: format!(
            "the counters of limiter {limiter} of domain {domains} were reset {scope}"
        ),
    })
}

/// Records that the current and the previous period have lost their counts. Without gossip the
/// reset generation is not a time, so an export could not tell otherwise.
///
/// The periods are those of a fixed or calendar window, and an export is a report of their usage.
/// With gossip, the generation is the second of the reset.
fn note_reset(admin: &dyn Admin, target: &Target<'_>) {
    let now = admin.now();
    for limit in Limit::all(admin) {
        let (Some(rule), Some((table, at))) = (limit.rule, limit.state.table) else {
            continue;
        };
        let is_named = [&*rule.limiter, masked_limiter(rule)].contains(&target.limiter);
        let is_reset = is_named && target.domain.is_none_or(|domain| domain == rule.domain);
        if is_reset
            && limit.has_calendar()
            && let Some(plan) = table.plan(at)
        {
            table.note_loss(at, Loss::Reset, plan.epoch_of(now), now);
        } else if is_reset && let Some(periods) = limit.periods() {
            let previous = periods.at(now).saturating_sub(1);
            table.note_loss(at, Loss::Reset, previous, now);
            table.note_loss(at, Loss::Reset, previous + 1, now);
        }
    }
}

async fn reset_key(
    admin: &dyn Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<KeyReset, Response> {
    let limiter = target.limiter;
    let counters = reset_counters(admin, controller, target).await?;
    let scope = reach_text(controller.reach);
    let found = counters.iter().any(|counter| counter.result != ABSENT);
    let mut message = if counters.iter().any(|counter| counter.result == BUSY) {
        "the key was too busy to be reset at this moment; try again".to_owned()
    } else if counters.iter().any(|counter| counter.result == HELD) {
        format!(
            "its hits were reset {scope}, but requests in flight keep their slots and \
             reservations; reset the whole limiter to free those"
        )
    } else if found {
        format!("the key was reset {scope}")
    } else {
        format!("check the value: no count was found. The reset applies {scope}")
    };
    message.extend(clients::remaining_ban(admin, &target.entries));
    Ok(KeyReset {
        limiter: limiter.to_owned(),
        reach: reach_name(controller.reach).to_owned(),
        counters,
        found,
        message,
    })
}

/// Clears a key under each of the limiter's rules, and reports the result for each.
///
/// A key can have several rows, such as one for each tier of a token bucket. Without a driver, they
/// are cleared here with the rows that count their refunds, but keep their previous period for
/// invoices. Concurrent charges can make that fail as `Busy`.
///
/// The time of the reset is noted so that the key's threshold events can fire again. Last, the
/// driver is woken to replicate the lifted bans at once.
async fn reset_counters(
    admin: &dyn Admin,
    controller: Controller<'_>,
    target: &Target<'_>,
) -> Result<Vec<CounterReset>, Response> {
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
        let rows = table.keys_of(at, key, admin.now());
        if controller.driver.is_some() {
            replicated.extend(rows.into_iter().map(|row| (counter.in_driver, row)));
            // A limit override may be counted under another hash.
            if counter.other != key {
                replicated.push((counter.in_driver, counter.other));
            }
        } else {
            for row in rows {
                table.forget_current(at, row.refunds(), admin.now());
                is_busy |= table.forget_current(at, row, admin.now()) == Forget::Busy;
            }
        }
        let result = if is_busy {
            BUSY
        } else if admin.slots().is_some_and(|slots| slots.of_key(key) > 0) {
            HELD
        } else if was_counted {
            "forgotten"
        } else {
            ABSENT
        };
        shown.push(CounterReset {
            domain: target.domain.unwrap_or(limit.domain).to_owned(),
            rule: limit.name.to_string(),
            result: result.to_owned(),
            was_banned: counter.is_banned(listed.now_ms),
        });
        if !is_busy {
            lifted.push(counter);
        }
    }
    if let Some(driver) = controller.driver {
        let done = driver.reset_keys(replicated).await;
        done.map_err(CommandError::from)?;
    }
    // Bans end last, or a request would find the counter full and ban the key again. spec: ban-5
    let now_ms = admin.now().as_millis();
    for counter in lifted {
        counter.cancel_corrections(admin);
        counter.lift_automatic(counter.limit.may_ban(admin.rules()), now_ms);
        if has_manual(&counter.limit, Kind::Ban, counter.key, now_ms) {
            counter.give(Decree::lifting(Kind::Ban), now_ms);
        }
        // A driver notes the reset itself, with the time that it also sends to the peers.
        if let (None, Some(events)) = (controller.driver, controller.events()) {
            events.note_reset(counter.key, now_ms);
        }
        controller.emit(event_of(admin, target, &counter));
    }
    if let Some(driver) = controller.driver {
        driver.rouse();
    }
    Ok(shown)
}

fn event_of(admin: &dyn Admin, target: &Target<'_>, counter: &Counter<'_>) -> Event {
    let message = "one key of a limiter was reset";
    let domain = target.domain.unwrap_or(counter.limit.domain);
    let mut event = Event::now(events::Kind::KeyReset, message, &counter.key.to_bytes());
    event.limiter = Some(target.logged_limiter(admin).to_owned());
    event.about(domain, &counter.limit.name, counter.masked_text(admin))
}

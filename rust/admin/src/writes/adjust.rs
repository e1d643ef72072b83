//! The `grant` and `correct` routes, which change one key's limit or usage for one period.
//!
//! The operator's id makes a command safe to repeat. An id that is known changes nothing, and is
//! refused if it was given with another key, amount or kind. spec: adj-1, adj-3

use gabion_driver::Lag;
use gabion_observe::events::{self, Event};
use gabion_observe::masking::masked_message;
use gabion_observe::seal::encrypt;
use gabion_rule::adjustment::{Adjustment, HITS_MAX, ID_BYTES_MAX, KEPT_MAX, Kind, key_of_id};
use gabion_rule::denied::Dated;
use gabion_rule::manual::{HOUR_MS, REASON_BYTES_MAX, Topic};
use gabion_support::prose::listed;
use gabion_table::denied::DeniedKeys;

use super::commands::{Controller, reach_name, reach_text};
use super::decree::line_of;
use crate::keys::known::Listed;
use crate::keys::periods::KeyPeriod;
use crate::keys::target::{Counter, Target, borrowed};
use crate::reply::AdjustmentChange;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::usage::period::{Period, text_of};

const USAGE: &str = "POST /grant or /correct?rule=NAME&entry=KEY=VALUE&hits=N&id=ID&reason=TEXT, \
                     with &domain=D for one domain, and for a correction &period=previous";
/// An id is kept for at least this long, so that a late retry finds it under a short window too.
const KEPT_HOURS_MIN: u64 = 24;

/// What the operator has asked for.
struct Command<'q> {
    kind: Kind,
    hits: i64,
    id: &'q str,
    reason: &'q str,
    period: Period,
}

impl<'q> Command<'q> {
    fn parse(kind: Kind, query: &'q Query) -> Result<Self, Response> {
        let hits: Option<i64> = query.one("hits")?.and_then(|text| text.trim().parse().ok());
        let hits = match (kind, hits) {
            (Kind::Grant, Some(hits @ 1..=HITS_MAX)) => hits,
            (Kind::Correction, Some(hits))
                if hits != 0 && (-HITS_MAX..=HITS_MAX).contains(&hits) =>
            {
                hits
            }
            (Kind::Grant, _) => return Err(query.error("hits is a whole number from 1 to 10^12")),
            (Kind::Correction, _) => {
                return Err(query.error("hits is a whole number such as -20 or 20, up to 10^12"));
            }
        };
        let id = line_of(query, "id", "an id", ID_BYTES_MAX)?;
        let reason = line_of(query, "reason", "a reason", REASON_BYTES_MAX)?;
        let period = Period::parse(query)?;
        if kind == Kind::Grant && period == Period::Previous {
            return Err(query.error("a grant is for the running period"));
        }
        Ok(Command {
            kind,
            hits,
            id: id.ok_or_else(|| query.error("id is missing, which makes a repetition safe"))?,
            reason: reason.ok_or_else(|| query.error("reason is missing"))?,
            period,
        })
    }

    fn event(&self) -> Event {
        let (kind, message) = match self.kind {
            Kind::Grant => (events::Kind::Granted, "a key's limit was raised"),
            Kind::Correction => (events::Kind::Corrected, "a key's usage was corrected"),
        };
        let mut event = Event::adjusted(kind, message, self.id, self.hits);
        event.reason = Some(masked_message(self.reason));
        event
    }

    fn summary(&self) -> String {
        let hits = self.hits.unsigned_abs();
        let period = match self.period {
            Period::Current => "running",
            Period::Previous => "previous",
        };
        match self.kind {
            Kind::Grant => format!("the key's limit is {hits} higher until its period ends,"),
            Kind::Correction if self.hits < 0 => {
                format!("the key's usage in the {period} period is {hits} lower")
            }
            Kind::Correction => format!("the key's usage in the {period} period is {hits} higher"),
        }
    }
}

/// The one counter with periods that a command names.
fn counter_of<'a>(admin: &'a dyn Admin, query: &Query) -> Result<Counter<'a>, Response> {
    let target = Target::parse(query, &[])?;
    let mut counters = target.counters(admin, &Listed::of(admin))?;
    counters.retain(|counter| counter.limit.has_periods());
    let Some(counter) = counters.pop() else {
        let error = format!(
            "rule {} has no periods; it needs a fixed or calendar window of 2 s or more",
            target.logged_limiter(admin)
        );
        return Err(Response::error(400, error));
    };
    if !counters.is_empty() {
        return Err(query.error("several rules have that name; choose one by domain"));
    }
    match counter.mistake(admin) {
        Some(mistake) => Err(Response::error(400, mistake)),
        None => Ok(counter),
    }
}

fn no_room() -> Response {
    let error = format!(
        "the cluster keeps at most {KEPT_MAX} grants and corrections, each until the period after \
         its own ends, so nothing was changed; put lasting limits in a lookup instead"
    );
    Response::coded(409, ErrorCode::TooManyAdjustments, error)
}

impl Counter<'_> {
    /// Whether the command's id has been used for this very command. It may have been in an earlier
    /// period, since a retry can come after a period's end.
    fn is_repeated(
        &self,
        keys: &DeniedKeys,
        command: &Command<'_>,
        now_ms: u64,
    ) -> Result<bool, Response> {
        let id_key = key_of_id(&self.hasher, command.id);
        let Some(register) = keys.adjustment(Topic::Adjustment, id_key, now_ms) else {
            return Ok(false);
        };
        let is_same = Adjustment::of_register(&register).is_some_and(|(known, _)| {
            (known.kind, known.hits) == (command.kind, command.hits)
                && self.limit.customer(known.key) == self.limit.customer(self.key)
        });
        if is_same {
            return Ok(true);
        }
        let error = "this id belongs to another grant or correction, so nothing was changed; \
                     choose a new id";
        Err(Response::coded(409, ErrorCode::IdInUse, error))
    }

    /// Stores an adjustment until the period after `period` ends. Returns whether it found room.
    fn store(&self, command: &Command<'_>, period: &KeyPeriod, now_ms: u64) -> Option<bool> {
        let KeyPeriod { key, number, span } = period;
        let adjustment = Adjustment {
            kind: command.kind,
            key: *key,
            period: *number,
            hits: command.hits,
        };
        // The next month can be longer, and a change of date can add a period.
        let length_ms = self.limit.rule?.memory_ns() / 1_000_000;
        let periods = if self.limit.has_calendar() { 2 } else { 1 };
        let until_ms = span.end.as_millis() + periods * length_ms + length_ms / 8;
        let hours = until_ms.saturating_sub(now_ms).div_ceil(HOUR_MS);
        let term = Dated::new(now_ms, hours.max(KEPT_HOURS_MIN).try_into().ok()?);
        let id_key = key_of_id(&self.hasher, command.id);
        let sealed_id = encrypt(&self.hasher, id_key, command.id.as_bytes())?;
        let sealed_reason = encrypt(&self.hasher, id_key, command.reason.as_bytes())?;
        let register = adjustment.to_register(id_key, self.limit.scope(), term, &sealed_id);
        Some(self.limit.denied_keys()?.adjust(&register, sealed_reason))
    }

    /// Cancels the corrections of the running period, since a reset leaves a key without usage.
    pub(super) fn cancel_corrections(&self, admin: &dyn Admin) {
        let now = admin.now();
        let given = borrowed(&self.entries);
        let Some(period) = self.limit.running(admin, self.key, &given, now) else {
            return;
        };
        let corrected = self.limit.totals(period.key, period.number).corrected;
        if corrected != 0 {
            let command = Command {
                kind: Kind::Correction,
                hits: corrected.saturating_neg(),
                id: &format!("reset-{}-{:x}", now.as_millis(), self.key.a),
                reason: "the key was reset",
                period: Period::Current,
            };
            self.store(&command, &period, now.as_millis());
        }
    }

    /// Checks and stores a command that is no repetition.
    fn adjust(
        &self,
        admin: &dyn Admin,
        command: &Command<'_>,
        period: &KeyPeriod,
    ) -> Result<(), Response> {
        let now = admin.now();
        let used = self.limit.charged_in(period, now);
        if command.kind == Kind::Correction && used.checked_add_signed(command.hits).is_none() {
            let error = format!(
                "the key has used only {used} in that period, so nothing was changed; to give it \
                 more than its limit, use a grant"
            );
            return Err(Response::coded(409, ErrorCode::Refused, error));
        }
        let keys = self.limit.denied_keys().ok_or_else(no_room)?;
        if keys.adjustments(now.as_millis()).len() >= KEPT_MAX {
            return Err(no_room());
        }
        match self.store(command, period, now.as_millis()) {
            Some(true) => Ok(()),
            _ => Err(no_room()),
        }
    }
}

/// The end of the answer's message, about the peers at which a command has no effect yet.
fn exceptions(admin: &dyn Admin) -> String {
    let behind = admin
        .summary()
        .gossip
        .exports
        .unwrap_or_default()
        .peers_behind;
    let mut text = String::new();
    for (reason, what) in [
        (
            Lag::OtherSecret,
            "a member with another counter secret ignores that",
        ),
        (
            Lag::Unreachable,
            "a member that is down learns of it only when it is back",
        ),
    ] {
        let peers = behind.iter().filter(|peer| peer.reason == reason);
        if let Some(peers) = listed(peers.map(|peer| &peer.address)) {
            text += &format!("; but {what}: {peers}");
        }
    }
    text
}

pub(super) fn carry_out(
    admin: &dyn Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<AdjustmentChange, Response> {
    let known = [
        "limiter", "rule", "domain", "entry", "literal", "hits", "id", "reason", "period",
    ];
    let query = Query::parse(request, &known, USAGE)?;
    let command = Command::parse(kind, &query)?;
    let counter = counter_of(admin, &query)?;
    let limit = &counter.limit;
    let now = admin.now();
    let given = borrowed(&counter.entries);
    let period = command
        .period
        .of_key(admin, limit, counter.key, &given, now)
        .pop();
    let (Some(period), Some(keys)) = (period, limit.denied_keys()) else {
        return Err(Response::error(
            503,
            "this member has no counters of that rule",
        ));
    };
    let is_repeated = counter.is_repeated(keys, &command, now.as_millis())?;
    let mut message = "this id has been carried out before, so nothing was changed".to_owned();
    if !is_repeated {
        counter.adjust(admin, &command, &period)?;
        let mut event = command.event();
        event.period_start = text_of(period.span.start);
        event.period_end = text_of(period.span.end);
        controller.emit(event.about(limit.domain, &limit.name, counter.masked_text(admin)));
        message = format!("{} {}", command.summary(), reach_text(controller.reach));
        message += &exceptions(admin);
        if counter.is_banned(now.as_millis()) {
            message += "; the key is still banned";
        }
    }
    if let Some(driver) = controller.driver {
        driver.rouse();
    }
    let totals = limit.totals(period.key, period.number);
    Ok(AdjustmentChange {
        domain: limit.domain.to_owned(),
        rule: limit.name.to_string(),
        key: counter.masked_text(admin),
        repeated: is_repeated,
        used: limit.charged_in(&period, now),
        granted: totals.granted,
        corrected: totals.corrected,
        period_start: text_of(period.span.start),
        period_end: text_of(period.span.end),
        reach: reach_name(controller.reach).to_owned(),
        message,
    })
}

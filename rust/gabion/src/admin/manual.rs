//! The `ban` and `exempt` routes. spec: ban-12

use std::net::IpAddr;

use gabion_node::Reach;
use gabion_rule::denied::Dated;
use gabion_rule::internal::manual::{Kind, Manual, ACTIVE_MAX, SECONDS_MAX};
use gabion_rule::{parse_duration_ns, DurationText};
use gabion_table::Mem;

use super::commands::{reach_name, reach_text, Controller};
use super::error::ErrorCode;
use super::known::Listed;
use super::query::Query;
use super::reader::Reader;
use super::reply::{ChangedCounter, ManualChange};
use super::target::{counted_by, has_manual, is_banned, is_counted, Counter, Target};
use super::{Admin, Request, Response};
use crate::denied::seal;
use crate::internal::events::{self, Event};

const SECOND_NS: u64 = 1_000_000_000;
const USAGE: &str = "POST /ban or /exempt?limiter=NAME&entry=KEY=VALUE&for=1h, with entry once \
                     per entry, &domain=D for one domain, and for=0 to lift it";
const TOO_MANY: &str = "too many keys are banned or exempted by hand, so nothing was changed; put \
                        them in a lookup instead";

/// The length of the term; 0 lifts it.
fn seconds_of(query: &Query) -> Result<u32, Response> {
    let text = query
        .one("for")?
        .ok_or_else(|| query.error("for how long?"))?;
    if text.trim_end_matches(char::is_alphabetic) == "0" {
        return Ok(0);
    }
    let ns = parse_duration_ns("for", text).map_err(|error| query.error(&error.to_string()))?;
    match u32::try_from(ns.div_ceil(SECOND_NS)) {
        Ok(seconds) if seconds <= SECONDS_MAX => Ok(seconds),
        _ => Err(query.error("for is at most 30d; a lookup can hold a key for longer")),
    }
}

impl<M: Mem> Counter<'_, M> {
    /// Gives its key a ban or an exemption, or lifts it with a term of 0. Returns whether it could.
    pub(super) fn give(&self, kind: Kind, term: Dated) -> bool {
        let sealed = seal(&self.hasher, self.key, &self.text);
        let manual = Manual {
            kind,
            key: self.key,
            scope: self.limit.scope(),
            term,
            sealed: sealed.map(|sealed| sealed.to_vec()).unwrap_or_default(),
        };
        match self.limit.denied_keys() {
            Some(keys) => keys.give(&manual),
            None => false,
        }
    }

    /// Lifts the ban that its rule has given, and forgets its denials.
    pub(super) fn lift_automatic(&self, may_ban: bool, now_ms: u64) {
        let base = self.limit.scope();
        let Some(keys) = self.limit.denied_keys() else {
            return;
        };
        for scope in base.variants() {
            keys.lift((scope, self.key), may_ban && scope == base, now_ms);
        }
    }

    pub(super) fn is_banned(&self, now_ms: u64) -> bool {
        is_banned(&self.limit, self.key, now_ms)
    }

    /// Why a decision about this counter would affect other clients than those named, or none.
    fn mistake(&self, admin: &impl Admin<Mem = M>) -> Option<String> {
        let rules = admin.rules();
        let index = self.limit.index.try_into().ok()?;
        let counted = counted_by(rules, index, &self.entries)?;
        for at in 0..self.entries.len() {
            let mut others = self.entries.clone();
            let (name, _) = others.remove(at);
            if counted_by(rules, index, &others).as_ref() == Some(&counted) {
                return Some(format!(
                    "rule {} does not count by this {}, so other clients would be affected too",
                    self.limit.name,
                    name.escape_ascii()
                ));
            }
        }
        if is_counted(admin, &self.limit, self.key) {
            return None;
        }
        self.entries
            .iter()
            .filter(|(name, _)| !name.starts_with(b"masked"))
            .find_map(|(_, value)| address_mistake(str::from_utf8(value).ok()?))
    }

    /// Its key, for the log and the response.
    pub(super) fn masked_text(&self, admin: &impl Admin<Mem = M>) -> String {
        let reader = Reader::Anonymous.at(admin);
        let masked = reader.substitute(admin, &self.limit, &self.text, self.key);
        masked.unwrap_or_else(|| self.text.clone())
    }

    /// The event of [`Counter::give`]. `key` is its masked text.
    fn event(&self, domain: &str, key: &str, kind: Kind, seconds: u32) -> Event {
        use events::Kind::{BanLifted, BannedByHand, Exempted, ExemptionLifted};
        let (kind, message) = match (kind, seconds) {
            (Kind::Ban, 0) => (BanLifted, "a key's ban was lifted"),
            (Kind::Ban, _) => (BannedByHand, "a key was banned by hand"),
            (Kind::Exemption, 0) => (ExemptionLifted, "a key's exemption was lifted"),
            (Kind::Exemption, _) => (Exempted, "a key was exempted by hand"),
        };
        Event::now(kind, message, &self.key.to_bytes())
            .about(domain, &self.limit.name, key.to_owned())
            .lasting(seconds, self.limit.is_dry_run())
    }
}

/// With `ipv6_prefix`, a client's address is itself written as a network.
fn address_mistake(value: &str) -> Option<String> {
    if let Some((network, length)) = value.split_once('/') {
        return match network.parse() {
            Ok(IpAddr::V6(_)) if matches!(length, "48" | "56" | "64") => None,
            Ok(_) => Some(format!(
                "{value} is a network, and a key is one address; use a lookup with networks: true"
            )),
            Err(_) => None,
        };
    }
    let mut parts = value.trim().split('.');
    let is_dotted = parts.clone().count() == 4 && parts.all(|part| part.parse::<u16>().is_ok());
    if is_dotted && value.parse::<IpAddr>().is_err() {
        return Some(format!("{value:?} is not an address"));
    }
    None
}

fn summary(kind: Kind, seconds: u32, was_active: bool) -> String {
    let term = DurationText(u64::from(seconds) * SECOND_NS);
    match (kind, seconds, was_active) {
        (Kind::Ban, 0, true) => "its earlier hits still count, but the ban was lifted".to_owned(),
        (Kind::Ban, 0, false) => {
            "this member knows no ban of that key. The lift applies".to_owned()
        }
        (Kind::Ban, ..) => format!("the key is banned for {term}"),
        (Kind::Exemption, 0, true) => "the exemption was lifted".to_owned(),
        (Kind::Exemption, 0, false) => {
            "this member knows no exemption of that key. The lift applies".to_owned()
        }
        (Kind::Exemption, ..) => format!("the key is exempt for {term}"),
    }
}

/// Why requests may not notice a ban or an exemption.
fn caveat(counters: &[Counter<'_, impl Mem>]) -> Option<&'static str> {
    if counters.iter().all(|counter| counter.limit.is_dry_run()) {
        return Some("; but its rule is a dry run, which denies nothing");
    }
    let has_earlier = counters.first()?.limit.denied_keys()?.has_earlier_peer();
    has_earlier.then_some("; but a member of an earlier release ignores that")
}

pub(super) fn give(
    admin: &impl Admin,
    controller: Controller<'_>,
    kind: Kind,
    request: &Request,
) -> Result<Response, Response> {
    let known = ["limiter", "rule", "domain", "entry", "requests", "for"];
    let query = Query::parse(request, &known, USAGE)?;
    if query.all("entry").next().is_none() {
        return Err(query.error("which key?"));
    }
    let target = Target::parse(&query, admin.overrides())?;
    let seconds = seconds_of(&query)?;
    let listed = Listed::of(admin);
    let counters = target.counters(admin, &listed)?;
    let now_ms = listed.now_ms;
    let is_lift = seconds == 0;
    if !is_lift {
        if listed.manual_count() + counters.len() > ACTIVE_MAX {
            return Err(Response::coded(409, ErrorCode::TooManyKeys, TOO_MANY));
        }
        if let Some(mistake) = counters.iter().find_map(|counter| counter.mistake(admin)) {
            return Err(Response::error(400, mistake));
        }
    }
    let mut shown = Vec::new();
    let mut was_active = false;
    for counter in &counters {
        let limit = &counter.limit;
        let key = counter.key;
        let was_counted = is_counted(admin, limit, key);
        was_active |= match kind {
            Kind::Ban => counter.is_banned(now_ms),
            Kind::Exemption => has_manual(limit, kind, key, now_ms),
        };
        if !counter.give(kind, Dated::new(now_ms, seconds)) {
            return Err(Response::coded(409, ErrorCode::TooManyKeys, TOO_MANY));
        }
        if kind == Kind::Ban && is_lift {
            counter.lift_automatic(limit.may_ban(admin.rules()), now_ms);
        }
        let text = counter.masked_text(admin);
        let domain = target.domain.unwrap_or(limit.domain);
        controller.emit(counter.event(domain, &text, kind, seconds));
        shown.push(ChangedCounter {
            domain: domain.to_owned(),
            rule: limit.name.to_string(),
            key: text,
            was_counted,
            dry_run: limit.is_dry_run(),
        });
    }
    if let Some(driver) = controller.driver {
        driver.rouse();
    }
    let (reach, reason) = reach_of(controller, kind);
    let caveat = if is_lift { None } else { caveat(&counters) };
    let summary = summary(kind, seconds, was_active);
    let scope = reach_text(reach);
    Ok(Response::reply(ManualChange {
        limiter: target.limiter.to_owned(),
        for_s: seconds.into(),
        reach: reach_name(reach).to_owned(),
        counters: shown,
        found: !is_lift || was_active,
        message: format!("{summary} {scope}{reason}{}", caveat.unwrap_or_default()),
    }))
}

/// How far a command reaches, and why if that is less than gossip does.
fn reach_of(controller: Controller<'_>, kind: Kind) -> (Reach, &'static str) {
    let is_signed = controller.driver.is_some_and(|driver| driver.is_signed());
    match controller.reach {
        Reach::Cluster if kind == Kind::Exemption && !is_signed => {
            (Reach::Local, ": gossip has no auth_key_file")
        }
        reach => (reach, ""),
    }
}

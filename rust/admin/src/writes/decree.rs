//! What the `ban` and `exempt` routes share, whether they are about a key or a client.
//!
//! To *lift* a ban or an exemption is to end it early, which is stored and replicated as a ban or
//! an exemption of length 0.

use gabion_driver::Lag;
use gabion_node::Reach;
use gabion_observe::events::{self, Event};
use gabion_observe::masking::masked_message;
use gabion_observe::sampling::text::is_unprintable;
use gabion_observe::seal::encrypt;
use gabion_rule::denied::Dated;
use gabion_rule::manual::{Kind, Manual, REASON_BYTES_MAX, SECONDS_MAX};
use gabion_rule::{DurationText, Key, KeyHasher, parse_duration_ns};
use gabion_table::denied::DeniedKeys;

use super::commands::{Controller, reach_name, reach_text};
use crate::keys::known::reason_of;
use crate::reply::ManualChange;
use crate::service::error::ErrorCode;
use crate::service::query::Query;
use crate::service::{Admin, Response};

const SECOND_NS: u64 = 1_000_000_000;

/// A ban or an exemption that a command gives or lifts.
#[derive(Clone, Copy)]
pub(crate) struct Decree<'q> {
    pub(crate) kind: Kind,
    /// How long it lasts. 0 lifts it.
    pub(crate) seconds: u32,
    pub(crate) reason: Option<&'q str>,
}

/// What a command is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Noun {
    Key,
    Client,
}

impl Noun {
    fn word(self) -> &'static str {
        match self {
            Noun::Key => "key",
            Noun::Client => "client",
        }
    }
}

/// The error for a command that would exceed the number of active bans and exemptions.
pub(crate) fn too_many() -> Response {
    let error = "too many keys are banned or exempted by hand, so nothing was changed; put them in \
                 a lookup instead";
    Response::coded(409, ErrorCode::TooManyKeys, error)
}

/// Parses the `for` parameter. 0, with any unit, lifts the ban or exemption.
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

/// A parameter that is one line of text; `None` if it is missing or empty. `what` names it.
pub(super) fn line_of<'q>(
    query: &'q Query,
    name: &'static str,
    what: &str,
    bytes_max: usize,
) -> Result<Option<&'q str>, Response> {
    let line = query.one(name)?.filter(|text| !text.is_empty());
    let text = line.unwrap_or_default();
    if text.len() > bytes_max {
        let error = format!("{what} has at most {bytes_max} bytes; shorten it");
        return Err(Response::error(400, error));
    }
    if text.contains(is_unprintable) {
        let error = format!("{what} is one line of text, without control characters");
        return Err(Response::error(400, error));
    }
    Ok(line)
}

impl<'q> Decree<'q> {
    pub(crate) fn parse(kind: Kind, query: &'q Query) -> Result<Self, Response> {
        let seconds = seconds_of(query)?;
        Ok(Decree {
            kind,
            seconds,
            reason: line_of(query, "reason", "a reason", REASON_BYTES_MAX)?,
        })
    }

    /// A command that ends a ban or an exemption.
    pub(crate) fn lifting(kind: Kind) -> Self {
        Decree {
            kind,
            seconds: 0,
            reason: None,
        }
    }

    pub(crate) fn is_lift(self) -> bool {
        self.seconds == 0
    }

    /// Its start and its length, as the one word that is stored and replicated.
    pub(crate) fn term(self, now_ms: u64) -> Dated {
        Dated::new(now_ms, self.seconds)
    }

    /// Warns if this command cuts short the longer ban or exemption `earlier`. Call it before the
    /// command is stored, since that overwrites the earlier reason, which the warning quotes.
    pub(crate) fn replacement(
        self,
        earlier: &Manual,
        keys: &DeniedKeys,
        hasher: &KeyHasher,
        now_ms: u64,
    ) -> Option<String> {
        let left_s = earlier.term.until_ms().saturating_sub(now_ms) / 1_000;
        if self.is_lift() || earlier.kind != self.kind || left_s <= u64::from(self.seconds) {
            return None;
        }
        let what = match self.kind {
            Kind::Ban => "ban",
            Kind::Exemption => "exemption",
        };
        // The unit is the largest of which at least two are left.
        let left = match left_s {
            0..120 => format!("{left_s}s"),
            120..7_200 => format!("{}m", left_s / 60),
            7_200..172_800 => format!("{}h", left_s / 3_600),
            _ => format!("{}d", left_s / 86_400),
        };
        let reason = reason_of(keys, hasher, earlier).map(|text| format!(" ({text})"));
        let reason = reason.unwrap_or_default();
        Some(format!(
            "; this replaces a longer {what}, which had {left} left{reason}"
        ))
    }

    /// Its reason, encrypted as it is stored under `key`.
    pub(crate) fn sealed_reason(self, hasher: &KeyHasher, key: Key) -> Option<Vec<u8>> {
        encrypt(hasher, key, self.reason?.as_bytes())
    }

    /// Its event, to which the caller adds the key's text or the network.
    pub(crate) fn event(self, noun: Noun, key: Key, is_dry_run: bool) -> Event {
        use events::Kind::{BanLifted, BannedByHand, Exempted, ExemptionLifted};
        let (kind, deed) = match (self.kind, self.seconds) {
            (Kind::Ban, 0) => (BanLifted, "'s ban was lifted"),
            (Kind::Ban, _) => (BannedByHand, " was banned by hand"),
            (Kind::Exemption, 0) => (ExemptionLifted, "'s exemption was lifted"),
            (Kind::Exemption, _) => (Exempted, " was exempted by hand"),
        };
        let mut event = Event::now(kind, format!("a {}{deed}", noun.word()), &key.to_bytes());
        event.reason = self.reason.map(masked_message);
        event.lasting(self.seconds, is_dry_run)
    }

    /// The start of the answer's message, which `announce` continues with the command's reach.
    fn summary(self, noun: Noun, was_active: bool) -> String {
        let term = DurationText(u64::from(self.seconds) * SECOND_NS);
        let word = noun.word();
        match (self.kind, self.seconds, was_active) {
            (Kind::Ban, 0, true) => {
                "its earlier hits still count, but the ban was lifted".to_owned()
            }
            (Kind::Ban, 0, false) => {
                format!("this member knows no ban of that {word}. The lift applies")
            }
            (Kind::Ban, ..) => format!("the {word} is banned for {term}"),
            (Kind::Exemption, 0, true) => "the exemption was lifted".to_owned(),
            (Kind::Exemption, 0, false) => {
                format!("this member knows no exemption of that {word}. The lift applies")
            }
            (Kind::Exemption, ..) => format!("the {word} is exempt for {term}"),
        }
    }

    /// Wakes the gossip thread to replicate what was stored, and starts the answer with the members
    /// that the command reaches.
    ///
    /// `was_active` says whether this member knew such a ban or exemption before. The caller fills
    /// in the limiter and its counters, or the client.
    pub(crate) fn announce(
        self,
        admin: &dyn Admin,
        controller: Controller<'_>,
        noun: Noun,
        was_active: bool,
    ) -> ManualChange {
        if let Some(driver) = controller.driver {
            driver.rouse();
        }
        let reach = controller.reach;
        let summary = self.summary(noun, was_active);
        let mut change = ManualChange {
            limiter: String::new(),
            client: None,
            for_s: self.seconds.into(),
            reach: reach_name(reach).to_owned(),
            counters: Vec::new(),
            found: !self.is_lift() || was_active,
            message: format!("{summary} {}", reach_text(reach)),
            earlier_release: Vec::new(),
            unreachable: Vec::new(),
        };
        if reach == Reach::Cluster {
            name_exceptions(admin, self.kind, noun, &mut change);
        }
        change
    }
}

/// Adds the peers at which a command has no effect, or none yet. spec: ban-22
fn name_exceptions(admin: &dyn Admin, kind: Kind, noun: Noun, change: &mut ManualChange) {
    let gossip = admin.summary().gossip;
    if kind == Kind::Exemption {
        change.earlier_release = gossip.peers_ignoring_exemptions().cloned().collect();
    }
    let mut other_secret = Vec::new();
    // The status for usage exports already lists the peers that are down, old or under another
    // secret.
    for peer in gossip.exports.unwrap_or_default().peers_behind {
        let list = match peer.reason {
            Lag::Unreachable => &mut change.unreachable,
            Lag::EarlierRelease => &mut change.earlier_release,
            // A key is hashed under the counter secret, but a network is not.
            Lag::OtherSecret if noun == Noun::Key => &mut other_secret,
            _ => continue,
        };
        if !list.contains(&peer.address) {
            list.push(peer.address);
        }
    }
    for (peers, what) in [
        (
            &change.earlier_release,
            "a member of an earlier release ignores that",
        ),
        (
            &other_secret,
            "a member with another counter secret ignores that",
        ),
        (
            &change.unreachable,
            "a member that is down learns of it only when it is back",
        ),
    ] {
        if !peers.is_empty() {
            change.message += &format!("; but {what}: {}", peers.join(", "));
        }
    }
}

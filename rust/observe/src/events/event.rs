//! One event: its fields, its id, and its forms in the log and in JSON.
//!
//! Each event is logged once, at a level that its host shows by default, and only failures can be
//! throttled. Credentials in keys are masked, and so are the random words of a posted message.
// defines: evt-6

use std::hash::Hasher as _;

use gabion_rule::RuleTable;
use jiff::Timestamp;
use serde::{Serialize, Serializer};
use siphasher::sip128::{Hasher128 as _, SipHasher13};
use tracing::Level;

use crate::history::wall_ns;
use crate::masking::masked_message;
use crate::sampling::text::name;

/// The `tracing` target of events. Programs that embed the limiter do not throttle it.
pub const TARGET: &str = "gabion::events";
/// A posted message is cut after this many bytes.
const MESSAGE_BYTES_MAX: usize = 2048;

/// What has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// A key has reached a percentage in `notify`.
    #[default]
    ThresholdReached,
    /// A rule has banned a key.
    Banned,
    /// A dry run would have banned a key.
    WouldBan,
    /// An operator has banned a key or a network.
    BannedByHand,
    /// An operator has ended a ban.
    BanLifted,
    /// An operator has exempted a key or a network.
    Exempted,
    /// An operator has ended an exemption.
    ExemptionLifted,
    /// An operator has raised a key's limit for its period.
    Granted,
    /// An operator has corrected a key's usage.
    Corrected,
    /// An operator has reset a key's counter.
    KeyReset,
    /// An operator has reset all counters of a limiter.
    LimiterReset,
    /// An operator has changed a flag.
    FlagSet,
    /// A new configuration is active.
    Reloaded,
    /// A new configuration was refused.
    ReloadRefused,
    /// A lookup's list could not be loaded.
    LookupFailed,
    /// A lookup's list has loaded after a failure.
    LookupRecovered,
}

impl Kind {
    /// The event's `type` in JSON.
    fn name(self) -> &'static str {
        match self {
            Kind::ThresholdReached => "threshold_reached",
            Kind::Banned => "banned",
            Kind::WouldBan => "would_ban",
            Kind::BannedByHand => "banned_by_hand",
            Kind::BanLifted => "ban_lifted",
            Kind::Exempted => "exempted",
            Kind::ExemptionLifted => "exemption_lifted",
            Kind::Granted => "granted",
            Kind::Corrected => "corrected",
            Kind::KeyReset => "key_reset",
            Kind::LimiterReset => "limiter_reset",
            Kind::FlagSet => "flag_set",
            Kind::Reloaded => "reloaded",
            Kind::ReloadRefused => "reload_refused",
            Kind::LookupFailed => "lookup_failed",
            Kind::LookupRecovered => "lookup_recovered",
        }
    }

    /// The field `event` in the log. It differs from the type only where that log line was released
    /// under another name.
    fn logged_name(self) -> &'static str {
        match self {
            Kind::LookupRecovered => "lookup_loaded",
            _ => self.name(),
        }
    }

    /// Whether every member has such an event separately, as when all reload the same file.
    pub(super) fn is_of_each_member(self) -> bool {
        matches!(
            self,
            Kind::Reloaded | Kind::ReloadRefused | Kind::LookupFailed | Kind::LookupRecovered
        )
    }
}

/// Something that an operator or a program may act on.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Event {
    #[serde(serialize_with = "as_id")]
    pub(super) id: u128,
    #[serde(rename = "type", serialize_with = "as_name")]
    pub(super) kind: Kind,
    /// Since 1970: by the cluster's clock for a decision, and otherwise by the host's.
    #[serde(rename = "time", serialize_with = "as_time")]
    pub(super) time_ns: u64,
    #[serde(serialize_with = "as_masked")]
    pub(super) message: String,
    /// The domain of the rule or limiter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// The limiter that was reset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limiter: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rule: Option<String>,
    /// The key's text, with any credential masked already.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    /// The address or network of a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The reason that an operator gave.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The percentage that was reached. The next two fields have the key's usage and its limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) threshold: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) used: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<u64>,
    /// The start of the period that a threshold or an adjustment belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub period_start: Option<String>,
    /// The end of that period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub period_end: Option<String>,
    /// The hits of a grant or a correction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hits: Option<i64>,
    /// The id that the operator gave it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adjustment_id: Option<String>,
    /// The length of a ban or an exemption.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seconds: Option<u32>,
    /// Whether the rule only reports what it would do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dry_run: Option<bool>,
    /// The limiter's new reset generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub era: Option<u32>,
    /// The flag that was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flag: Option<String>,
    /// The share of keys for which the flag is on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<String>,
    /// Whether the command applies to the `cluster`, or is `local` to this member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reach: Option<&'static str>,
    /// The name of the lookup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup: Option<String>,
}

/// Logs an event. This is a macro because `tracing` needs a constant level. Users match the
/// released lines, so the fields keep their order.
macro_rules! log_at {
    ($level:expr, $event:ident) => {
        tracing::event!(
            target: TARGET,
            $level,
            event = $event.kind.logged_name(),
            rule = $event.rule.as_deref(),
            key = $event.key.as_deref(),
            client = $event.client.as_deref(),
            seconds = $event.seconds,
            domain = $event.domain.as_deref(),
            limiter = $event.limiter.as_deref(),
            era = $event.era,
            flag = $event.flag.as_deref(),
            share = $event.share.as_deref(),
            reach = $event.reach,
            lookup = $event.lookup.as_deref(),
            threshold = $event.threshold,
            used = $event.used,
            limit = $event.limit,
            period_start = $event.period_start.as_deref(),
            period_end = $event.period_end.as_deref(),
            hits = $event.hits,
            adjustment_id = $event.adjustment_id.as_deref(),
            dry_run = $event.dry_run,
            reason = $event.reason.as_deref(),
            id = id_text($event.id).as_str(),
            "{}",
            $event.message
        )
    };
}

impl Event {
    /// An event whose id is a hash of its kind, its `subject` and the `numbers`. Members that see
    /// the same thing give it the same id, so that a receiver can drop repeats. A key enters the id
    /// as its hash, never as its text, which members may show differently. spec: evt-5
    pub(crate) fn new(
        kind: Kind,
        message: impl Into<String>,
        time_ns: u64,
        subject: &[u8],
        numbers: &[u64],
    ) -> Event {
        Event {
            id: digest(&[kind.name().as_bytes(), subject].concat(), numbers),
            kind,
            time_ns,
            message: message.into(),
            ..Event::default()
        }
    }

    /// An event of this moment. An operator gives a command to only one member, so the id of its
    /// event includes the exact time. Members reload at different times but should agree on the id,
    /// so the id of a reload or a lookup has no time yet, and is completed when the event is
    /// emitted.
    pub fn now(kind: Kind, message: impl Into<String>, subject: &[u8]) -> Event {
        let time_ns = wall_ns();
        let moment = if kind.is_of_each_member() { 0 } else { time_ns };
        Event::new(kind, message, time_ns, subject, &[moment])
    }

    /// A grant or a correction. Members that are given the same id give the event the same id too.
    pub fn adjusted(kind: Kind, message: &str, id: &str, hits: i64) -> Event {
        Event {
            hits: Some(hits),
            adjustment_id: Some(id.to_owned()),
            ..Event::new(kind, message, wall_ns(), id.as_bytes(), &[])
        }
    }

    /// These rules have become the active ones.
    pub fn reloaded(message: &str, rules: &RuleTable) -> Event {
        Event::now(Kind::Reloaded, message, &rules.fingerprint().to_le_bytes())
    }

    /// A configuration has not become active.
    pub fn reload_refused(message: &str) -> Event {
        Event::now(Kind::ReloadRefused, message, &[])
    }

    /// The same event about a key, whose text is masked already.
    pub fn about(mut self, domain: &str, rule: &str, key: String) -> Event {
        self.domain = Some(domain.to_owned());
        self.rule = Some(rule.to_owned());
        self.key = Some(key);
        self
    }

    /// The same event about a ban or an exemption of this length.
    pub fn lasting(mut self, seconds: u32, is_dry_run: bool) -> Event {
        self.seconds = Some(seconds);
        self.dry_run = Some(is_dry_run);
        self
    }

    pub(super) fn log(&self) {
        match self.kind {
            Kind::ReloadRefused | Kind::LookupFailed => log_at!(Level::ERROR, self),
            Kind::KeyReset
            | Kind::LimiterReset
            | Kind::FlagSet
            | Kind::Reloaded
            | Kind::LookupRecovered => log_at!(Level::INFO, self),
            _ => log_at!(Level::WARN, self),
        }
    }

    pub(super) fn to_json(&self) -> String {
        // It has only texts and numbers.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// A hash that is the same on every machine, and in every release. Does not allocate.
pub(super) fn digest(bytes: &[u8], numbers: &[u64]) -> u128 {
    let mut hasher = SipHasher13::new_with_key(b"gabion event id1");
    hasher.write(bytes);
    for number in numbers {
        hasher.write(&number.to_le_bytes());
    }
    hasher.finish128().as_u128()
}

/// RFC 3339 in UTC, to the millisecond, and without a fraction of 0.
pub(super) fn time_text(ns: u64) -> String {
    let ms = i64::try_from(ns / 1_000_000).unwrap_or(0);
    Timestamp::from_millisecond(ms)
        .unwrap_or_default()
        .to_string()
}

fn id_text(id: u128) -> String {
    format!("{id:032x}")
}

fn as_id<S: Serializer>(id: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&id_text(*id))
}

fn as_name<S: Serializer>(kind: &Kind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(kind.name())
}

fn as_time<S: Serializer>(ns: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&time_text(*ns))
}

/// Masks and shortens a message, which can quote credentials from a configuration or a list.
fn as_masked<S: Serializer>(message: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&name::<MESSAGE_BYTES_MAX>(&masked_message(message)))
}

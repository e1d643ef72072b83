//! Reads and writes the single values of a rule, and checks what can be checked of a value alone.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ErrorBudget, QueueConfig, QueueMapping, WindowConfig, WrittenRate};
use crate::calendar::CalendarConfig;
use crate::duration::{DurationText, parse_duration_ns, shorten};
use crate::error::RuleError;
use crate::limits::{MAX_WINDOW_NS, MIN_BUCKET_NS};
use crate::notify::Thresholds;
use crate::overdraft::Overdraft;
use crate::policy::values::{OneOrMany, parsed};
use crate::queue;
use crate::rate::{Rate, parse_ppm};
use crate::reference::entry::Entry;
use crate::reference::parse_metadata;
use crate::scalar::{Decimal, parse_bool};

pub(super) const SECOND_NS: u64 = 1_000_000_000;
const DAY_NS: u64 = 86_400 * SECOND_NS;
const BAN_AFTER_MAX: u32 = 1_000_000;
const MEMBERS_MAX: u32 = 65_535;

/// What an option's reader returns to serde. `None` stands for a key without a value.
type Read<'d, T, D> = Result<Option<T>, <D as Deserializer<'d>>::Error>;

fn optional<'d, D: Deserializer<'d>, T>(
    from: D,
    parse: impl FnOnce(&str) -> Result<T, RuleError>,
) -> Read<'d, T, D> {
    let text = Option::<String>::deserialize(from)?;
    text.as_deref()
        .map(parse)
        .transpose()
        .map_err(Error::custom)
}

fn malformed(setting: &'static str, text: &str, why: &str, hint: &'static str) -> RuleError {
    RuleError::Malformed {
        setting,
        text: shorten(text),
        why: why.to_owned(),
        hint,
    }
}

fn out_of_range(setting: &'static str, text: &str, why: impl Into<String>) -> RuleError {
    RuleError::OutOfRange {
        setting,
        text: shorten(text),
        why: why.into(),
    }
}

/// Parses a whole number from 1 to `max`. `advice` ends the message about another number.
fn positive(setting: &'static str, text: &str, max: u32, advice: &str) -> Result<u32, RuleError> {
    // A scale of 1 means that there is no fraction, and nothing may follow the number.
    let Some((Decimal { digits, scale: 1 }, "")) = Decimal::split(text) else {
        return Err(malformed(
            setting,
            text,
            "it is not plain digits",
            "a whole number",
        ));
    };
    match u32::try_from(digits) {
        Ok(number) if (1..=max).contains(&number) => Ok(number),
        _ => Err(out_of_range(
            setting,
            text,
            format!("it is 1 to {max}{advice}"),
        )),
    }
}

fn duration(
    setting: &'static str,
    text: &str,
    range: RangeInclusive<u64>,
) -> Result<DurationText, RuleError> {
    let ns = parse_duration_ns(setting, text)?;
    if range.contains(&ns) {
        return Ok(DurationText(ns));
    }
    let least = DurationText(*range.start());
    let most = DurationText(*range.end());
    Err(out_of_range(
        setting,
        text,
        format!("it is {least} to {most}"),
    ))
}

pub(super) fn bucket<'d, D: Deserializer<'d>>(from: D) -> Read<'d, DurationText, D> {
    optional(from, |text| {
        duration("bucket", text, MIN_BUCKET_NS..=MAX_WINDOW_NS)
    })
}

pub(super) fn expiry<'d, D: Deserializer<'d>>(from: D) -> Read<'d, DurationText, D> {
    optional(from, |text| {
        duration("expiry", text, SECOND_NS / 10..=7 * DAY_NS)
    })
}

pub(super) fn queue_timeout<'d, D: Deserializer<'d>>(from: D) -> Read<'d, DurationText, D> {
    let range = SECOND_NS / 1_000..=queue::TIMEOUT_MAX_NS;
    optional(from, |text| duration("queue_timeout", text, range))
}

pub(super) fn ban<'d, D: Deserializer<'d>>(from: D) -> Read<'d, DurationText, D> {
    optional(from, |text| {
        let ns = parse_duration_ns("ban", text)?;
        if ns % SECOND_NS != 0 || !(SECOND_NS..=30 * DAY_NS).contains(&ns) {
            let why = "it is a whole number of seconds from 1s to 30d";
            return Err(out_of_range("ban", text, why));
        }
        Ok(DurationText(ns))
    })
}

pub(super) fn burst<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| {
        positive("burst", text, u32::MAX, "; burst=1 spaces hits evenly")
    })
}

pub(super) fn cardinality<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| positive("cardinality", text, u32::MAX, ""))
}

pub(super) fn members<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| positive("members", text, MEMBERS_MAX, ""))
}

pub(super) fn concurrency<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| match text.trim().parse() {
        Ok(slots @ 1..) => Ok(slots),
        _ => Err(not_slots(text)),
    })
}

/// The error for a `concurrency`, or a tier of one, that is not a number.
pub(crate) fn not_slots(text: &str) -> RuleError {
    let why = "it is not a number of requests in flight";
    malformed(
        "concurrency",
        text,
        why,
        "a whole number from 1 to 4294967295",
    )
}

pub(super) fn delay<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| {
        let why = "it is not a number of requests";
        text.parse()
            .map_err(|_| malformed("delay", text, why, "a whole number from 0"))
    })
}

pub(super) fn ban_after<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u32, D> {
    optional(from, |text| match text.trim().parse() {
        Ok(denials @ 1..=BAN_AFTER_MAX) => Ok(denials),
        _ => {
            let hint = "a whole number from 1 to 1000000";
            Err(malformed(
                "ban_after",
                text,
                "it is not a number of denials",
                hint,
            ))
        }
    })
}

pub(super) fn status<'d, D: Deserializer<'d>>(from: D) -> Read<'d, u16, D> {
    optional(from, |text| match text.trim().parse() {
        Ok(status @ 400..=599) => Ok(status),
        _ => {
            let why = "it is not the HTTP status of a denial";
            Err(malformed("status", text, why, "a number from 400 to 599"))
        }
    })
}

pub(super) fn reserve<'d, D: Deserializer<'d>>(from: D) -> Read<'d, bool, D> {
    optional(from, |text| {
        let why = "the estimate is the request's number of hits, not a setting";
        parse_bool(text).ok_or_else(|| malformed("reserve", text, why, "true or false"))
    })
}

pub(super) fn fair_by<'d, D: Deserializer<'d>>(from: D) -> Read<'d, String, D> {
    optional(from, |text| match text {
        "" => Err(queue::bad_fair_by("queue_fair_by", text, "it is empty")),
        name => Ok(name.to_owned()),
    })
}

pub(super) fn metadata<'d, D: Deserializer<'d>>(from: D) -> Read<'d, String, D> {
    optional(from, parse_metadata)
}

/// Reads a list of percentages, or one text with commas between them. An empty list is no option.
pub(super) fn notify<'d, D: Deserializer<'d>>(from: D) -> Read<'d, Thresholds, D> {
    let shares = names(from)?;
    if shares.is_empty() {
        return Ok(None);
    }
    Thresholds::parse(&shares.join(","))
        .map(Some)
        .map_err(Error::custom)
}

/// Reads one text or a list of texts.
pub(crate) fn names<'d, D: Deserializer<'d>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(OneOrMany::deserialize(from)?.0)
}

pub(super) fn queue_size<'d, D: Deserializer<'d>>(from: D) -> Result<u32, D::Error> {
    parsed(from, parse_queue_size)
}

fn parse_queue_size(text: &str) -> Result<u32, RuleError> {
    match text.trim().parse() {
        Ok(size @ ..=queue::SIZE_MAX) => Ok(size),
        _ => {
            let why = "it is not a number of waiting requests";
            Err(malformed("queue", text, why, "a whole number up to 10000"))
        }
    }
}

impl<'d> Deserialize<'d> for QueueConfig {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(QueueVisitor)
    }
}

struct QueueVisitor;

impl<'d> Visitor<'d> for QueueVisitor {
    type Value = QueueConfig;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a size, or a mapping like {size: 10, timeout: 30s}")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<QueueConfig, E> {
        parse_queue_size(text)
            .map(QueueConfig::Size)
            .map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'d>>(self, mapping: A) -> Result<QueueConfig, A::Error> {
        QueueMapping::deserialize(MapAccessDeserializer::new(mapping)).map(QueueConfig::Mapping)
    }
}

impl<'d> Deserialize<'d> for WindowConfig {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(WindowVisitor)
    }
}

struct WindowVisitor;

impl<'d> Visitor<'d> for WindowVisitor {
    type Value = WindowConfig;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a time, or a mapping like {calendar: day, zone: Europe/Berlin}")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<WindowConfig, E> {
        let length = duration("window", text, MIN_BUCKET_NS..=MAX_WINDOW_NS);
        length.map(WindowConfig::Length).map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'d>>(self, mapping: A) -> Result<WindowConfig, A::Error> {
        CalendarConfig::deserialize(MapAccessDeserializer::new(mapping)).map(WindowConfig::Calendar)
    }
}

impl FromStr for WrittenRate {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let (rate, period_ns) = Rate::parse_with_period(text)?;
        Ok(WrittenRate { rate, period_ns })
    }
}

impl<'d> Deserialize<'d> for WrittenRate {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        parsed(from, str::parse)
    }
}

impl Serialize for WrittenRate {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.rate.text_over(self.period_ns))
    }
}

impl<'d> Deserialize<'d> for ErrorBudget {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        parsed(from, parse_ppm).map(ErrorBudget)
    }
}

impl Serialize for ErrorBudget {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{}ppm", self.0))
    }
}

impl<'d> Deserialize<'d> for Overdraft {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        parsed(from, Overdraft::parse)
    }
}

impl Serialize for Overdraft {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Overdraft::Off => to.serialize_bool(false),
            Overdraft::On => to.serialize_bool(true),
            Overdraft::Auto | Overdraft::Reference => to.serialize_str(self.word()),
        }
    }
}

impl<'d> Deserialize<'d> for Entry {
    fn deserialize<D: Deserializer<'d>>(from: D) -> Result<Self, D::Error> {
        parsed(from, str::parse)
    }
}

impl Serialize for Entry {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl Serialize for Thresholds {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl Serialize for DurationText {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

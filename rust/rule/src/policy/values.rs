//! The types of value that settings share, for use as fields of serde structs.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeInclusive;

use serde::de::value::{SeqAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::duration::{DurationText, parse_duration_ns, shorten};
use crate::error::RuleError;
use crate::scalar::{is_digits, parse_bool, parse_size_bytes};

/// Reads a single value, and converts its text with `parse`.
///
/// # Errors
/// The value is a list or a mapping, or `parse` refuses it.
pub fn parsed<'d, D: Deserializer<'d>, T, E: fmt::Display>(
    deserializer: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// A whole number from `MIN` to `MAX`. It is decimal, or hexadecimal with `0x`, and `_` may group
/// its digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Number<const MIN: u64, const MAX: u64>(pub u64);

impl<'d, const MIN: u64, const MAX: u64> Deserialize<'d> for Number<MIN, MAX> {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, |text| whole_number(text, MIN..=MAX)).map(Number)
    }
}

/// A duration such as `30s`, from `MIN` to `MAX` nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nanos<const MIN: u64, const MAX: u64>(pub u64);

impl<'d, const MIN: u64, const MAX: u64> Deserialize<'d> for Nanos<MIN, MAX> {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, |text| duration_ns(text, MIN..=MAX)).map(Nanos)
    }
}

impl<const MIN: u64, const MAX: u64> Serialize for Nanos<MIN, MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&DurationText(self.0))
    }
}

/// A size such as `64m`, from `MIN` to `MAX` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Size<const MIN: u64, const MAX: u64>(pub u64);

impl<'d, const MIN: u64, const MAX: u64> Deserialize<'d> for Size<MIN, MAX> {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        parsed(deserializer, |text| size_bytes(text, MIN..=MAX)).map(Size)
    }
}

/// A list, which may be written as a single value if it has one item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct OneOrMany<T>(pub Vec<T>);

impl<T> Default for OneOrMany<T> {
    fn default() -> Self {
        OneOrMany(Vec::new())
    }
}

impl<'d, T: Deserialize<'d>> Deserialize<'d> for OneOrMany<T> {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OneOrManyVisitor(PhantomData))
    }
}

struct OneOrManyVisitor<T>(PhantomData<T>);

impl<'d, T: Deserialize<'d>> Visitor<'d> for OneOrManyVisitor<T> {
    type Value = OneOrMany<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        let item = T::deserialize(StrDeserializer::new(text))?;
        Ok(OneOrMany(vec![item]))
    }

    fn visit_seq<A: SeqAccess<'d>>(self, items: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(items)).map(OneOrMany)
    }
}

/// A mapping whose keys the user chooses, in the order written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entries<T>(pub Vec<(String, T)>);

impl<T> Entries<T> {
    /// Whether the mapping has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T> Default for Entries<T> {
    fn default() -> Self {
        Entries(Vec::new())
    }
}

impl<'d, T: Deserialize<'d>> Deserialize<'d> for Entries<T> {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData))
    }
}

impl<T: Serialize> Serialize for Entries<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

struct EntriesVisitor<T>(PhantomData<T>);

impl<'d, T: Deserialize<'d>> Visitor<'d> for EntriesVisitor<T> {
    type Value = Entries<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping")
    }

    fn visit_map<A: MapAccess<'d>>(self, mut mapping: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = mapping.next_entry()? {
            entries.push(entry);
        }
        Ok(Entries(entries))
    }
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    parse_bool(text).ok_or_else(|| format!("{} is neither true nor false", shorten(text)))
}

pub(super) fn whole_number(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let shown = shorten(text);
    match parse_u64(text) {
        Some(number) if range.contains(&number) => Ok(number),
        None if !is_digits(text) => Err(format!("{shown} is not a whole number")),
        _ => Err(format!(
            "{shown} is outside {} to {}",
            range.start(),
            range.end()
        )),
    }
}

/// Reads a decimal or hexadecimal number. It must start with a digit, which rules out `+1` and
/// `_1`.
fn parse_u64(text: &str) -> Option<u64> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(hex) => (hex, 16),
        None => (text, 10),
    };
    let first = digits.bytes().next()?;
    if !char::from(first).is_digit(radix) {
        return None;
    }
    u64::from_str_radix(&digits.replace('_', ""), radix).ok()
}

fn duration_ns(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    // The error gets its key from its position, so the parser needs no name for the setting.
    match parse_duration_ns("", text) {
        Ok(ns) if range.contains(&ns) => Ok(ns),
        Err(RuleError::Malformed {
            text, why, hint, ..
        }) => Err(format!("{text}: {why}; write {hint}")),
        _ => {
            let least = DurationText(*range.start());
            let most = DurationText(*range.end());
            Err(format!("{} is outside {least} to {most}", shorten(text)))
        }
    }
}

fn size_bytes(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let shown = shorten(text);
    match parse_size_bytes(text) {
        Some(size) if range.contains(&size) => Ok(size),
        Some(_) => Err(format!(
            "{shown} is outside {} to {} bytes",
            range.start(),
            range.end()
        )),
        None => Err(format!("{shown} is not a size like 4096, 64k, 512m or 2g")),
    }
}
